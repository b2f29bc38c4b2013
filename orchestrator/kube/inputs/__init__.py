"""Turns watched objects into input for the leader: manifests, node states and endpoints."""
