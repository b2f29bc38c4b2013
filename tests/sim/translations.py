"""A model of tenants' conntrack entries and of path probes, driven by the rules and routes in the simulated kernels.

Every tenant sends all the time. A flow that one gateway admits gets a replica on every other, whatever its agent does.
"""

import re
from functools import lru_cache
from ipaddress import IPv6Address, ip_address
from typing import NamedTuple

from dataplane.nft.rules import outline_of
from dataplane.probe.tenant import HOST_STATE
from dataplane.sync.translations import Translation
from orchestrator.egress.state import DEVICE
from tests.sim.virtual_time import current_host

SERVER, PRIVATE = ip_address("198.51.100.10").packed, ip_address("10.0.0.2").packed


class Flow(NamedTuple):
    tenant: int
    inner: str
    entry: Translation


@lru_cache(maxsize=256)
def _nat(ruleset):
    """Return a ruleset's inner address by zone, the inner addresses that it admits, and its public one by prefix."""
    outline = outline_of(ruleset or "")
    translations, first = ("\n".join(outline.rules.get(chain, ())) for chain in ("egress_translate", "egress_first"))
    used = " ".join(each for each in outline.maps if f"@{each.split()[1]}" in translations)
    zones = {int(zone): inner for zone, inner in re.findall(r"(\d+) : ([\da-f.:]+)", used)}
    public = dict(re.findall(r"ip saddr ([\d.]+)\.\d+/\d+ .*snat ip to ([\d.]+)", translations))
    admitted = set(re.findall(r"[\da-f.:]+", " ".join(re.findall(r"saddr != (.+) counter drop", first))))
    return zones, admitted, public


def senders(node):
    """Return the tenants that a compute node translates, by inner address."""
    zones, routed = _nat(node.kernel.ruleset)[0], {r.table for r in node.kernel.state.routes if r.device == DEVICE}
    return {inner: zone - 1000 for zone, inner in zones.items() if zone in routed}


def receivers(gateway):
    """Return the tenants to which a gateway sends replies, by the inner addresses that it admits."""
    admitted = _nat(gateway.kernel.ruleset)[1]
    sids = {r.prefix.partition("/")[0]: r.encap.split()[1] for r in gateway.kernel.state.routes if r.encap}
    tables = {inner: int.from_bytes(IPv6Address(sids[inner]).packed[6:8]) for inner in admitted & sids.keys()}
    return {inner: table - 1000 for inner, table in tables.items() if table > 1000}


def send(world):
    """Make the entries that the current rules allow."""
    gateways = [each for each in world.gateways.values() if each.powered]
    for node in world.nodes.values():
        for inner, tenant in senders(node).items():
            packed = ip_address(inner).packed
            node.flows.add(Flow(tenant, inner, Translation(PRIVATE, SERVER, SERVER, packed, 1000 + tenant)))
            rules = (_nat(each.kernel.ruleset) for each in gateways)
            for public in {public.get(inner.rpartition(".")[0]) for _, admitted, public in rules if inner in admitted}:
                for each in gateways if public else ():
                    each.flows.add(Flow(tenant, inner, Translation(packed, SERVER, SERVER, ip_address(public).packed)))


def leaks(world):
    """Yield a finding for each host that serves an inner address while it has another tenant's entry for it."""
    for hosts, served in ((world.nodes, senders), (world.gateways, receivers)):
        for name, host in hosts.items():
            tenants = served(host) if host.flows else {}
            for flow in host.flows:
                if (now := tenants.get(flow.inner, flow.tenant)) != flow.tenant:
                    yield f"S7: {name} serves tenant {now} at {flow.inner}, and has a flow of tenant {flow.tenant}"


def shared_addresses(world):
    """Yield a finding for each inner address that two hosts use for different tenants."""
    first = {}
    for hosts, served in ((world.nodes, senders), (world.gateways, receivers)):
        for name, host in hosts.items():
            for inner, tenant in served(host).items() if host.powered else ():
                other, other_tenant = first.setdefault(inner, (name, tenant))
                if other_tenant != tenant:
                    yield f"S8: {inner} is tenant {other_tenant} on {other}, and tenant {tenant} on {name}"


def leftovers(world):
    """Return the entries without a rule, by host."""
    live = {pair for node in world.nodes.values() for pair in senders(node).items()}
    hosts = world.nodes | world.gateways
    found = {name: {(flow.inner, flow.tenant) for flow in host.flows} - live for name, host in hosts.items()}
    return {f"{name}: flows without a rule": flows for name, flows in found.items() if flows}


def delete_translations(addresses, is_outdated):
    host = current_host()
    entries = {flow: flow.entry for flow in host.flows}
    outdated = {
        flow for flow, x in entries.items() if (x.source in addresses or x.answered in addresses) and is_outdated(x)
    }
    host.flows -= outdated
    return len(outdated)


class Limits:
    """Replaces `ConnectionLimits`."""

    def __init__(self, _device):
        pass

    async def ensure(self, limits, _count_open):
        return dict.fromkeys(limits, 0)


class StandIn:
    """Replaces `StandInTenant`. A probe is answered if the kernels along its way have its routes and rules."""

    def __init__(self):
        self._host, self._answered = current_host(), set()

    async def ensure(self, netlink, _sources):
        if not HOST_STATE.links <= netlink.state.links:
            netlink.add(links=HOST_STATE.links)

    async def remove(self, _netlink):
        pass

    def send(self, destinations):
        state = self._host.kernel.state
        tables = {rule.source.partition("/")[0]: rule.table for rule in state.rules if rule.source}
        sids = {route.table: route.encap.split()[1] for route in state.routes if route.device == DEVICE}
        self._answered = {
            x for x in destinations if self._host.passes_tenants and self._passes(sids.get(tables.get(x)))
        }

    def _passes(self, sid):
        world = self._host.world
        hosts = [x for x in world.gateways.values() if any(r.prefix == f"{sid}/128" for r in x.kernel.state.routes)]
        for each in world.network_gateways.values():
            if sid and sid.startswith(each.locator.partition("::")[0]):  # the fabric prefers the highest epoch
                owners = world.checker.translators().get(each.pool, ())
                hosts = [host for host in hosts if host.name in owners]
        return any(x.passes_tenants and any(world.wires.device(edge, x.name) for edge in world.edges) for x in hosts)

    def answered(self):
        return self._answered

    def close(self):
        pass
