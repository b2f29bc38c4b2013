"""Conntrack sync: replicates connection tracking entries between the gateways of a group."""
