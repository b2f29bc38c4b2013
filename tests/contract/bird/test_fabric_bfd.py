"""A gateway's BFD with a fabric router that enforces RFC 5881. Both are real BIRDs."""

import asyncio
import re
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from datetime import datetime
from pathlib import Path
from unittest.mock import Mock

import pytest
from bgplb_lab.egress import demo as egress
from bgplb_lab.egress.tenants import ROUTER_NAME, SEGMENTS

from birdctl import names
from birdctl.client import BirdClient
from birdctl.commands import BfdSession, Bird
from dataplane.nft.table import Nft
from orchestrator.config.egress import Egress
from orchestrator.egress.fabric_bfd import GRACE_S, FabricBfd
from orchestrator.egress.state import EgressState, kernel_state
from orchestrator.gateway.state import Uplink
from tests.contract.bird.fabric import HOSTS, ROUTER, FabricNetwork
from tests.contract.bird.pair import START_S, missing
from tests.support.pinned import unavailable

pytestmark = [pytest.mark.root, pytest.mark.slow]
GATEWAY = "gw-a"
CONFIG = Egress(
    interface="fab0", router=ROUTER, address="2001:db8:f0::a", segments=SEGMENTS, locator="fcbb:bb00:ea::/48"
)
DROP_LOW_PORTS = """add table inet router; add chain inet router input { type filter hook input priority 0; }
add rule inet router input udp dport 3784 udp sport < 49152 drop"""


def run(net: FabricNetwork, host: str, *command: str) -> None:
    subprocess.run(["ip", "netns", "exec", net.netns(host), *command], check=True, timeout=START_S)


@pytest.fixture
def net(run_id: str, tmp_path: Path) -> Iterator[FabricNetwork]:
    """The gateway's kernel gives out only ports that are too low. Long timers keep a busy machine from a flap."""
    if lacking := missing():
        unavailable(lacking)
    made = FabricNetwork(run_id, tmp_path)
    try:
        made.wire()
        run(made, GATEWAY, "sh", "-c", "echo 32768 49151 >/proc/sys/net/ipv4/ip_local_port_range")
        router = egress.topology().machines[ROUTER_NAME].files["bird/bird.conf"]
        (tmp_path / "router.conf").write_text(re.sub(r"interval \d+ ms", "interval 300 ms", router))
        made.write(GATEWAY)
        made.announce(GATEWAY, turn=0, serves=7)
        yield made
    finally:
        for name in ("router", *HOSTS):
            subprocess.run(["ip", "netns", "delete", made.netns(name)], check=False, timeout=START_S)


@asynccontextmanager
async def running(net: FabricNetwork) -> AsyncIterator[Bird]:
    """Start both BIRDs, wait for BGP, and yield the gateway's."""
    processes = [net.start(name) for name in ("router", GATEWAY)]
    client = BirdClient(net.folder / f"{GATEWAY}.ctl")
    try:
        await net.until_sent_to(GATEWAY)
        yield Bird(client)
    finally:
        await client.close()
        for each in processes:
            each.kill()
            each.wait(START_S)


async def load_the_agents_rules(net: FabricNetwork) -> None:
    rules = kernel_state(CONFIG, EgressState({}, {}), Uplink(10200, ("bgplb-e0",))).nft
    nft = Nft(net.netns(GATEWAY))
    await nft.apply(rules)
    assert await nft.read() == rules, "or the agent would repair them for ever"


async def session_once_up(bird: Bird) -> BfdSession:
    async with asyncio.timeout(START_S):
        while not (found := [each for each in await bird.bfd_sessions() if each.up]):
            await asyncio.sleep(0.05)
    return found[0]


async def test_a_strict_router_gets_bfd_and_a_session_without_it_is_reported(net: FabricNetwork) -> None:
    run(net, "router", "nft", DROP_LOW_PORTS)
    async with running(net) as bird:
        (session,) = await bird.bfd_sessions()
        assert not session.up and session.interval_ms >= 1000
        check = FabricBfd(bird, ROUTER, Mock(now=Mock(side_effect=[0, GRACE_S, GRACE_S + 1])))
        await check.poll()
        assert not check.warnings
        await check.poll()
        assert [(each.kind, each.urgent) for each in check.warnings] == [("fabric-bfd", False)]
        await load_the_agents_rules(net)
        await session_once_up(bird)
        await check.poll()
        assert not check.warnings


async def test_a_session_that_is_up_survives_the_new_port_and_idle_interval(net: FabricNetwork) -> None:
    text = (file := net.folder / f"{GATEWAY}.conf").read_text()
    file.write_text(text.replace("idle tx interval 1000 ms", "idle tx interval 300 ms"))
    async with running(net) as bird:

        async def last_changes() -> list[float]:
            rows = await session_once_up(bird), *(x for x in await bird.protocols() if x.name == names.FABRIC)
            return [datetime.fromisoformat(each.since).timestamp() for each in rows]

        before = await last_changes()
        await load_the_agents_rules(net)
        file.write_text(text)
        await bird.configure()
        run(net, "router", "nft", DROP_LOW_PORTS)
        await asyncio.sleep(3)
        assert await last_changes() == pytest.approx(before, abs=0.05)
