"""Moved to `orchestrator.client.requests`."""

from orchestrator.client.requests import *  # noqa: F403
