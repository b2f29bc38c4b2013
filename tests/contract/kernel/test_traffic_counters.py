"""Pool traffic counters with real packets: client, edge, gateway and pod in namespaces."""

import asyncio
import json
import socket
import subprocess
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import closing
from dataclasses import astuple
from types import SimpleNamespace
from typing import Any

import pytest

from dataplane.host.namespace import in_namespace
from dataplane.netlink.removals import Removal, RemovalMonitor
from dataplane.nft.counters import IN_SEEN, TABLE, PrefixCounters, decode, edge_counts, element_of, gateway_counts
from dataplane.nft.forwarding import mapping_rules
from dataplane.nft.table import Nft
from fsm.numbers import DeviceGroup
from fsm.records.forwarding import PortMapping
from fsm.records.telemetry import MAX_POOLS, TrafficReport
from orchestrator.agent.meter import Meter
from orchestrator.monitor.telemetry.traffic import TrafficCounters
from orchestrator.store.schema.admission import admit_as
from orchestrator.store.schema.keys import Keys
from orchestrator.store.schema.records import encode
from tests.contract.kernel.forward_path import POOLS, SERVICES, ForwardPath, forward_path
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

PORT, PAYLOAD = 5000, 100
SIZE = {4: PAYLOAD + 28, 6: PAYLOAD + 48}
NOTHING = ((0, 0, 0), (0, 0, 0))
DNAT = f"""nft 'table inet udp_service {{ chain c {{ type nat hook prerouting priority dstnat;
    ip daddr {SERVICES[0]} udp dport {PORT} dnat ip to 10.10.0.2
    ip6 daddr {SERVICES[1]} udp dport {PORT} dnat ip6 to fd10::2; }}; }}'"""


class Host:
    """The controller of one host, on a clock that only the test moves. `published` stands for etcd."""

    def __init__(self, site: ForwardPath, name: str) -> None:
        self.pools: dict[str, Sequence[str]] = {"web": POOLS, "idle": ("192.0.2.64/32", "192.0.2.128/26")}
        self.published: dict[str, Any] = {}
        self.now_s = 0.0
        clock: Any = SimpleNamespace(now=lambda: self.now_s, sleep=self._no_pause)
        link = SimpleNamespace(reports=SimpleNamespace(set=self.published.__setitem__, latest=self.published.get))
        shell: Any = SimpleNamespace(
            role="edge", name=name, keys=Keys(), clock=clock, store_session=link, log=lambda *_, **__: None
        )
        site.run(name, f"ip link set {next(iter(site.layouts[name].tunnels))} group {DeviceGroup.TUNNELS}")
        counts = (edge_counts if name == "edge" else gateway_counts)("bgplb-", DeviceGroup.TUNNELS)
        meter = Meter(PrefixCounters(counts, site.hosts[name]), clock)
        self.counters = TrafficCounters(shell, meter, lambda: list(self.pools.items()))

    async def _no_pause(self, _seconds: float) -> None:
        pass

    async def totals(self, pool: str = "web", version: int = 4) -> tuple[tuple[int, ...], ...] | None:
        """(bytes, packets, drops) inbound and outbound after another reading; None if unknown."""
        await self.counters.measure()
        found = self.counters.readings().pools.get(pool)
        return found and tuple(map(astuple, found[version]))  # type: ignore[return-value]

    @property
    def report(self) -> TrafficReport | None:
        return next(iter(self.published.values()), None)


class Counted:
    def __init__(self, site: ForwardPath) -> None:
        self.site, self.edge, self.gateway = site, Host(site, "edge"), Host(site, "gateway")

    def udp(self, host: str, address: str) -> socket.socket:
        with in_namespace(self.site.hosts[host]):
            sock = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM)
        sock.settimeout(10)
        return sock

    def send(self, address: str, count: int, host: str = "client") -> None:
        with self.udp(host, address) as sock:
            for _ in range(count):
                sock.sendto(bytes(PAYLOAD), (address, PORT))

    def exchange(self, address: str, requests: int, replies: int, *, server: str = "pod", host: str = "client") -> None:
        """Send requests of which the first `replies` are answered."""
        with self.udp(server, address) as service, self.udp(host, address) as client:
            service.bind(("", PORT))
            for number in range(requests):
                client.sendto(bytes(PAYLOAD), (address, PORT))
                data, peer = service.recvfrom(999)
                if number < replies:
                    service.sendto(data, peer)
                    client.recv(999)


@pytest.fixture
async def counted(make_namespace: Callable[[], str]) -> AsyncIterator[Counted]:
    async with forward_path(make_namespace) as site:
        site.run("gateway", DNAT)
        # Only UDP from here on: the fixture's closed TCP connections may still retransmit.
        for host in ("client", "pod"):
            site.filter(host, "meta l4proto tcp drop", "output")
        made = Counted(site)
        assert await made.edge.totals() == await made.gateway.totals() == NOTHING
        yield made


def expected_counters(inbound: int, outbound: int, version: int = 4, drops: tuple[int, int] = (0, 0)) -> object:
    return (inbound * SIZE[version], inbound, drops[0]), (outbound * SIZE[version], outbound, drops[1])


async def test_idle_site_reports_stray_packets_rarely_but_real_use_at_once(counted: Counted) -> None:
    edge, reported = counted.edge, []
    edge.counters._is_idle, edge.now_s = True, 100.0
    for packets in (1, 1, 1, 1, 1, 1, 3000):
        counted.exchange(SERVICES[0], packets, 0)
        edge.now_s += 6
        await edge.counters.measure()
        reported.append(edge.report and edge.report.total.inbound.packets)
    assert reported == [1, 1, 1, 1, 1, 6, 3006]


async def test_every_packet_is_counted_once_in_its_pool_family_and_direction(counted: Counted) -> None:
    counted.exchange(SERVICES[0], 70, 30)
    counted.exchange(SERVICES[1], 50, 20)
    for host in (counted.edge, counted.gateway):
        assert await host.totals() == expected_counters(70, 30)
        assert await host.totals(version=6) == expected_counters(50, 20, 6)
        assert await host.totals("idle") == NOTHING

    # A port mapping, and a client on the edge itself.
    await Nft(counted.site.hosts["edge"]).apply(
        mapping_rules([PortMapping("", "udp", PORT, PORT, SERVICES[0])], "bgplb-")
    )
    counted.exchange("203.0.113.2", 5, 3)
    counted.exchange(SERVICES[0], 2, 1, host="edge")
    assert await counted.edge.totals() == await counted.gateway.totals() == expected_counters(77, 34)

    counted.edge.now_s = 10
    await counted.edge.totals()
    assert counted.edge.report is not None
    inbound, size = counted.edge.report.pools["web"].inbound, 77 * SIZE[4] + 50 * SIZE[6]
    assert astuple(inbound) == (size, 127, 0, round(size * 8 / 10), 12.7, 0)


async def test_dropped_packets_are_counted_on_the_edge_or_gateway_that_drops_them(counted: Counted) -> None:
    site, edge, gateway = counted.site, counted.edge, counted.gateway
    site.filter("gateway", "meta l4proto icmp drop; icmpv6 type destination-unreachable drop", "output")
    counted.send("192.0.2.11", 9)  # no service has this address
    counted.send("2001:db8:2::11", 4)
    assert (await edge.totals(), await gateway.totals()) == (
        expected_counters(9, 0),
        expected_counters(0, 0, drops=(9, 0)),
    )
    assert await gateway.totals(version=6) == expected_counters(0, 0, 6, (4, 0))

    site.run("edge", "ip route add blackhole 192.0.2.128/26")
    counted.send("192.0.2.130", 6)
    assert await edge.totals("idle") == expected_counters(0, 0, drops=(6, 0))

    site.filter("edge", f"udp sport {PORT} drop")
    with counted.udp("pod", "") as service, counted.udp("client", "") as client:
        service.bind(("", PORT))
        client.sendto(bytes(PAYLOAD), (SERVICES[0], PORT))
        data, peer = service.recvfrom(999)
        for _ in range(3):
            service.sendto(data, peer)
    assert (await edge.totals(), await gateway.totals()) == (
        expected_counters(10, 0, drops=(0, 3)),
        expected_counters(1, 3, drops=(9, 0)),
    )


async def test_local_untracked_and_egress_traffic_is_no_drop_on_a_gateway(counted: Counted) -> None:
    site = counted.site
    site.run("gateway", "ip addr add 192.0.2.12/32 dev lo; ip rule add from 192.0.2.12 lookup 10077")
    with counted.udp("gateway", "") as service:
        service.bind(("", PORT))
        counted.send("192.0.2.12", 2)
        site.run("gateway", "nft 'table ip raw { chain c { type filter hook prerouting priority raw; notrack; }; }'")
        counted.send("192.0.2.12", 3)
        site.run("gateway", "nft delete table ip raw")
    counted.exchange(SERVICES[0], 2, 2, host="probe")  # a health check is not the pool's traffic
    assert await counted.gateway.totals() == expected_counters(5, 0)

    snat = "type nat hook postrouting priority srcnat; ip saddr 10.10.0.2 snat to 192.0.2.13"
    site.run("gateway", f"ip rule add from 10.10.0.2 lookup 10077; nft 'table ip egress {{ chain c {{ {snat}; }}; }}'")
    counted.exchange("198.51.100.2", 7, 4, server="client", host="pod")
    assert await counted.gateway.totals() == expected_counters(9, 7)


async def test_traffic_counters_survive_pool_changes_and_are_restored_after_an_nft_flush(counted: Counted) -> None:
    site, edge = counted.site, counted.edge
    counted.exchange(SERVICES[0], 3, 3)
    edge.pools = {"web": POOLS, "new": ("198.51.100.128/25", "2001:db8:3::/48")}
    assert await edge.totals() == expected_counters(3, 3), "counted before the change, read after it"
    assert edge.counters.readings().pools.keys() == {"web", "new"}
    assert "192.0.2.128" not in site.run("edge", f"nft list table inet {TABLE}")

    damages = ("flush ruleset", f"flush table inet {TABLE}", f"flush set inet {TABLE} in_passed4_26")
    for done, damage in enumerate(damages, 4):
        site.run("edge", f"nft {damage}")
        assert await edge.totals() is None and edge.report is None and edge.counters.readings().failing, damage
        await edge.totals()
        assert await edge.totals() == expected_counters(done - 1, done - 1), "the totals continue"
        counted.exchange(SERVICES[0], 1, 1)
        assert await edge.totals() == expected_counters(done, done) and edge.report is not None

    edge.pools = {}
    edge.now_s = 100
    assert await edge.totals() is None and edge.report is None
    assert TABLE not in site.run("edge", "nft list tables")


async def test_totals_continue_when_the_pools_outgrow_the_sets_of_a_fixed_size(counted: Counted) -> None:
    site, edge = counted.site, counted.edge
    listing = f"nft --terse list set inet {TABLE} in_seen4_32"
    assert "size " in site.run("edge", listing)
    counted.exchange(SERVICES[0], 3, 2)
    edge.pools["many"] = [f"10.200.{n // 256}.{n % 256}/32" for n in range(3072)]
    assert await edge.totals() == expected_counters(3, 2), "counted before the change, read after it"
    counted.exchange(SERVICES[0], 1, 1)
    assert await edge.totals() == expected_counters(4, 3) and "size " not in site.run("edge", listing)


async def test_counters_that_an_earlier_process_left_can_be_taken_over(counted: Counted) -> None:
    counted.exchange(SERVICES[0], 3, 0)
    table, (group, key) = PrefixCounters(edge_counts("bgplb-"), counted.site.hosts["edge"]), element_of(POOLS[0])
    await table.set_groups([group], 3072)
    assert (key, 3 * SIZE[4], 3) in decode((await table.dump(group))[IN_SEEN][0], group)


async def test_tunnels_without_a_group_are_recognised_by_name(counted: Counted) -> None:
    meters = []
    for host, counts in (("edge", edge_counts), ("gateway", gateway_counts)):
        counted.site.run(host, f"ip link set {next(iter(counted.site.layouts[host].tunnels))} group default")
        meters.append(Meter(PrefixCounters(counts("bgplb-"), counted.site.hosts[host]), SimpleNamespace()))  # type: ignore[arg-type]
        await meters[-1].set_pools([("web", POOLS[:1])])
    counted.exchange(SERVICES[0], 5, 2)
    for meter in meters:
        await meter.read()
        assert tuple(map(astuple, meter.pools["web"][4])) == expected_counters(5, 2)


async def test_counting_traffic_of_a_thousand_pools_adds_no_nft_rules_and_caps_the_report(
    counted: Counted, monkeypatch: pytest.MonkeyPatch
) -> None:
    site, edge = counted.site, counted.edge

    async def while_busy(*command: str, stdin: str, **_options: object) -> None:
        """Run nft while the event loop reads no events, as during a failover."""
        subprocess.run(["ip", "netns", "exec", site.hosts["edge"], *command], input=stdin.encode(), check=True)  # noqa: ASYNC221
        await asyncio.sleep(0.001)

    monkeypatch.setattr("dataplane.nft.program.run", while_busy)

    def rules() -> int:
        listing = json.loads(site.run("edge", f"nft -j --terse list table inet {TABLE}"))["nftables"]
        return sum("rule" in item for item in listing)

    few, removals = rules(), list[Removal]()
    edge.pools |= {f"a{n}": (f"10.200.{n // 256}.{n % 256}/32", f"2001:db8:4:{n:x}::/64") for n in range(1000)}
    with closing(RemovalMonitor("bgplb-", site.hosts["edge"])) as audit:
        audit.start(removals.append)
        await edge.totals()
        assert removals == []
        site.run("edge", "ip route add 10.201.0.0/16 dev lo proto 77; ip route del 10.201.0.0/16")
        await eventually(lambda: removals, "the subscription works", 30)
    assert rules() == few

    site.run("edge", "ip route add 10.200.0.0/16 via 10.77.0.2")
    site.filter("gateway", "ip daddr 10.200.0.0/16 drop", "prerouting")
    counted.send("10.200.3.231", 8)
    edge.now_s = 100
    assert await edge.totals("a999") == expected_counters(8, 0)
    report = admit_as(TrafficReport, "", encode(edge.report))
    assert (len(report.pools), report.pools["a999"].inbound.packets, report.total.inbound.packets) == (MAX_POOLS, 8, 8)
    assert len(edge.counters.latest()) == 1002
