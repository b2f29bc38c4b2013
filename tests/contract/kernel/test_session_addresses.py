"""Session addresses on a real kernel: owner notices, fencing on the LAN, and the audit of flows."""

import asyncio
import json
import socket
import struct
import sys
from contextlib import ExitStack, asynccontextmanager, closing
from types import SimpleNamespace

import msgspec
import pytest

from dataplane.conntrack import query, wire
from dataplane.host.namespace import in_namespace
from dataplane.host.sysctl import Sysctls
from dataplane.netlink.netlink import Netlink
from dataplane.netlink.transport import NETLINK_NETFILTER, NetlinkSocket
from dataplane.nft.sessions import SessionNat
from dataplane.owner_notices import PORT, Channel, Notice, pool_id
from dataplane.sync.control import CONFIG_FILE, SyncConfig
from dataplane.sync.fence import KEEP_S, LIFETIME_S, AddressFence
from dataplane.wireguard.keys import ensure_private_key
from fsm.records import NodePool, Tunnel, TunnelConfig
from fsm.records.forwarding import Forward
from orchestrator.agent.problems import Problems
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.gateway import session_addresses, session_claim
from orchestrator.gateway.cni import ensure_holder
from orchestrator.gateway.session_audit import SessionAudit
from orchestrator.gateway.state import NodeState
from orchestrator.process.clock import BootClock
from orchestrator.process.sharing import SyncSupervisor
from orchestrator.tasks.idle import Pace
from tests.support.kernel.namespaces import announce_address, inside, ip, socket_in
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.root]

ADDRESSES = ("10.10.0.200", "fd10::200")
TUNNEL, EDGE, GATEWAY = "bgplb-e0", "10.77.0.0", "10.77.0.1"
OTHER_MAC = "02:00:00:00:00:99"
WEB, MARK = pool_id("web"), 0x01000000
POOLS = (SessionNat("192.0.2.0/26", ADDRESSES[0]),)


@pytest.fixture
def hosts(make_namespace):
    """The test runs in the gateway's namespace. The other one is both its edge and its LAN neighbour."""
    here, there = make_namespace(), make_namespace()
    for device, *ends in (("lan0", "10.10.0.11/24", "10.10.0.12/24"), (TUNNEL, f"{GATEWAY}/31", f"{EDGE}/31")):
        ip("link", "add", device, "netns", here, "type", "veth", "peer", "name", device, "netns", there)
        for namespace, address in zip((here, there), ends, strict=True):
            ip("-n", namespace, "address", "add", address, "dev", device)
            ip("-n", namespace, "link", "set", device, "up")
    ip("-n", here, "address", "add", "fd10::11/64", "dev", "lan0", "nodad")
    with in_namespace(here):
        yield here, there


@pytest.fixture
async def gateway(hosts):
    """The controller, once the edge has made it the owner."""
    async with started(hosts) as view:
        await eventually(lambda: view.notify(5, True) or held() == ADDRESSES, "the addresses", 30)
        yield view


@asynccontextmanager
async def started(hosts, peers=(), unnumbered=False, epoch=5, edges=1, **fields):
    """The controller, started from disk without etcd."""
    pool = NodePool(("192.0.2.0/26", "2001:db8:2::/64"), False, epoch, session_addresses=ADDRESSES, **fields)
    tunnels = tuple(Tunnel(f"edge-{n + 1}", 0, "", "", 0, EDGE, GATEWAY, "", 0, 0, n) for n in range(edges))
    base = TunnelConfig(tunnels, lan_peers=peers)
    config = NodeAgentConfig.model_validate(
        {"name": "gw-a", "etcd": {"endpoints": ["http://127.0.0.1:2379"]}, "lan": {"address": "10.10.0.11"}}
    )
    kernel, log = SimpleNamespace(netlink=Netlink(hosts[0])), lambda *_, **__: None
    shell = SimpleNamespace(kernel=kernel, clock=BootClock(), problems=Problems(log), log=log, wake=asyncio.Event())
    shell.pace = Pace()
    if unnumbered:
        await ensure_holder(kernel.netlink)
    state = NodeState(base, {"web": pool}, unnumbered=unnumbered)
    view = SimpleNamespace(state=state, is_isolated=lambda: False, lan=SimpleNamespace(address="10.10.0.11"))
    view.controller = session_addresses.SessionAddresses(shell, config, view, lambda _: None)
    await view.controller.setup()
    running = asyncio.create_task(view.controller.run())
    with closing(Channel(TUNNEL, EDGE, GATEWAY)) as edge:

        def notify(epoch, owner):
            with in_namespace(hosts[1]):
                edge.send([Notice(pool_id(f"other-{n}"), 1, True) for n in range(100)] + [Notice(WEB, epoch, owner)])

        view.notify = notify
        yield view
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    await view.controller.close()
    await kernel.netlink.close()
    assert shell.problems.messages() == ()


def announce(hosts, *addresses):
    for address in addresses:
        announce_address(hosts[1], "lan0", address)


def held(device=None):
    listing = ip("address", "show", *(("dev", device) if device else ()))
    return tuple(address for address in ADDRESSES if address in listing)


@pytest.mark.parametrize("address", ADDRESSES)
async def test_a_kubernetes_node_answers_for_session_addresses_that_are_not_on_its_lan_interface(hosts, address):
    def resolve(*state):
        ip("-n", hosts[1], "neighbour", "replace", address, "dev", "lan0", *state)

    def is_(state):
        return state in ip("-n", hosts[1], "neighbour", "show", address)

    Sysctls(hosts[0]).write("net.ipv4.conf.all.arp_ignore", "1")  # kube-proxy's strictARP
    ip("-n", hosts[1], "address", "add", "fd10::12/64", "dev", "lan0")
    ip("address", "add", address, "dev", "lan0")  # as the previous release leaves it
    await eventually(
        lambda: all("tentative" not in ip("-n", each, "address") for each in hosts), "link-local addresses", 30
    )
    async with started(hosts, unnumbered=True) as gateway:
        await eventually(lambda: gateway.notify(5, True) or held("lo-bgplb") == ADDRESSES, "the addresses", 30)
        assert held("lan0") == ()
        mac = ip("-brief", "link", "show", "lan0").split()[2]
        resolve("use")
        await eventually(lambda: is_(f"{mac} REACHABLE"), "an answer to a multicast request", 5)
        resolve("lladdr", mac, "nud", "probe")
        await eventually(lambda: is_("REACHABLE"), "an answer to a unicast request", 5)
        gateway.notify(6, False)
        await eventually(lambda: not gateway.controller.held(), "the release", 5)
        assert "local" not in ip("route", "get", address)
        Sysctls(hosts[1]).write(f"net.ipv{6 if ':' in address else 4}.neigh.lan0.retrans_time_ms", "50")
        resolve("lladdr", mac, "nud", "probe")
        await eventually(lambda: is_("FAILED"), "no answer", 5)


async def test_session_addresses_of_a_kubernetes_node_expire_without_the_agent(hosts, monkeypatch):
    async with started(hosts, unnumbered=True) as gateway:
        await eventually(lambda: gateway.notify(5, True) or held() == ADDRESSES, "the addresses", 30)
        await eventually(lambda: set(gateway.controller.held()) == set(ADDRESSES), "the kernel's acknowledgement", 30)
        monkeypatch.setattr(session_addresses, "LIFETIME_S", 1)
    await eventually(lambda: not held(), "the expiry", 7)


async def test_session_addresses_follow_edge_notices_and_are_never_the_default_source(gateway):
    assert "src fd10::11" in ip("route", "get", "fd10::201")
    gateway.notify(6, False)
    await eventually(lambda: not held(), "the release", 5)


async def test_session_addresses_released_just_after_a_takeover_are_no_longer_local(gateway):
    """Otherwise this gateway would keep its backends' replies from the new owner."""
    gateway.notify(6, False)
    await eventually(lambda: not held(), "the release", 5)
    assert [address for address in ADDRESSES if "local" in ip("route", "get", address)] == []
    assert ADDRESSES[1] not in ip("-6", "route", "show", "table", "local"), "not even an expired route is left"


async def test_a_former_owner_holds_them_in_silence_until_the_pool_is_back_on_its_lan(hosts):
    for address in ADDRESSES:  # as the agent's previous process left them
        ip("address", "add", address, "dev", "lan0", *(["nodad"] if ":" in address else []), "preferred_lft", "0")
    ip("-n", hosts[1], "neighbour", "replace", ADDRESSES[0], "lladdr", OTHER_MAC, "dev", "lan0", "nud", "stale")
    async with started(hosts, holds_as_former=True) as gateway:
        for _ in range(30):
            gateway.notify(6, False)
            await asyncio.sleep(0.1)
            assert held() == ADDRESSES
        assert OTHER_MAC in ip("-n", hosts[1], "neighbour", "show", ADDRESSES[0])
        await eventually(lambda: announce(hosts, ADDRESSES[0]) or not held(), "the release", 5)


async def test_isolated_owner_releases_its_session_addresses(gateway):
    gateway.is_isolated = lambda: True
    await eventually(lambda: not held(), "the release", 7)


@pytest.mark.parametrize("address", ADDRESSES)
async def test_owner_releases_a_session_address_that_another_host_announces(hosts, gateway, address):
    await eventually(lambda: announce(hosts, address) or not held(), "the release", 7)


@pytest.mark.parametrize("address", ADDRESSES)
async def test_host_that_keeps_announcing_a_session_address_is_reported_as_a_conflict(
    hosts, gateway, monkeypatch, address
):
    def conflicts():
        return [fault.detail for fault in gateway.controller.faults() if fault.kind == "session-address-conflict"]

    def contest():
        gateway.notify(5, True)
        announce(hosts, address)

    monkeypatch.setattr(session_addresses, "CONFLICT_AFTER_S", 0.1)
    await eventually(lambda: contest() or conflicts(), "the warning", 30)
    mac = ip("-n", hosts[1], "-br", "link", "show", "lan0").split()[2]
    assert conflicts() == [f"session address {address} is also in use by {mac}"]
    monkeypatch.setattr(session_addresses, "LIFETIME_S", 1)
    await eventually(lambda: gateway.notify(5, True) or (not conflicts() and held() == ADDRESSES), "its end", 30)


def give_to_neighbour(hosts, verb, address):
    ip("-n", hosts[1], "address", verb, address, "dev", "lan0", *(["nodad"] if ":" in address else []))


def address_conflicts(gateway):
    gateway.notify(5, True)
    return [fault.detail for fault in gateway.controller.faults() if fault.kind == "session-address-taken"]


@pytest.fixture
def quick_probes(monkeypatch):
    for name, seconds in (
        ("PROBE_INTERVAL_S", 0.5),
        ("SUSPECT_INTERVAL_S", 0.2),
        ("CONFIRM_S", 1),
        ("FREE_AFTER_S", 2),
    ):
        monkeypatch.setattr(session_claim, name, seconds)


@pytest.mark.parametrize("address", ADDRESSES)
async def test_gateway_never_claims_a_session_address_used_by_another_lan_device(hosts, quick_probes, address):
    give_to_neighbour(hosts, "add", "fd10::12/64")
    give_to_neighbour(hosts, "add", address)
    await eventually(lambda: "tentative" not in ip("-6", "address", "show", "dev", "lan0"), "IPv6", 30)
    mac, seen = ip("-n", hosts[1], "-br", "link", "show", "lan0").split()[2], set()
    async with started(hosts) as gateway:
        await eventually(lambda: seen.update(held()) or address_conflicts(gateway), "the warning", 30)
        assert address_conflicts(gateway) == [
            f"connections will not survive a failover: session address {address} belongs to {mac}"
        ]
        assert seen == set(ADDRESSES) - {address}
        await gateway.controller._refresh()
        words = gateway.controller.desired_state().kernel.nft.split()
        assert [each for each in ADDRESSES if each in words] == list(seen)
        give_to_neighbour(hosts, "del", address)
        await eventually(lambda: not address_conflicts(gateway) and held() == ADDRESSES, "the free address", 30)


async def test_an_address_that_dhcp_gives_to_another_device_is_released(hosts, quick_probes, gateway):
    give_to_neighbour(hosts, "add", ADDRESSES[0])
    await eventually(lambda: address_conflicts(gateway) and held() == ADDRESSES[1:], "the release", 30)


async def test_session_address_still_announced_by_another_gateway_does_not_delay_the_takeover(hosts, quick_probes):
    give_to_neighbour(hosts, "add", ADDRESSES[0])
    async with started(hosts) as gateway:
        for _ in range(10):
            gateway.notify(5, False)
            announce(hosts, ADDRESSES[0])
            await asyncio.sleep(0.2)
        await eventually(lambda: gateway.notify(6, True) or held() == ADDRESSES, "the takeover", 5)
        assert not address_conflicts(gateway)


@pytest.mark.parametrize("is_alive", [True, False], ids=["live holder", "dead holder"])
async def test_one_of_two_edges_moves_session_addresses_only_if_no_holder_answers(hosts, monkeypatch, is_alive):
    monkeypatch.setattr(session_claim, "HOLD_DOWN_S", 600)
    monkeypatch.setattr(session_claim, "HANDOVER_GRACE_S", 600)
    monkeypatch.setattr(session_claim, "REPLY_TIMEOUT_S", 1)
    for address in ("10.10.0.13", ADDRESSES[0]):
        give_to_neighbour(hosts, "add", address)
    async with started(hosts, peers=("10.10.0.13",), edges=2) as gateway:
        lan = gateway.controller._lan_conflicts
        await eventually(
            lambda: all(lan.is_free(each, BootClock().now()) for each in ADDRESSES), "the first probes", 30
        )
        if not is_alive:
            give_to_neighbour(hosts, "del", ADDRESSES[0])
        asked_s = BootClock().now()
        gateway.notify(5, True)
        if is_alive:
            await eventually(lambda: not lan.is_vacant(ADDRESSES[0], asked_s), "the holder's answer", 3)
            await asyncio.sleep(2 * lan.holder_timeout_s() + 0.3)
            assert held() == ()
        else:
            await eventually(lambda: held() == ADDRESSES, "the takeover", 10)


async def test_session_address_held_silently_by_a_peer_gateway_is_not_an_address_conflict(hosts, quick_probes):
    for address in ("10.10.0.13", "fd10::12/64", *ADDRESSES):
        give_to_neighbour(hosts, "add", address)
    await eventually(lambda: "tentative" not in ip("-6", "address", "show", "dev", "lan0"), "IPv6", 30)
    async with started(hosts, peers=("10.10.0.13",)) as gateway:
        for _ in range(10):
            gateway.notify(5, False)
            await asyncio.sleep(0.2)
        await eventually(lambda: gateway.notify(6, True) or held() == ADDRESSES, "the takeover", 5)
        assert not address_conflicts(gateway)


@pytest.mark.parametrize("device", ["lan0", "lo-bgplb"])
async def test_the_sync_process_releases_session_addresses_only_for_a_hung_agent(hosts, tmp_path, device):
    def heartbeat(offset_s):
        SyncSupervisor(tmp_path, SimpleNamespace(now=lambda: BootClock().now() + offset_s), "1").heartbeat()

    foreign, sync = "10.10.0.201", SyncSupervisor(tmp_path, BootClock(), "1")
    if device != "lan0":
        ip("link", "add", device, "type", "bridge")
    for address in (*ADDRESSES, foreign):
        ip("address", "add", address, "dev", device, "nodad")
    ensure_private_key(key_file := tmp_path / "key")
    config = SyncConfig("lan0", "10.10.0.11", session_addresses=ADDRESSES, key_file=str(key_file))
    (tmp_path / CONFIG_FILE).write_bytes(msgspec.json.encode(config))
    inside(hosts[0], sys.executable, "-I", "-m", "orchestrator.process.sharing", str(tmp_path)).check_returncode()
    try:
        heartbeat(-1)
        await eventually(
            lambda: announce(hosts, foreign, ADDRESSES[0]) or held() == ADDRESSES[1:], "the IPv4 release", 30
        )
        heartbeat(600)  # stays fresh on any machine
        announce(hosts, ADDRESSES[1])
        await asyncio.sleep(0.2)
        assert held() == ADDRESSES[1:]
        heartbeat(-1)
        await eventually(lambda: announce(hosts, ADDRESSES[1]) or not held(), "the IPv6 release", 30)
        assert foreign in ip("address")
    finally:
        await sync.ensure(None)
    assert list(tmp_path.iterdir()) == [key_file]


@pytest.mark.parametrize("device", ["lan0", "lo-bgplb"])
async def test_session_addresses_are_kept_while_the_agent_is_away(hosts, tmp_path, device):
    def lifetimes_after(silent_s):
        SyncSupervisor(tmp_path, SimpleNamespace(now=lambda: BootClock().now() - silent_s), "1").heartbeat()
        fence.ensure(SyncConfig("lan0", "10.10.0.11", session_addresses=(*ADDRESSES, "10.10.0.202")))
        (link,) = json.loads(ip("-json", "address", "show", "dev", device))
        return {each["local"] for each in link["addr_info"] if 5 < each["valid_life_time"] <= LIFETIME_S}

    fence = AddressFence(tmp_path, BootClock())
    if device != "lan0":
        ip("link", "add", device, "type", "bridge")
    for address in (*ADDRESSES, "10.10.0.201"):
        ip("address", "add", address, "dev", device, "nodad", "valid_lft", "99", "preferred_lft", "0")
    await eventually(lambda: not lifetimes_after(0) and fence._announcer, "the listener", 5)
    assert lifetimes_after(0) == lifetimes_after(KEEP_S) == set(), "a working agent decides, and a dead one's expire"
    assert lifetimes_after(60) == set(ADDRESSES)
    Sysctls(hosts[0]).write("net.ipv4.conf.all.arp_ignore", "1")  # kube-proxy's strictARP
    ip("-n", hosts[1], "neighbour", "replace", ADDRESSES[0], "dev", "lan0", "use")
    await eventually(lambda: "REACHABLE" in ip("-n", hosts[1], "neighbour", "show", ADDRESSES[0]), "an ARP reply", 5)
    await eventually(lambda: announce(hosts, ADDRESSES[0]) or held() == ADDRESSES[1:], "the release", 5)
    assert lifetimes_after(60) == {ADDRESSES[1]}


async def test_a_node_with_strict_rp_filter_behind_an_overlay_answers_arp(hosts, gateway):
    """Otherwise no source reaches it, so probing its backends cannot show that the session address is the cause."""
    ip("link", "add", "vx0", "type", "veth", "peer", "name", "vx0", "netns", hosts[1])
    for number, namespace in enumerate(hosts, 11):
        ip("-n", namespace, "address", "add", f"10.245.0.{number}/24", "dev", "vx0")
        ip("-n", namespace, "link", "set", "vx0", "up")
    Sysctls(hosts[1]).write("net.ipv4.conf.all.rp_filter", "1")
    for name, value in gateway.controller.desired_state().kernel.sysctls.items():
        Sysctls(hosts[0]).write(name, value)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as flow:
        flow.bind((ADDRESSES[0], 0))
        flow.sendto(b"?", ("10.245.0.12", 9))
        await eventually(lambda: "lladdr" in ip("neighbour", "show", "10.245.0.12"), "the ARP reply", 5)


async def test_gateway_reports_a_fault_while_the_edges_ownership_notices_are_missing(gateway, monkeypatch):
    monkeypatch.setattr(session_addresses, "NOTICES_MISSING_S", 0.3)
    await eventually(
        lambda: [f.kind for f in gateway.controller.faults()] == ["owner-notices-missing"], "the warning", 30
    )
    await eventually(lambda: gateway.notify(5, True) or not gateway.controller.faults(), "its end", 30)


async def test_a_pool_that_waits_for_its_first_gateway_needs_no_notices(hosts, monkeypatch):
    monkeypatch.setattr(session_addresses, "NOTICES_MISSING_S", 0.3)
    with socket_in(hosts[1], socket.AF_INET, socket.SOCK_DGRAM) as silent_edge:
        silent_edge.bind((EDGE, PORT))
        async with started(hosts, epoch=0) as gateway:
            await asyncio.sleep(1)
            assert not gateway.controller.faults()


async def test_gateway_ignores_ownership_notices_that_are_malformed_or_have_a_ttl_below_255(hosts):
    received = []
    with ExitStack() as stack:
        stack.enter_context(closing(Channel(TUNNEL, GATEWAY, EDGE, received.append))).send()
        edge = stack.enter_context(socket_in(hosts[1], socket.AF_INET, socket.SOCK_DGRAM))
        edge.bind((EDGE, PORT))
        cases = (254, b"bgo1", b""), (255, b"bgo2", b""), (255, b"bgo1", b"x"), (255, b"bgo1", b"")
        for epoch, (ttl, magic, extra) in enumerate(cases):
            edge.setsockopt(socket.IPPROTO_IP, socket.IP_TTL, ttl)
            edge.sendto(magic + struct.pack("!8sQ?", WEB, epoch, True) + extra, (GATEWAY, PORT))
        await eventually(lambda: received, "the valid notice", 30)
    assert received == [Notice(WEB, 3, True)]


def track(protocol, backend, source, target="192.0.2.10", idle_s=0):
    """Add the conntrack entry of a client's flow that reaches `backend` from `source`."""
    client_port = 1024 + len(list(query.entries(wire.ASSURED, wire.ASSURED)))
    ends = ("198.51.100.10", client_port), (target, 80), (backend, 80), (source, client_port)
    packed = [part for address, port in ends for part in (socket.inet_aton(address), port.to_bytes(2))]
    state = wire.ESTABLISHED if protocol == wire.TCP else 0
    entry = wire.Connection(protocol, *packed, state, wire.ASSURED | wire.SEEN_REPLY, 432_000 - idle_s, MARK)
    with closing(NetlinkSocket(NETLINK_NETFILTER)) as sock:
        sock.request(wire.create_request(entry))


@pytest.fixture
async def audit(hosts):
    netlink = Netlink(hosts[0])
    yield SessionAudit(netlink, BootClock(), 0xFF000000, hosts[0])
    await netlink.close()


async def test_the_owner_reports_live_connections_that_bypass_the_session_address(audit):
    owned = {ADDRESSES[0]: BootClock().now() - 60}
    track(wire.TCP, "10.10.0.12", ADDRESSES[0])
    track(wire.TCP, "10.10.0.12", "10.10.0.11", "192.0.2.11", idle_s=100)  # before the takeover
    track(wire.TCP, "10.10.0.12", "10.10.0.11", "192.0.2.99")  # another pool
    track(wire.TCP, "192.0.2.12", "198.51.100.10", "192.0.2.12")  # a server on the pool address
    await audit.survey(POOLS, owned)
    (fault,) = audit.faults(owned)
    assert "connections to 192.0.2.12 will not survive" in fault.detail


async def test_the_owner_reports_idle_connections_from_before_the_pool_had_a_session_address(audit):
    track(wire.TCP, "10.10.0.12", "10.10.0.11", "192.0.2.11", idle_s=100)
    await audit.set_addresses({ADDRESSES[0]})
    await audit.survey(POOLS, owned := {ADDRESSES[0]: BootClock().now()})
    assert [fault.prefixes for fault in audit.faults(owned)] == [("192.0.2.11/32",)]


async def test_the_owner_reports_hidden_clients_of_a_port_that_now_sees_its_clients(audit):
    pools = "192.0.2.10", "192.0.2.11"
    audit.routed = {Forward(x, "tcp", 80, 80, "10.10.0.12", 80, masquerade=False): "247.1.2.3" for x in pools}
    track(wire.TCP, "10.10.0.12", "198.51.100.10", pools[0])
    track(wire.TCP, "10.10.0.12", "10.10.0.11", pools[1])
    await audit.survey((), owned := {"247.1.2.3": BootClock().now()})
    assert [fault.prefixes for fault in audit.faults(owned)] == [("192.0.2.11/32",)]


async def test_standby_reports_an_unroutable_backend_and_deletes_its_udp_flows_after_takeover(audit):
    for backend in ("10.10.0.12", "172.17.0.2"):
        track(wire.UDP, backend, ADDRESSES[0])
    await audit.survey(POOLS, {})
    (fault,) = audit.faults({})
    assert "backend 172.17.0.2 will not survive a move to this gateway" in fault.detail
    await audit.survey(POOLS, {ADDRESSES[0]: BootClock().now()})
    assert [socket.inet_ntoa(entry.answering) for entry in query.entries(wire.ASSURED, wire.ASSURED)] == ["10.10.0.12"]


async def test_removing_a_session_address_deletes_only_its_own_conntrack_entries(audit):
    sources = "10.10.0.11", "10.10.0.200", "10.10.0.201"
    for source in sources:
        track(wire.UDP, "10.10.0.12", source)
    await audit.set_addresses({"10.10.0.200", "10.10.0.201"})
    await audit.set_addresses({"10.10.0.200"})
    assert {socket.inet_ntoa(each.answered) for each in query.entries(wire.ASSURED, wire.ASSURED)} == set(sources[:2])
