"""A stateful test of what survives the loss of the cluster or of the server. `player` lists the steps."""
