"""Assesses gateways, services and standbys from the agents' reports."""
