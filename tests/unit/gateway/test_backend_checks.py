"""The checks of a pool's two backends."""

from unittest.mock import AsyncMock

import pytest

from dataplane.nft.clients import Activity
from orchestrator.gateway.backends import _AliasEvidence
from orchestrator.gateway.client_evidence import ClientEvidence
from tests.support.cli.fakes import InstantClock


@pytest.mark.parametrize(("protocol", "outranks"), [("tcp", True), ("udp", False)])
async def test_flows_that_stayed_with_the_backup_do_not_vouch_for_the_primary(protocol, outranks):
    clock, answered = InstantClock(), Activity(answered_s=0.0, requested_s=0.0)
    clients = ClientEvidence(clock, AsyncMock(return_value={("10.79.0.1", protocol): {53: answered}}))
    evidence, asked = _AliasEvidence(clock, clients), (protocol, range(53, 54), clock.now() - 5)
    evidence.addresses = {"169.254.192.1": "10.79.0.1"}
    assert await clients.is_serving("10.79.0.1", *asked)
    assert await evidence.is_serving("169.254.192.1", *asked) == outranks
