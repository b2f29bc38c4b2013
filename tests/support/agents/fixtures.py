"""Fixtures for the agents' tests."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from orchestrator.edge import steering
from tests.support.agents.edge_world import EdgeWorld
from tests.support.agents.link_world import SessionWorld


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


@pytest.fixture
def world(tmp_path: Path) -> EdgeWorld:
    """An edge agent's surroundings. The tests of other agents override it."""
    return EdgeWorld(tmp_path)
