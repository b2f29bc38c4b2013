"""`bgplb status` says the same about tenants' paths whether it reads etcd or asks the leader."""

import asyncio

import pytest

from orchestrator.client.status import fetch_status
from orchestrator.status.egress import summary
from orchestrator.store.port import Delete
from tests.support.leader.policy_site import WEB
from tests.support.leader.probing_site import GATEWAYS, probing


@pytest.mark.parametrize("broken", [False, True])
async def test_status_from_etcd_knows_the_probes(cli_site, broken):
    site = await probing()
    site.lost = {("node-1", gateway) for gateway in GATEWAYS if broken}
    await site.settle(WEB)
    cli_site.server.commit([Delete(key) for key in cli_site.server.items])
    for key, kv in site.server.items.items():
        cli_site.put(key, kv.value)

    status = await asyncio.to_thread(fetch_status, cli_site.environment, None, None, None)

    assert status["tenants"] == summary(site.replica.cache)
    assert ("probes from node-1" in str(status["tenants"])) == broken
    assert "is not probed" not in str(status)
