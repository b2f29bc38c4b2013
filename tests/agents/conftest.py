"""Fixtures for the agents' tests."""

from collections.abc import AsyncIterator

import pytest

from orchestrator.agents.edge import steering
from tests.agents.link_world import SessionWorld


@pytest.fixture(autouse=True)
def long_revoke_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a stall of the test process from looking like a hung tunnel, which changes the order of a move."""
    monkeypatch.setattr(steering, "REVOKE_TIMEOUT_S", 3600.0)


@pytest.fixture
async def net() -> AsyncIterator[SessionWorld]:
    made = SessionWorld()
    yield made
    for linked in made.links:
        await made.stop(linked)
    await made.server.close()
