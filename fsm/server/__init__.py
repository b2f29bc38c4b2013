"""The state machine of a server: one of several edges that each serve clients at their own address.

Every orchestrator runs its own copy, because the decision that matters most is made when etcd has died with a server.
`core` reads the edges' reports, compares the servers and fires the events of `table`, and `listing` says which of
them a name should offer.
"""
