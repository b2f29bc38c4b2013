"""Samples of every nftables table that bgplb generates. Lists have two entries or more, so that they become sets."""

import asyncio
import subprocess
import tempfile
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

from dataplane.nft import (
    arrivals,
    counters,
    egress,
    forwarding,
    hosted,
    lost,
    open_flows,
    portless,
    program,
    replacement,
    silence,
    syn_log,
    tunnel_filter,
    two_way,
)
from dataplane.nft import limits as nft_limits
from dataplane.nft import path_table as nft_path_table
from dataplane.nft.allow_lists import allow_list_rules, gateway_list_rules, set_name
from dataplane.nft.bfd import source_port_rules
from dataplane.nft.client_limits import ClientLimits, budget_rules, limit_rules
from dataplane.nft.generation import generation_rules, tunnel_group
from dataplane.nft.hosted import HostedPort
from dataplane.nft.kept_flows import KeptMarks, KeptPool, Stay, kept_flow_rules
from dataplane.nft.list_table import ListTable
from dataplane.nft.outbound import OutboundPool, outbound_rules
from dataplane.nft.owned import OwnedTable
from dataplane.nft.path_table import for_edge, for_gateway
from dataplane.nft.pod_outbound import Hold, PodGroup, hold_rules, pod_rules
from dataplane.nft.reply_guard import Element, TunnelClients, reply_guard_rules
from dataplane.nft.return_routes import hiding_rules, return_route_rules, waiting_rules
from dataplane.nft.routing_guard import GuardRules, OwnTraffic
from dataplane.nft.rules import EdgeRules, GatewayRules, MarkedTunnel, ruleset_of
from dataplane.nft.sessions import SessionNat, SessionRules, with_checks
from dataplane.nft.spread import spread_rules
from dataplane.nft.table import Nft
from fsm.budgets import OTHERS, Holder
from fsm.numbers import ROUTED_HOST_NFT_PREFIX, NftTable
from fsm.records import PoolSpec
from fsm.records.address_lists import ListRef
from fsm.records.cluster import Backend
from fsm.records.finishing import PoolPorts
from fsm.records.forwarding import Forward, PortMapping
from fsm.records.outbound import INTERNAL_NETWORKS, SourceNat
from fsm.records.two_way import PublicPorts, RoutedPort
from orchestrator.agent import worker
from orchestrator.config.egress import PRIVATE_RANGES
from orchestrator.edge.mapping_rules import MappingRules
from orchestrator.expose import host_program
from orchestrator.expose.host_routes import HostRoutes, host_routes
from orchestrator.manifests.list_files import parse_ranges

PREFIX, TUNNELS, PROBE, MASK, SEGMENTS = "bgplb-", ("bgplb-e0", "bgplb-e1"), "bgplb-p0", 0x70, "fd00:5::/32"


def rulesets(stem: str, bits: int) -> Iterator[str | None]:
    """Yield the rule sets for one IP version, whose addresses start with `stem`."""
    pool, public, session, *hosts = (f"{stem}{n}" for n in (1, 3, 5, 7, 9))
    prefixes = tuple(f"{each}/{bits}" for each in hosts)
    source_nat = tuple(SourceNat(each, public) for each in prefixes)
    forwards = [Forward(pool, protocol, 5000, 5009, hosts[0], 6000) for protocol in ("tcp", "udp")]
    mappings = [PortMapping(public, "tcp", port, port, pool, prefixes) for port in (80, 443)]
    ends = tunnel_filter.TunnelEnds(TUNNELS, hosts, 1179, (3784, 4784))
    pods = [PodGroup(tuple(hosts), session, prefixes, held) for held in (False, True)]
    exempt = tuple((session, each) for each in hosts)
    sessions = tuple(SessionNat(f"{pool}/{bits}", each) for each in (session, public))

    yield GatewayRules(
        (MarkedTunnel(TUNNELS[0], 0x10), MarkedTunnel(TUNNELS[1], 0x20)),
        MASK,
        1280,
        {pool: public},
        tuple(prefixes),
        0x60,
        mapped=prefixes,
        lan_subnets=("2001:db8:1::/64",),
    ).ruleset()
    yield EdgeRules(TUNNELS, 1280).ruleset()
    yield forwarding.mapping_rules(mappings, PREFIX, source_nat, [public], [22, 443], [f"{session}/{bits}"])
    requested = MappingRules(mappings, PREFIX, (), (), (), (), {}, with_filters=True)
    yield requested.render(set(requested.requests()))
    yield forwarding.marking_rules(prefixes)
    yield forwarding.marking_rules(INTERNAL_NETWORKS)
    yield generation_rules([replace(mappings[0], to=each) for each in hosts], PREFIX, [tunnel_group(mappings)])
    yield ruleset_of(*gateway_list_rules([(TUNNELS, mappings)], hosts, ()))
    yield spread_rules(dict.fromkeys(prefixes, 3), MASK, TUNNELS)
    portable = (PoolPorts(prefixes[0]), *(PoolPorts(each, "udp", 70, 79) for each in prefixes))
    stays = Stay(TUNNELS[0], portable, keeps_udp=False, is_silent=True), Stay(TUNNELS[1], is_fenced=False)
    kept = [KeptPool(prefixes, TUNNELS[0], stays), KeptPool((f"{pool}/{bits}",), TUNNELS[1], stays[1:], 0x10, True)]
    kept.append(KeptPool((f"{pool}/{bits}",), "", stays[1:], 0x30, first_by_shard=("", *TUNNELS)))
    numbers = dict(zip(TUNNELS, (0x20, 0x60), strict=True))
    yield kept_flow_rules(kept, KeptMarks(numbers, MASK, numbers, MASK), picks_up=True)
    yield forwarding.forward_rules(forwards, nat_ports={forwards[0]: range(1024, 32768)})
    yield forwarding.forward_rules(forwards, local=forwards)
    singles = [Forward(each, "tcp", port, port, hosts[0], port) for each, port in ((pool, 80), (public, 443))]
    yield forwarding.forward_rules(singles, nat_ports=dict.fromkeys(singles, range(1024, 32768)))
    kept = [replace(each, masquerade=False) for each in forwards]
    yield forwarding.forward_rules(kept, lan_subnets=("192.168.1.0/24", "192.168.7.0/24", "2001:db8:1::/64"))
    yield lost.forward_resets({forwards[0]: range(1024, 32768)}, hosts, {forwards[0].version: public}, PREFIX)
    yield lost.service_resets(prefixes)
    yield tunnel_filter.gateway_filter(ends, prefixes)
    yield tunnel_filter.edge_filter(ends, prefixes, prefixes, prefixes)
    yield tunnel_filter.edge_filter(ends, prefixes, prefixes, prefixes, isolated=True)
    yield tunnel_filter.closed_filter(prefixes)
    yield tunnel_filter.target_filter(ends, PROBE, ())
    yield SessionRules("lan0", sessions, MASK, tuple(hosts), exempt, (pool,)).ruleset()
    for plugin in ("calico", "cilium"):
        yield replacement.masquerading(plugin, TUNNELS, PROBE)
        on_host = replacement.host_requests(Backend(to, "tcp", n) for to in ("10.0.0.1", "fd00::1") for n in (80, 443))
        yield tunnel_filter.gateway_filter(ends, prefixes, replacement.translated_requests(plugin) + on_host)
    yield with_checks(None, PROBE, hosts)
    yield return_route_rules(forwards, [], PROBE)
    yield waiting_rules(forwards, PROBE)
    yield hiding_rules(forwards)
    yield reply_guard_rules(hosts, (4, 6), (0x10, 0x20), f"{PREFIX}e*", MASK, 0x60)
    yield outbound_rules([OutboundPool(source_nat, prefixes, (session, public))], TUNNELS, MASK)
    routed = [RoutedPort(forwards[1], session), RoutedPort(Forward(public, "udp", 70, 79, hosts[1], 70), session)]
    marked = [MarkedTunnel(TUNNELS[0], 0x10), MarkedTunnel(TUNNELS[1], 0x20)]
    yield forwarding.mapping_rules(mappings, PREFIX, two_way=[PublicPorts(x, range(70, 80), public) for x in hosts])
    yield two_way.gateway_rules(routed, routed[:1], forwards, TUNNELS)
    yield two_way.error_rules(hosts, TUNNELS)
    yield two_way.edge_choice_rules([each.forward for each in routed], marked, (), MASK, with_output=True)
    yield pod_rules(pods, MASK, prefixes)
    yield hold_rules(Hold(frozenset(hosts), frozenset((pool, public))))
    fabric, inner = ("fab0", TUNNELS, SEGMENTS, (egress.SnatMapping(prefixes[0], public),)), tuple(hosts)
    yield egress.GatewayEgressRules(*fabric, prefixes, inner, inner, inner, ((pool, session),)).ruleset()
    yield source_port_rules("2001:db8::a", "2001:db8::1")
    zones, ports = ({"a": 1, "b": 2}, {1: hosts[:1], 2: hosts[1:]}), {1: 100, 2: 100}
    probes = {pool: session}, (public, pool)
    yield egress.ComputeEgressRules("fab0", SEGMENTS, *zones, PRIVATE_RANGES, ports, *probes).ruleset()


async def _write_lists(table: ListTable) -> None:
    ranges = parse_ranges("192.0.2.1, 192.0.2.5-192.0.2.9, 2001:db8::/64")
    refs = (ListRef("sample", ranges.digest),)
    mappings = [PortMapping("", "tcp", 22, 22, to, allow_lists=refs, deny_lists=refs) for to in ("10.0.0.1", "fd00::1")]
    await table.ensure_set("unused", ranges, 4)
    await table.retain_sets(())
    for each in mappings:
        await table.ensure_set(set_name(ranges.digest, each.version), ranges, each.version)
        await table.ensure_rules(partial(allow_list_rules, mappings, (), PREFIX, {}))


async def _write_client_limits(table: ClientLimits) -> None:
    pool = "10.0.0.1", "fd00::1"
    allowances = {Holder("p", client): 100 for client in ("192.0.2.1", "2001:db8::/64", OTHERS)}
    for count in (10, 2000):
        mappings = [PortMapping("", "tcp", 22, 22, to, client_connections=count, client_rate=5) for to in pool]
        await table.ensure(limit_rules("p", mappings).then(budget_rules(allowances, allowances, {"p": pool})))
        allowances.popitem()


def _host_rules(needed: HostRoutes, table: str) -> str:
    """Return the table that a routed host's program writes, without its flush and the rules that need its family."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "host.list").write_text("".join(f"udp {x.first} {x.last} {x.next_hop}\n" for x in needed.ports))
        commands = f'{host_program.program(needed)}base={folder}/host table="{table}" devices=lan0; ruleset containers'
        lines = subprocess.check_output(["sh", "-c", commands], text=True).splitlines(keepends=True)
    return "".join(line for line in lines[1:] if "ct protocol" not in line)


async def write_each(namespace: str) -> AsyncIterator[str]:
    """Write one sample after the other as the agents do, and yield the name of its table."""
    for table, stem, bits in (("bgplb", "192.0.2.", 32), (worker.TABLE, "2001:db8::", 128)):
        for ruleset in rulesets(stem, bits):
            assert ruleset
            await Nft(namespace, table=table).apply(ruleset)
            yield table
    for path_table in (
        for_edge(PREFIX, tracked=True, group=0),
        for_gateway(PREFIX, PROBE, MASK, (0x10, 0x20), group=0),
    ):
        await OwnedTable(f"inet {nft_path_table.TABLE}", namespace).load(path_table.script())
        yield nft_path_table.TABLE
    for counts in (counters.edge_counts(PREFIX), counters.gateway_counts(PREFIX)):
        meter = counters.PrefixCounters(counts, namespace)
        elements = dict(map(counters.element_of, ("192.0.2.1", "198.51.100.0/24", "2001:db8::/64")))
        await meter.remove()
        await meter.set_groups(elements)
        for group, key in elements.items():
            await meter.change("add", group, [key])
        await meter.set_groups(list(elements)[1:])
        yield counters.TABLE
    await _write_lists(ListTable(namespace))
    yield NftTable.LISTS
    await _write_client_limits(ClientLimits(namespace=namespace))
    yield NftTable.CLIENTS
    await (clients := TunnelClients(f"{PREFIX}e*", namespace)).ensure(("10.0.0.1", "10.0.0.3", "fd00::1"), MASK)
    yield NftTable.REPLIES
    await clients.leave([Element("192.0.2.1", 6, 443), Element("2001:db8::1", 17, 53)], MASK)
    yield NftTable.REPLIES
    ports = [PortMapping("", "tcp", port, port + 9, to) for port in (20, 80) for to in ("10.0.0.1", "fd00::1")]
    for mappings in (ports, [replace(each, deny=("198.51.100.0/24",)) for each in ports]):
        await OwnedTable(arrivals.TABLE, namespace).load(arrivals.script(mappings, 7, PREFIX, PRIVATE_RANGES))
        yield NftTable.ARRIVALS
    for group in (0, 10077):
        await open_flows.OpenFlows(namespace).ensure(open_flows.script(PREFIX, group))
    yield NftTable.FLOWS
    for is_tracking in (True, False):
        await OwnedTable(syn_log.TABLE, namespace).load(syn_log.script(PREFIX, 10077, is_tracking=is_tracking), keep=())
    yield NftTable.SYNS
    limits = [nft_limits.Limit(zone, "0a", 100) for zone in (1, 2, 3)]
    for wanted in (limits[:2], limits[1:]):
        await nft_limits.ConnectionLimits("fab0", namespace).ensure(wanted, partial(asyncio.sleep, 0, {3: 50}))
    yield nft_limits.TABLE.split()[1]
    await portless.PortlessFlows(namespace).ensure(TUNNELS)
    yield NftTable.PORTLESS
    for host, hop in (("192.168.1.20", "192.168.1.240"), ("fd00::20", "fd00::f0")):
        forward = Forward(hop, "udp", 5000, 5009, host, 6000, masquerade=False)
        pool = PoolSpec("p", "", (hop,), "g", forwards=(forward,), session_addresses=(hop,))
        table = f"inet {ROUTED_HOST_NFT_PREFIX}sample"
        content = _host_rules(host_routes(host, [pool], 1280), table)
        await program.load(table, f"{program.removal(table)}\n{content}", namespace)
        yield table.split()[1]
        ports = [HostedPort(replace(forward, protocol=x), hop, False, 1, x == "tcp") for x in ("tcp", "udp")]
        await OwnedTable(hosted.TABLE, namespace).load(
            hosted.script(ports, INTERNAL_NETWORKS, "lan0", f"{PREFIX}e*"), keep=hosted.KEPT_SETS
        )
        yield NftTable.HOSTED
    own = OwnTraffic("br0", frozenset({"10.79.0.1", "10.79.1.0/24", "fd79::1", "fd79:1::/64"}))
    names = ("br0", "wg0"), (("br0", "02:00:00:00:00:01"),), ("docker0", "docker_gwbridge")
    await OwnedTable(f"inet {NftTable.ROUTING}", namespace).load(
        GuardRules((4,), (6,), (PREFIX,), own, *names).script()
    )
    yield NftTable.ROUTING
    await program.load(f"inet {silence.TABLE}", silence.ruleset(TUNNELS, 30_000), namespace)
    yield silence.TABLE
