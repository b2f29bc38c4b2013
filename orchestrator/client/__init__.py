"""Reads a site's state and sends it requests, for the CLI, the setup workflows and `orchestrator.api`."""
