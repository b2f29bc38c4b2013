"""BGP and BFD over a tunnel whose address is on another interface, as on a Kubernetes node."""

import asyncio
from dataclasses import replace
from ipaddress import ip_address

import pytest

from birdctl.client import BirdClient
from birdctl.commands import Bird
from birdctl.render import gateway_text
from dataplane.diff import AddAddress, AddRoute, DeleteAddress
from dataplane.model import ADDRESS_HOLDER, TABLE_MAIN, Address, Route
from dataplane.netlink.netlink import Netlink
from orchestrator.gateway.cni import ensure_holder
from tests.contract.bird.gateways import RealGateway, until_seen
from tests.contract.bird.pair import PROBES, START_S, Pair

pytestmark = [pytest.mark.slow, pytest.mark.root]


async def test_sessions_last_as_long_as_the_peer_address(pair: Pair) -> None:
    device, netlink = pair.interface("gw"), Netlink(pair.netns("gw"))
    peer = Address(device, "169.254.77.128/32", "10.77.0.0")
    await ensure_holder(netlink)
    await netlink.apply(map(AddAddress, (Address(ADDRESS_HOLDER.name, "10.77.0.1"), Address(device, "169.254.77.64"))))
    await netlink.apply([AddAddress(peer), DeleteAddress(Address(device, "10.77.0.1/31"))])
    await netlink.apply([AddRoute(Route("10.77.0.0", TABLE_MAIN, device, source="10.77.0.1"))])
    pair.ip("gw", "-6", "address", "flush", "dev", device)
    config = pair.gateway_config()
    session = replace(config.sessions[0], next_hop=ip_address("fd77::1"))
    pair.config_file("gw").write_text(gateway_text(replace(config, sessions=(session,))))
    pair.start("edge")
    gateway, edge = RealGateway(pair), BirdClient(pair.socket_path("edge"), timeout_s=10)
    try:
        await gateway.start()
        await until_seen(gateway, set(PROBES))
        async with asyncio.timeout(START_S):
            while not any(session.up for session in await Bird(edge).bfd_sessions()):
                await asyncio.sleep(0.05)
        await netlink.lease_address(peer, 1)
        await until_seen(gateway, set())
        await netlink.lease_address(peer, None)
        await until_seen(gateway, set(PROBES))
    finally:
        for each in (edge, gateway, netlink):
            await each.close()
