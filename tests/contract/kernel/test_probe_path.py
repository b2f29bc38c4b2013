"""A probe's full path: edge, WireGuard, gateway, DNAT and responder, and the return by packet mark."""

import asyncio
import socket
from collections.abc import Callable
from dataclasses import replace

import pytest

from dataplane.diff import Op, ReplaceRoute, SetLink
from dataplane.host.namespace import in_namespace
from dataplane.model import KernelState, Link, Route
from dataplane.netlink.netlink import Netlink
from dataplane.nft.rules import assembled, outline_of
from dataplane.probe.icmp import EchoSocket
from dataplane.probe.prober import Prober, ProbeState
from dataplane.probe.responder import ProbeNamespace
from orchestrator.process.clock import BootClock
from tests.support.kernel.namespaces import converge, inside, ip, need, socket_in, unique
from tests.support.kernel.tunnel_path import (
    EDGE_ENDPOINT,
    EDGE_SOURCE,
    FROM_TO,
    MTU,
    POOL,
    PROBE_ADDRESS,
    TunnelPath,
    echo,
    wait_for_handshake,
)
from tests.support.kernel.tunnel_path import path as path
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


def without_rule(wanted: KernelState) -> KernelState:
    """The policy rule that reads the mark is gone; the source rule stays."""
    return replace(wanted, rules=frozenset(rule for rule in wanted.rules if rule.fwmark is None))


def without_mark(wanted: KernelState) -> KernelState:
    """The nftables rules of the chain that marks connections and answers are gone."""
    outline = outline_of(wanted.nft or "")
    without = outline._replace(rules=outline.rules | {"prerouting": []})
    return replace(wanted, nft=assembled(outline.hooks, [without]))


@pytest.mark.parametrize("version", [4, 6])
@pytest.mark.parametrize("sabotage", [without_rule, without_mark])
async def test_probe_replies_return_only_with_the_connection_mark(
    path: TunnelPath, sabotage: Callable[[KernelState], KernelState], version: int
) -> None:
    await wait_for_handshake(path, version)
    assert await echo(path, version=version) == 10
    await converge(path.gateway_kernel, sabotage(path.gateway_state()), [254, 10077])
    assert await echo(path, version=version) == 0
    await converge(path.gateway_kernel, path.gateway_state(), [254, 10077])
    assert await echo(path, version=version) == 10


async def test_converging_the_probe_path_twice_changes_nothing(path: TunnelPath) -> None:
    await path.responder.ensure(path.gateway_kernel.netlink)
    assert await converge(path.gateway_kernel, path.gateway_state(), [254, 10077]) == ()
    assert await converge(path.edge_kernel, path.edge_state(), [254]) == ()


async def test_new_edge_agents_first_route_change_keeps_the_wireguard_source_address(path: TunnelPath) -> None:
    """The gateway's NAT lets in only what comes from the address that it spoke to."""
    await wait_for_handshake(path)
    for _ in range(3):
        fresh = Netlink(path.edge)
        await fresh.change_routes([ReplaceRoute(Route(POOL, 254, path.edge_device, mtu_lock=MTU))])
        await fresh.close()
        await asyncio.sleep(0.1)  # WireGuard hears of it
        assert await echo(path) == 10
        (peer,) = (await path.gateway_wireguard.read(path.gateway_device)).peers.values()
        assert peer.endpoint == EDGE_ENDPOINT


@pytest.mark.parametrize("version", [4, 6])
async def test_prober_reports_passing_then_failing_then_passing(path: TunnelPath, version: int) -> None:
    source, to = FROM_TO[version]
    await wait_for_handshake(path, version)
    clock = BootClock()
    received: list[ProbeState] = []
    prober = Prober(path.edge_device, source, to, 20, clock, received.append, mtu=MTU, namespace=path.edge)
    prober.start()
    try:
        await eventually(lambda: prober.evaluate().stats.settled, "50 answers in a row", 30)
        await eventually(lambda: prober.evaluate().full_size == "passing", "a full-size answer", 30)
        ip("-n", path.gateway, "link", "set", "u0", "down")
        cut = clock.now()
        await eventually(lambda: received[-1].status == "failing", "failing after the cut", 30)
        last = prober.evaluate().stats.last_reply_s
        assert last is not None and last <= cut + 0.5
        ip("-n", path.gateway, "link", "set", "u0", "up")
        ip("-n", path.gateway, "route", "replace", "default", "via", "203.0.113.5")
        await eventually(lambda: received[-1].status == "passing", "passing after the repair", 20)
        words = [state.status for state in received if state.status in ("passing", "failing")]
        assert [word for word, before in zip(words, [None, *words], strict=False) if word != before] == [
            "passing",
            "failing",
            "passing",
        ]
    finally:
        prober.close()


async def test_reduced_path_mtu_fails_only_the_full_size_probe(path: TunnelPath) -> None:
    """The failure is reported although every small probe is answered in time."""
    await wait_for_handshake(path)
    received: list[ProbeState] = []
    prober = Prober(path.edge_device, EDGE_SOURCE, PROBE_ADDRESS, 20, BootClock(), received.append, MTU, path.edge)
    prober.start()
    try:
        await eventually(
            lambda: received and received[-1].stats.settled and received[-1].full_size == "passing", "all is well", 30
        )
        ip("-n", path.gateway, "link", "set", path.responder.host_device, "mtu", "1000")
        await eventually(lambda: received[-1].full_size == "failing", "full size failing", 30)
        assert prober.evaluate().status == "passing"
    finally:
        prober.close()


async def test_probe_flow_started_before_the_gateways_nft_rules_passes_once_they_are_installed(
    path: TunnelPath,
) -> None:
    """Its conntrack entry has no mark or NAT, and the probes themselves keep that entry alive."""
    await wait_for_handshake(path)
    await path.gateway_kernel.nft.apply(None)
    prober = Prober(path.edge_device, EDGE_SOURCE, PROBE_ADDRESS, 20, BootClock(), lambda _: None, MTU, path.edge)
    prober.start()
    try:
        await eventually(lambda: prober.evaluate().status == "failing", "failing without rules", 30)
        await path.gateway_kernel.nft.apply(path.gateway_rules().ruleset())
        await eventually(lambda: prober.evaluate().status == "passing", "passing once the rules are there", 30)
    finally:
        prober.close()


SERVICE = "192.0.2.10"


def service(path: TunnelPath) -> None:
    """A service as kube-proxy makes it, in a table that is not ours: translated to a pod behind the gateway."""
    pod = path.responder.inside_address(4)
    for command in (
        ("add", "table", "ip", "proxy"),
        ("add", "chain", "ip", "proxy", "pre", "{ type nat hook prerouting priority dstnat; }"),
        ("add", "rule", "ip", "proxy", "pre", "ip", "daddr", SERVICE, "dnat", "to", pod),
    ):
        done = inside(path.gateway, "nft", *command)
        assert done.returncode == 0, done.stderr


async def test_connection_older_than_the_gateways_nft_rules_is_marked_by_its_next_packet(path: TunnelPath) -> None:
    """An agent that starts on a gateway in use must not wait for new connections."""
    await wait_for_handshake(path)
    service(path)
    await path.gateway_kernel.nft.apply(None)
    flow = EchoSocket(EDGE_SOURCE, SERVICE, path.edge_device, path.edge)  # one identifier: one connection
    answers: list[int] = []
    try:
        for number in range(5):
            flow.send(SERVICE, number)
            await asyncio.sleep(0.05)
        flow.receive(lambda number, _: answers.append(number))
        assert answers == []
        await path.gateway_kernel.nft.apply(path.gateway_rules().ruleset())

        def answered() -> bool:
            flow.send(SERVICE, 100 + len(answers))
            flow.receive(lambda number, _: answers.append(number))
            return bool(answers)

        await eventually(answered, "an answer in the old connection", 30)
    finally:
        flow.close()


def server_side_mss(path: TunnelPath, client: str) -> int:
    """What MSS a pod behind the gateway uses towards a client behind the edge, both on 1500-byte links."""
    with in_namespace(path.responder.name):
        listener = socket.create_server((path.responder.inside_address(4), 8080))
    outgoing = socket_in(client)
    with listener, outgoing:
        listener.settimeout(5)
        outgoing.settimeout(5)
        outgoing.connect((SERVICE, 8080))
        accepted, _ = listener.accept()
        with accepted:
            return accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG)


async def test_mss_is_clamped_for_connections_through_the_tunnel(
    path: TunnelPath, make_namespace: Callable[[], str]
) -> None:
    await wait_for_handshake(path)
    service(path)
    client = make_namespace()
    ip("-n", client, "link", "add", "c0", "type", "veth", "peer", "name", "c0", "netns", path.edge)
    for namespace, address in ((client, "198.51.100.2/24"), (path.edge, "198.51.100.1/24")):
        ip("-n", namespace, "addr", "add", address, "dev", "c0")
        ip("-n", namespace, "link", "set", "c0", "up")
    ip("-n", client, "route", "add", "default", "via", "198.51.100.1")
    inside(path.edge, "sysctl", "-qw", "net.ipv4.conf.c0.rp_filter=0")
    assert server_side_mss(path, client) <= MTU - 40
    await path.edge_kernel.nft.apply(None)
    assert server_side_mss(path, client) <= MTU - 40, "the gateway's own clamp is enough"
    unclamped = replace(path.gateway_rules(), mtu=1500)
    await path.gateway_kernel.nft.apply(unclamped.ruleset())
    assert server_side_mss(path, client) > MTU - 40, "without any clamp the test would see more"


async def test_correct_probe_responder_is_not_rebuilt(
    make_namespace: Callable[[], str], monkeypatch: pytest.MonkeyPatch
) -> None:
    need("ip")
    netlink = Netlink(make_namespace())
    responder = ProbeNamespace(name=unique("pr"))
    written: list[object] = []
    real = Netlink._perform

    async def recorded(self: Netlink, op: Op) -> None:
        written.append(op)
        await real(self, op)

    monkeypatch.setattr(Netlink, "_perform", recorded)
    try:
        await responder.ensure(netlink)
        assert written
        written.clear()
        await responder.ensure(netlink)
        assert written == []
        inside = Netlink(responder.name)
        await inside.apply([SetLink(Link(responder.inside_device, "veth", 1500, "", up=True))])
        written.clear()
        await responder.ensure(netlink)
        assert [type(op) for op in written] == [SetLink], "the alias that says that it is ours"
        await inside.close()
    finally:
        await responder.remove(netlink)
        await netlink.close()


async def test_removing_the_probe_responder_restores_the_host(make_namespace: Callable[[], str]) -> None:
    need("ip")
    host = make_namespace()
    netlink = Netlink(host)
    before = ip("-n", host, "link", "show")
    responder = ProbeNamespace(name=unique("pr"))
    try:
        await responder.ensure(netlink)
        await responder.ensure(netlink)
    finally:
        await responder.remove(netlink)
    await responder.remove(netlink)
    assert ip("-n", host, "link", "show") == before
    assert responder.name not in ip("netns", "list")
    await netlink.close()
