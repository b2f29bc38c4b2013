"""Moved to `orchestrator.client.sources`."""

from orchestrator.client.sources import *  # noqa: F403
