"""The outside check with both real controllers, NAT and nftables. A veth pair stands in for the tunnel.

gateway -- router (home NAT, and the provider's firewall) -- edge -- service
             client --/
"""

import asyncio
import socket
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dataplane.nft.arrivals import Arrivals
from dataplane.nft.forwarding import mapping_rules
from dataplane.nft.table import Nft
from dataplane.probe import outside
from fsm.health.outside import Outside
from fsm.records import EdgePool, TunnelConfig
from fsm.records.forwarding import PortMapping
from orchestrator.agent.tunnel_ends import probe_source
from orchestrator.edge import outside_check
from orchestrator.edge.outside_check import OutsideCheck, PublicSide
from orchestrator.edge.state import EdgeState
from orchestrator.gateway import outside_probes
from orchestrator.gateway.outside_probes import OutsideProbes
from orchestrator.process.clock import BootClock
from tests.contract.kernel.tunnel_hosts import Host, configure, nft
from tests.support.agents.fakes import make_tunnel_config
from tests.support.kernel.namespaces import inside, need, socket_in
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

PUBLIC, PUBLIC_IPV6, EXTRA, CLIENT = "203.0.113.10", "2001:db8:113::10", "203.0.113.11", "198.51.100.2"
TUNNEL = replace(make_tunnel_config("edge", "edge-1").tunnels[0], endpoint=PUBLIC)
WEB = PortMapping("", "tcp", 443, 443, "10.79.0.1")
WEB_IPV6 = replace(WEB, to="fd79::1")
DEVICE = "bgplb-t0"
ROUTER = """table inet router {
  chain nat { type nat hook postrouting priority 100; ip saddr 192.168.1.0/24 masquerade; }
  chain provider { type filter hook forward priority 0; }
}"""
FORWARDED = (
    "table inet seen { counter passed { }; chain c { type filter hook forward priority 0; counter name passed; }; }"
)


class Site:
    def __init__(self, make_namespace, stack):
        self.stack, self.logged = stack, []
        self.router, self.responder, self.client, service = (make_namespace() for _ in range(4))
        self.edge, self.gateway = Host(make_namespace(), stack), Host(make_namespace(), stack)
        edge, gateway, source = self.edge.namespace, self.gateway.namespace, probe_source(TUNNEL)
        for near, far, name, ours, theirs in (
            (self.router, edge, "wan", "203.0.113.1/24 2001:db8:113::1/64", f"{PUBLIC}/24 {PUBLIC_IPV6}/64"),
            (self.router, gateway, "lan", "192.168.1.1/24 2001:db8:1::1/64", "192.168.1.11/24 2001:db8:1::11/64"),
            (self.router, self.client, "net", "198.51.100.1/24", f"{CLIENT}/24"),
            (gateway, self.responder, "p0", "169.254.77.1/30", "169.254.77.2/30"),
            (edge, service, "pool", "10.79.0.254/24 fd79::fe/64", "10.79.0.1/24 fd79::1/64"),
        ):
            configure(near, f"link add {name} up type veth peer name {name} netns {far}")
            configure(near, *(f"address add {each} dev {name}" for each in ours.split()))
            configure(far, f"link set {name} up", *(f"address add {each} dev {name}" for each in theirs.split()))
            configure(far, *(f"route add default via {each.partition('/')[0]}" for each in ours.split()))
        configure(edge, f"link add {DEVICE} up type veth peer name {DEVICE} netns {gateway}")
        configure(edge, f"address add {source} dev {DEVICE}", f"route add {TUNNEL.probe_ipv4} dev {DEVICE}")
        configure(edge, f"address add {EXTRA}/24 dev wan")
        configure(gateway, f"link set {DEVICE} up alias bgplb:edge-1", f"route add {source} dev {DEVICE}")
        configure(gateway, f"address add {TUNNEL.probe_ipv4} dev {DEVICE}")
        configure(gateway, f"route add 10.79.0.0/24 dev {DEVICE}")
        for each in (self.router, gateway, edge):
            inside(each, "sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
        to_responder = f"ip daddr {TUNNEL.probe_ipv4} dnat to 169.254.77.2"
        nft(gateway, f"table ip probe {{ chain c {{ type nat hook prerouting priority -100; {to_responder}; }}; }}")
        nft(self.router, ROUTER)
        nft(edge, FORWARDED)
        for address in (PUBLIC, PUBLIC_IPV6):  # resolves the neighbours, and waits for the link-local addresses
            inside(gateway, "ping", "-c1", "-w5", address)

    async def start(self, mapping, *, gateway_answers=True, other_edges=0, is_upgraded=False):
        self.command = EdgePool((mapping.to,), TUNNEL.name, 1, port_mappings=(mapping,))
        await Nft(self.edge.namespace).apply(mapping_rules([mapping], "bgplb-"))
        if gateway_answers:
            await self._run(self.gateway, self._gateway_controller(other_edges))
        self.check = self._edge_controller(mapping, is_upgraded)
        await self._run(self.edge, self.check)

    async def _run(self, host, controller):
        await host.run(controller.after_apply())
        running = asyncio.ensure_future(host.run(controller.run()))

        async def stop():
            running.cancel()
            with suppress(asyncio.CancelledError):
                await running
            await host.run(controller.close())

        self.stack.push_async_callback(stop)

    def _gateway_controller(self, other_edges):
        async def read(device):
            return SimpleNamespace(peers={TUNNEL.public_key: SimpleNamespace(endpoint=f"{PUBLIC}:{TUNNEL.port}")})

        tunnels = {DEVICE: TUNNEL} | {f"other{n}": replace(TUNNEL, edge_ipv4="10.99.0.0") for n in range(other_edges)}
        wireguard = SimpleNamespace(read=read)
        return OutsideProbes(BootClock(), self._log, lambda: tunnels, wireguard, self.responder, probe_source)

    def _edge_controller(self, mapping, is_upgraded):
        state = EdgeState("key", TunnelConfig((TUNNEL,)), public_ports=None if is_upgraded else {})
        state = replace(state, fence=SimpleNamespace(pools={"web": SimpleNamespace(command=self.command)}))
        measured = SimpleNamespace(status="passing", stats=SimpleNamespace(round_trip_s=0.001))
        pools = self.pools = SimpleNamespace(
            state=state,
            runtime=SimpleNamespace(clock=BootClock(), log=self._log, wake=asyncio.Event()),
            reporter=SimpleNamespace(report_pools=lambda names: None),
            persisted=SimpleNamespace(save_async=lambda state: setattr(pools, "state", state)),
            tunnels=SimpleNamespace(links={TUNNEL.name: SimpleNamespace(device=DEVICE)}, endpoints={}),
            health=SimpleNamespace(probe=lambda name: measured),
        )
        side = PublicSide([mapping], [mapping], {PUBLIC, PUBLIC_IPV6, EXTRA}, {4: PUBLIC, 6: PUBLIC_IPV6})
        return OutsideCheck(pools, "bgplb-", lambda: side, tuple, Arrivals(self.edge.namespace))

    def _log(self, event, **fields):
        self.logged.append((event, fields))

    def provider(self, *rules):
        nft(
            self.router,
            "; ".join(["flush chain inet router provider", *(f"add rule inet router provider {x}" for x in rules)]),
        )

    async def settles_on(self, result):
        async def current():
            return self.check.result("web", self.command)

        for _ in range(200):
            if (found := await self.edge.run(current())) == result:
                return
            await asyncio.sleep(0.05)
        raise AssertionError((found, self.logged))

    def move(self):
        self.command = replace(self.command, owner="other", planned=True)

    def knock(self, namespace, source=""):
        with socket_in(namespace, socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as sock:
            sock.bind((source, 0))
            sock.connect_ex((PUBLIC, 443))

    def forwarded(self):
        return "packets 0 " not in inside(self.edge.namespace, "nft", "list counter inet seen passed").stdout


@pytest.fixture
async def site(make_namespace, monkeypatch):
    need("nft")
    for name, value in (("POLL_S", 0.02), ("TIMEOUT_S", 0.2), ("TICK_S", 0.25)):
        monkeypatch.setattr(outside_check, name, value)
    monkeypatch.setattr(outside_probes, "PAUSE_S", 0)
    async with AsyncExitStack() as stack:
        yield Site(make_namespace, stack)


@pytest.mark.parametrize(
    "mapping",
    [
        WEB,
        WEB_IPV6,
        replace(WEB, address=EXTRA),
        replace(WEB, sources=(f"{CLIENT}/32",)),
        replace(WEB, protocol="udp", end_port=500),
        replace(WEB_IPV6, protocol="udp"),
    ],
    ids=["tcp", "ipv6", "extra address", "allow-list", "udp range", "udp over ipv6"],
)
async def test_a_closed_port_is_found_and_clears_and_no_probe_is_forwarded(site, mapping):
    site.provider("th dport 443 drop")
    await site.start(mapping)
    await site.settles_on(Outside.BLOCKED)
    assert [fault.certain for fault in site.check.faults()] == [False]
    site.provider()
    await site.settles_on(Outside.REACHED)
    assert not site.check.faults() and not site.forwarded()


async def test_a_planned_move_finds_a_port_that_was_closed_since_also_after_a_flush(site):
    await site.start(WEB)
    await site.settles_on(Outside.REACHED)
    nft(site.edge.namespace, "delete table inet bgplb_arrivals")
    site.provider("tcp dport 443 drop")
    site.move()
    await site.settles_on(Outside.BLOCKED)
    assert [fault.certain for fault in site.check.faults()] == [True]


async def test_only_a_client_from_the_internet_settles_a_firewall_that_keeps_the_gateways_out(site):
    site.provider(f"ip saddr != {CLIENT} tcp dport 443 drop")
    await site.start(WEB)
    await site.settles_on(Outside.BLOCKED)
    for source in ("10.0.0.5", "198.18.0.5"):  # a neighbour at the provider, and the client of `bgplb verify`
        configure(site.router, f"address add {source} dev lo")
        site.knock(site.router, source)
    site.knock(site.edge.namespace)
    await asyncio.sleep(1)
    assert site.forwarded() and site.check.faults()
    site.knock(site.client)
    await site.settles_on(Outside.REACHED)
    await eventually(lambda: site.pools.state.public_ports["443/tcp4"].standing == "clients")


async def test_a_probe_is_recognised_after_a_firewall_has_changed_its_sequence_number(site):
    site.provider("tcp dport 443 tcp sequence set 7")
    await site.start(WEB)
    await site.settles_on(Outside.REACHED)
    assert not site.forwarded()


async def test_a_port_from_before_an_upgrade_raises_nothing_and_is_saved_as_such(site):
    site.provider("tcp dport 443 drop")
    await site.start(WEB, is_upgraded=True)
    await site.settles_on(Outside.UNPROVEN)
    assert site.pools.state.public_ports["443/tcp4"].standing == "inherited"


async def test_a_port_behind_one_to_one_nat_is_reached(site):
    to_private = f"ip daddr {PUBLIC} dnat to {EXTRA}"
    nft(site.router, f"table ip cloud {{ chain c {{ type nat hook prerouting priority -100; {to_private}; }}; }}")
    await site.start(WEB)
    await site.settles_on(Outside.REACHED)


@pytest.mark.parametrize(
    ("mapping", "commands", "options"),
    [
        (WEB, (), {"gateway_answers": False}),
        (WEB_IPV6, ["-6 route del default"], {}),
        (WEB_IPV6, ["address del 2001:db8:1::11/64 dev lan", "address add fd00::11/64 dev lan"], {}),
        (replace(WEB, address=EXTRA), [f"route add {EXTRA} dev {DEVICE}"], {}),
        (replace(WEB, address=EXTRA), [f"address add {EXTRA} dev lo"], {}),
        (replace(WEB, address=EXTRA), (), {"other_edges": 1}),
        (replace(WEB, address="192.168.1.1"), (), {}),
    ],
    ids=["no answer", "no IPv6", "private IPv6", "tunnel route", "local route", "several edges", "own LAN"],
)
async def test_a_gateway_that_cannot_act_as_a_client_raises_nothing(site, mapping, commands, options):
    site.provider("tcp dport 443 drop")
    configure(site.gateway.namespace, *commands)
    await site.start(mapping, **options)
    await site.settles_on(Outside.UNPROVEN)
    assert not site.check.faults()


@pytest.mark.quick
def test_a_malformed_or_oversized_request_is_ignored():
    request = outside.Request(7, PUBLIC_IPV6, True, (("tcp", 443), ("udp", 53)))
    body = request.encode()
    assert outside.decode(body) == request
    too_many = request._replace(ports=request.ports * outside.MAX_PROBES).encode()
    for bad in (body[:-1], body[:6], body[:12], body + b"\x01\x00\x01", body + b"\x06\x00\x00", too_many):
        assert outside.decode(bad) is None
