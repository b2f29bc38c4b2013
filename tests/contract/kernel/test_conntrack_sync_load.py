"""Conntrack sync with a large table. Run with -s for the times; only completeness is asserted."""

import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import psutil
import pytest

from dataplane.conntrack.table import Table
from dataplane.conntrack.wire import AGE_LIVE, TCP
from dataplane.host.namespace import in_namespace
from tests.contract.kernel.sync_gateways import Gateways, two_gateways
from tests.support.kernel.connections import connection
from tests.support.kernel.namespaces import inside
from tests.support.waiting import until

pytestmark = [pytest.mark.root, pytest.mark.chaos, pytest.mark.alone]
ENTRIES = 100_000


@pytest.fixture
def gateways(make_namespace: Callable[[], str], tmp_path: Path) -> Iterator[Gateways]:
    if int(Path("/proc/sys/net/netfilter/nf_conntrack_max").read_text()) < 2 * ENTRIES:
        pytest.skip(f"needs nf_conntrack_max of at least {2 * ENTRIES}")
    yield from two_gateways(make_namespace, tmp_path)


def test_conntrack_burst_and_resync_replicate_every_entry(gateways: Gateways) -> None:
    one, other = gateways.names
    flows = (connection(f"10.0.0.{n % 2 + 2}", 1024 + n // 2, TCP, 432_000) for n in range(ENTRIES))
    entries = [(AGE_LIVE, flow._replace(answered=bytes([192, 0, 2, flow.source[3]]))) for flow in flows]

    def cpu_s() -> list[float]:
        return [sum(psutil.Process(gateways.process(name)).cpu_times()[:2]) for name in gateways.names]

    def measure(what: str, action: Callable[[], object]) -> None:
        before, start = cpu_s(), time.monotonic()
        action()
        while int(inside(other, "conntrack", "-C").stdout) < ENTRIES:
            assert time.monotonic() < start + 60, gateways.status(other)
            time.sleep(0.2)
        sender, receiver = ((now - then) / ENTRIES * 1e6 for now, then in zip(cpu_s(), before, strict=True))
        print(f"{what}: {time.monotonic() - start:.1f} s; CPU per entry {sender:.0f} us out, {receiver:.0f} us in")
        gateways.wait_in_sync(other)
        until(gateways.tables_match, "equal tables", 60.0)

    gateways.wait_in_sync(other)
    with in_namespace(one), closing(Table()) as table:
        measure("burst", lambda: table.put(entries, bool))
    gateways.power_off(other)
    gateways.start(other)
    measure("resync", lambda: None)
