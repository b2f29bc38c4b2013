"""LAN reach and raw echo against the real kernel, in both families."""

import asyncio
import subprocess
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest

from dataplane.probe.icmp import EchoSocket
from dataplane.probe.lan import LanProbe
from orchestrator.process.clock import BootClock
from tests.support.kernel.namespaces import ip
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

NEAR, OTHER, ABSENT = "10.10.0.2", "fd10::2", "10.10.0.9"


@pytest.fixture
async def lan(make_namespace: Callable[[], str]) -> AsyncIterator[tuple[str, str]]:
    """Two hosts on one link: the prober and its target."""
    here, there = make_namespace(), make_namespace()
    ip("-n", here, "link", "add", "lan0", "type", "veth", "peer", "name", "lan0", "netns", there)
    for namespace, last in ((here, 1), (there, 2)):
        ip("-n", namespace, "addr", "add", f"10.10.0.{last}/24", "dev", "lan0")
        ip("-n", namespace, "addr", "add", f"fd10::{last}/64", "dev", "lan0", "nodad")
        ip("-n", namespace, "link", "set", "lan0", "up")
    yield here, there


@asynccontextmanager
async def probing(reach: LanProbe) -> AsyncIterator[list[frozenset[str]]]:
    """Run the probe during the block, and collect its results in order."""
    received: list[frozenset[str]] = []
    reach.on_change = lambda: received.append(reach.reached())
    reach.start()
    try:
        yield received
    finally:
        reach.close()


async def test_lan_probe_tracks_which_targets_answer(lan: tuple[str, str]) -> None:
    here, there = lan
    reach = LanProbe(BootClock(), device="lan0", namespace=here)
    reach.set_targets([NEAR, OTHER, ABSENT], 20)
    async with probing(reach) as result:
        await eventually(lambda: reach.reached() == {NEAR, OTHER}, "both families", 30)
        ip("-n", there, "addr", "del", "fd10::2/64", "dev", "lan0")
        await eventually(lambda: reach.reached() == {NEAR}, "one of them", 30)
        ip("-n", there, "link", "set", "lan0", "down")
        await eventually(lambda: reach.reached() == frozenset(), "nobody any more", 30)
        await asyncio.sleep(0.1)
        assert result[-2:] == [{NEAR}, frozenset()], "reported once, and only what changed"
        ip("-n", there, "link", "set", "lan0", "up")
        await eventually(lambda: reach.reached() == {NEAR}, "it is back", 30)
        reach.set_targets([ABSENT], 20)
        assert reach.reached() == frozenset()


def silence(namespace: str) -> None:
    """Drop everything that arrives on lan0, while the carrier stays up."""
    text = "table netdev t {\n chain c {\n type filter hook ingress device lan0 priority 0;\n drop\n }\n}\n"
    subprocess.run(["ip", "netns", "exec", namespace, "nft", "-f", "-"], input=text, text=True, check=True)


async def test_lan_probe_reports_a_silent_lan_after_three_rounds(lan: tuple[str, str]) -> None:
    """Packets are lost while the carrier is up. One or two losses are not a failure."""
    here, there = lan
    clock = BootClock()
    reach = LanProbe(clock, device="lan0", namespace=here)
    reach.set_targets([NEAR, ABSENT], 200)
    async with probing(reach) as result:
        await eventually(lambda: result == [{NEAR}], "it is there", 30)
        began_s = clock.now()
        silence(there)
        await eventually(lambda: result[-1] == frozenset(), "it is gone", 30)
        assert clock.now() - began_s > 2 * 0.2


async def test_lan_probe_reports_one_silent_target_while_others_answer(lan: tuple[str, str]) -> None:
    """In that case, every round gets some reply before its deadline."""
    here, there = lan
    reach = LanProbe(BootClock(), device="lan0", namespace=here)
    reach.set_targets([NEAR, OTHER], 20)
    async with probing(reach) as result:
        await eventually(lambda: result and result[-1] == {NEAR, OTHER}, "both are there", 30)
        ip("-n", there, "addr", "del", "fd10::2/64", "dev", "lan0")
        await eventually(lambda: result[-1] == {NEAR}, "one of them is gone", 30)


async def test_lan_probe_reports_nothing_before_its_first_result(lan: tuple[str, str]) -> None:
    for addresses in ([NEAR], [ABSENT]):
        reach = LanProbe(BootClock(), device="lan0", namespace=lan[0])
        reach.set_targets(addresses, 20)
        assert not reach.has_result()
        async with probing(reach) as result:
            await eventually(reach.has_result, "a judgement", 30)
            await eventually(lambda: bool(result), "a word about it", 30)
            assert result == [{NEAR} & set(addresses)]


async def test_lan_probe_does_not_blame_targets_for_its_own_stall(lan: tuple[str, str]) -> None:
    reach = LanProbe(BootClock(), device="lan0", namespace=lan[0])
    reach.set_targets([NEAR], 20)
    async with probing(reach) as result:
        await eventually(lambda: reach.reached() == {NEAR}, "it is there", 30)
        for _ in range(5):
            time.sleep(0.3)  # noqa: ASYNC251 - the whole process stands still
            assert reach.reached() == {NEAR}
            await asyncio.sleep(0.03)
        assert result == [{NEAR}]


async def test_lan_probe_reaches_all_of_twenty_targets(lan: tuple[str, str]) -> None:
    here, there = lan
    every = [f"10.10.0.{last}" for last in range(20, 40)]
    for address in every:
        ip("-n", there, "addr", "add", f"{address}/24", "dev", "lan0")
    reach = LanProbe(BootClock(), device="lan0", namespace=here)
    reach.set_targets(every, 20)
    async with probing(reach):
        await eventually(lambda: reach.reached() == set(every), "all of them", 30)


async def test_lan_probe_uses_an_interface_that_appears_later(make_namespace: Callable[[], str]) -> None:
    here, there = make_namespace(), make_namespace()
    reach = LanProbe(BootClock(), device="lan0", namespace=here)
    reach.set_targets([NEAR], 20)
    async with probing(reach):
        await asyncio.sleep(0.1)
        for _ in range(2):
            ip("-n", here, "link", "add", "lan0", "type", "veth", "peer", "name", "lan0", "netns", there)
            for namespace, last in ((here, 1), (there, 2)):
                ip("-n", namespace, "addr", "add", f"10.10.0.{last}/24", "dev", "lan0")
                ip("-n", namespace, "link", "set", "lan0", "up")
            await eventually(lambda: bool(reach.reached()), "an answer through the new interface", 30)
            ip("-n", here, "link", "del", "lan0")
            await eventually(lambda: not reach.reached(), "silence", 30)


@pytest.mark.parametrize("address", [NEAR, OTHER])
async def test_echo_socket_ignores_replies_to_other_sockets(lan: tuple[str, str], address: str) -> None:
    mine, yours = (EchoSocket(None, address, "lan0", lan[0]) for _ in range(2))
    got: dict[str, list[int]] = {"mine": [], "yours": []}
    try:
        yours.send(address, 7)
        mine.send(address, 8, packet_bytes=1400)
        mine.renew_identifier()
        mine.send(address, 1 << 40)

        def both() -> bool:
            mine.receive(lambda number, _: got["mine"].append(number))
            yours.receive(lambda number, _: got["yours"].append(number))
            return len(got["mine"]) == 2 and len(got["yours"]) == 1

        await eventually(both, "three answers", 30)
        assert got == {"mine": [8, 1 << 40], "yours": [7]}
        assert mine.send(address, 9, packet_bytes=1501) != 0
    finally:
        mine.close()
        yours.close()
