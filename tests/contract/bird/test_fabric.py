"""Which gateway the fabric's router sends tenants' packets to, as real BIRDs agree on it."""

import subprocess
from collections.abc import Iterator
from ipaddress import ip_network
from pathlib import Path

import pytest
from bgplb_lab.egress import demo as egress
from bgplb_lab.egress.tenants import LOCATOR, ROUTER_NAME, SEGMENTS

from tests.contract.bird.fabric import HOSTS, FabricNetwork
from tests.contract.bird.pair import START_S, missing
from tests.support.pinned import unavailable

pytestmark = pytest.mark.root


@pytest.fixture
def fabric_net(run_id: str, tmp_path: Path) -> Iterator[FabricNetwork]:
    if lacking := missing():
        unavailable(lacking)
    made = FabricNetwork(run_id, tmp_path)
    running = []
    try:
        made.wire()
        (tmp_path / "router.conf").write_text(egress.topology().machines[ROUTER_NAME].files["bird/bird.conf"])
        for number, name in enumerate(HOSTS):
            made.write(name)
            made.announce(name, turn=number, serves=0 if number else 7)
        running += [made.start(name) for name in ("router", *HOSTS)]
        yield made
    finally:
        for each in running:
            each.kill()
            each.wait(START_S)
        for name in ("router", *HOSTS):
            subprocess.run(["ip", "netns", "delete", made.netns(name)], check=False, timeout=START_S)


async def test_fabric_router_prefers_the_gateway_with_the_highest_epoch(fabric_net: FabricNetwork) -> None:
    assert ip_network(LOCATOR).subnet_of(ip_network(SEGMENTS))  # type: ignore[arg-type]
    await fabric_net.until_sent_to("gw-a")
    fabric_net.announce("gw-b", turn=0, serves=8)  # and nobody tells the former owner
    await fabric_net.until_sent_to("gw-b")
    fabric_net.announce("gw-b", turn=1, serves=0)
    await fabric_net.until_sent_to("gw-a")
    fabric_net.announce("gw-a", turn=2, serves=0)
    await fabric_net.until_sent_to("gw-b")
