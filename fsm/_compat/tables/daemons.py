"""Released names that the daemons no longer use."""

NAMES = {
    "orchestrator.agents.node.egress_state": {"only": "orchestrator._compat.daemons:only"},
    "orchestrator.agents.node.state": {"session_addresses": "orchestrator._compat.daemons:session_addresses"},
    "orchestrator.agents.store_session": {"Log": "orchestrator.agents.runtime:Log"},
    "orchestrator.daemon.http": {"REASONS": "orchestrator._compat.daemons:REASONS"},
}
