"""Fixtures for the agents' store session tests."""

from collections.abc import AsyncIterator

import pytest

from tests.agents.link_world import SessionWorld


@pytest.fixture
async def net() -> AsyncIterator[SessionWorld]:
    made = SessionWorld()
    yield made
    for linked in made.links:
        await made.stop(linked)
    await made.server.close()
