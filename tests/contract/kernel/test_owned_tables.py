"""The contract of every table: it returns after a flush, an edit or a reload, and a refusal is told and harmless."""

import asyncio
import json
import re
import subprocess
from contextlib import closing, nullcontext
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest

from dataplane.errors import KernelError
from dataplane.fragmenter import TunnelLimit, host_table
from dataplane.host.programs import path_of
from dataplane.netlink.removals import RemovalMonitor
from dataplane.nft import arrivals, device_pins, hosted, open_flows, program, silence, syn_log
from dataplane.nft.allow_lists import allow_list_rules, set_name
from dataplane.nft.arrivals import Arrivals
from dataplane.nft.client_limits import ClientLimits, limit_rules
from dataplane.nft.counters import CountersDamaged, PrefixCounters, edge_counts
from dataplane.nft.forwarding import mapping_rules
from dataplane.nft.limits import ConnectionLimits, Limit
from dataplane.nft.list_table import ListTable
from dataplane.nft.owned import OwnedTable, RulesRefused
from dataplane.nft.pod_outbound import PodGroup, pod_rules
from dataplane.nft.portless import PortlessFlows
from dataplane.nft.reply_guard import TunnelClients
from dataplane.nft.routing_guard import GuardRules, GuardTable
from dataplane.nft.table import Nft
from dataplane.probe.responder import ProbeNamespace
from fsm.numbers import NETDEV_TABLES, NFT_TABLES, NftTable
from fsm.records.address_lists import ListRef
from fsm.records.forwarding import Forward, PortMapping
from orchestrator.agent.meter import Meter
from orchestrator.gateway.drill import Drill
from orchestrator.manifests.list_files import parse_ranges
from orchestrator.monitor.path.inspector import Inspector
from orchestrator.monitor.path.layout import Layout
from tests.support.kernel.namespaces import inside, need
from tests.support.kernel.refusing_nft import refusing_nft
from tests.support.waiting import eventually

CLOCK = SimpleNamespace(now=lambda: 0.0, sleep=lambda _: asyncio.sleep(0))
PORT = PortMapping("", "tcp", 22, 22, "10.79.0.1")

# Each feature is a function that reconciles its table with a setting: 1, 2, or 0 for no use at all.


def main(namespace):
    table = Nft(namespace)
    return lambda n: table.ensure(mapping_rules([replace(PORT, deny=(f"192.0.2.{n}/32",))] if n else [], "bgplb-"))


def worker_pods(namespace):
    table = Nft(namespace, table=NftTable.WORKER_PODS)
    return lambda n: table.ensure(pod_rules([PodGroup((f"10.42.0.{n}",), "192.168.1.240", ())] if n else [], 0x70))


def lists(namespace):
    table = ListTable(namespace)

    async def reconcile(n):
        if not n:
            return await table.remove()
        ranges = parse_ranges(f"192.0.2.{n}, 198.51.100.0/24")
        name, mapping = set_name(ranges.digest, 4), replace(PORT, allow_lists=(ListRef("list", ranges.digest),))
        await table.ensure_set(name, ranges, 4)
        await table.ensure_rules(lambda sets: allow_list_rules([mapping], (), "t", {}, sets))
        return await table.retain_sets({name})

    return reconcile


def clients(namespace):
    table = ClientLimits(namespace=namespace)
    return lambda n: table.ensure(limit_rules("web", [replace(PORT, client_connections=n)]))


def public_ports(namespace):
    table = Arrivals(namespace)
    return lambda n: table.ensure(arrivals.script([PORT], n, "bgplb-", ()) if n else None)


def syns(namespace):
    table = OwnedTable(syn_log.TABLE, namespace)
    return lambda n: table.ensure(syn_log.script("bgplb-", n, is_tracking=True) if n else None, keep=())


def flows(namespace):
    table = open_flows.OpenFlows(namespace)
    return lambda n: table.ensure(open_flows.script("bgplb-", n) if n else None)


def replies(namespace):
    table = TunnelClients("bgplb-e*", namespace)
    return lambda n: table.ensure([f"10.79.0.{n}", "fd79::1"], 0x70) if n else table.remove()


def own_services(namespace):
    table = OwnedTable(hosted.TABLE, namespace)

    def reconcile(n):
        port = hosted.HostedPort(Forward("10.79.0.1", "tcp", 80, 80, "10.0.0.2", 80), "247.1.2.3", False, n, True)
        return table.ensure(hosted.script([port], ["10.0.0.0/8"], "lo", "t*") if n else None, keep=hosted.KEPT_SETS)

    return reconcile


def limits(namespace):
    table = ConnectionLimits("lo", namespace)
    return lambda n: table.ensure([Limit(1, "0a", 100 * n)] if n else [], partial(asyncio.sleep, 0, {}))


def portless(namespace):
    table = PortlessFlows(namespace)
    return lambda n: table.ensure([f"bgplb-e{n}"] if n else [])


def traffic(namespace):
    meter = Meter(PrefixCounters(edge_counts("bgplb-"), namespace), CLOCK)

    async def reconcile(n):
        pools = [("web", [f"10.79.0.{n}/32"])] if n else []
        try:
            await meter.set_pools(pools)
            await meter.read()
        except CountersDamaged:
            meter.reinstall()
            await meter.set_pools(pools)

    return reconcile


def path(namespace):
    inspector = Inspector(CLOCK, edge=True, namespace=namespace)

    async def reconcile(n):
        await inspector.inspect(Layout(f"t{n}-", {f"t{n}-g0": 0} if n else {}, {}))

    reconcile.close = inspector.close
    return reconcile


def fragments(namespace):
    """The rest of `Fragmenter` needs a responder and a qdisc.

    tests/contract/cni/test_reply_mtu.py repairs the whole.
    """
    table, responder = OwnedTable(f"netdev {NftTable.FRAGMENTS}", namespace), ProbeNamespace(host_device="lo")
    return lambda n: table.ensure(host_table(TunnelLimit("lo", "10.77.0.0", n, 1280), responder, 1, 1) if n else None)


def devices(namespace):
    table, ports = OwnedTable(device_pins.TABLE, namespace), frozenset({("tcp", 22, 22)})
    pins = [device_pins.Pin("lo", f"192.0.2.{n}", frozenset({"00:00:5e:00:53:01"}), ports) for n in (1, 2)]
    return lambda n: table.ensure(device_pins.pin_table(pins[:n]))


def drill(namespace):
    """It follows the repairs of the main table, which every reload also replaces."""
    table, devices, state = OwnedTable(f"inet {NftTable.DRILL}", namespace), [], SimpleNamespace(repairs=0)
    runtime = SimpleNamespace(clock=CLOCK, reconciler=state, problems=SimpleNamespace(capture=lambda _: nullcontext()))
    controller = Drill(runtime, lambda: devices, lambda *block: table.load(silence.ruleset(*block)), table.remove)

    async def reconcile(n):
        state.repairs += await table.has_drifted() or devices != [f"t{n}"]
        devices[:], controller._ends_s = [f"t{n}"], 600.0 * bool(n)
        await controller.after_apply()

    return reconcile


def routing(namespace):
    table = GuardTable(namespace)
    return lambda n: table.ensure(GuardRules((4, 6), (), (f"t{n}-",)) if n else None)


FEATURES = {
    NftTable.ROUTING: routing,
    NftTable.MAIN: main,
    NftTable.WORKER_PODS: worker_pods,
    NftTable.LISTS: lists,
    NftTable.CLIENTS: clients,
    NftTable.ARRIVALS: public_ports,
    NftTable.FLOWS: flows,
    NftTable.REPLIES: replies,
    NftTable.HOSTED: own_services,
    NftTable.LIMITS: limits,
    NftTable.PORTLESS: portless,
    NftTable.TRAFFIC: traffic,
    NftTable.PATH: path,
    NftTable.FRAGMENTS: fragments,
    NftTable.DEVICES: devices,
    NftTable.DRILL: drill,
    NftTable.SYNS: syns,
}


class Host:
    def __init__(self, namespace):
        need("nft")
        self._command = [path_of("ip"), "netns", "exec", namespace, path_of("nft")]

    def nft(self, *words, script=None):
        return subprocess.run([*self._command, *words], input=script, capture_output=True, text=True, check=True).stdout

    def listing(self):
        """Sorted, because a repair may declare sets and chains in another order."""
        return sorted(re.sub(r" expires \w+", "", self.nft("--stateless", "list ruleset")).splitlines())

    def objects(self, kind):
        return [each[kind] for each in json.loads(self.nft("-j", "list ruleset"))["nftables"] if kind in each]

    def generation(self, namespace):
        return OwnedTable("inet other", namespace).generation()


@pytest.fixture
def host(namespace):
    return Host(namespace)


@pytest.fixture(params=NFT_TABLES)
async def reconcile(request, namespace, host):
    if request.param in NETDEV_TABLES and await OwnedTable("netdev t", namespace).refusal_of(
        'table netdev t { chain c { type filter hook egress device "lo" priority 0; fwd to "lo"; }; }'
    ):
        pytest.skip("needs CONFIG_NETFILTER_EGRESS and CONFIG_NFT_FWD_NETDEV")
    feature = FEATURES[request.param](namespace)
    yield feature
    if hasattr(feature, "close"):
        await feature.close()


def edits(host):
    """Yield commands that change the only table."""
    rule, chain = host.objects("rule")[-1], next(each for each in host.objects("chain") if "hook" in each)
    table = f"{rule['family']} {rule['table']}"
    yield "flush ruleset"
    yield f"flush table {table}"
    yield f"add table {table} {{ flags dormant; }}"
    yield f"add chain {table} {chain['name']} {{ policy drop; }}"
    rule = host.objects("rule")[-1]
    yield f"replace rule {table} {rule['chain']} handle {rule['handle']} drop"


async def test_a_table_returns_after_a_flush_an_edit_or_the_reload_of_an_older_one(reconcile, host, namespace):
    await reconcile(1)
    older, first = f"flush ruleset\n{host.nft('list ruleset')}", host.listing()
    await reconcile(2)
    current = host.listing()
    assert current != first
    host.nft("add table inet other; delete table inet other")
    generation = host.generation(namespace)
    await reconcile(2)
    assert host.generation(namespace) == generation, "nothing is written while nothing of ours has changed"
    for edit in edits(host):
        host.nft(edit)
        await reconcile(2)
        assert host.listing() == current, edit
    host.nft("-f", "-", script=older)
    await reconcile(2)
    assert host.listing() == current
    await reconcile(0)
    assert host.listing() == []
    host.nft("-f", "-", script=older)
    await reconcile(0)
    assert host.listing() == [], "a table that is no longer in use stays away"


async def test_a_refusal_is_raised_until_the_kernel_accepts_the_rules(reconcile, host, monkeypatch, tmp_path):
    await reconcile(2)
    wanted = host.listing()
    await reconcile(1)
    before = host.objects("rule")
    with monkeypatch.context() as patch:
        refusing_nft(patch, tmp_path, "rule|element|chain")
        with pytest.raises(RulesRefused, match="were refused"):
            await reconcile(2)
        assert host.objects("rule") == before
        with pytest.raises(RulesRefused):
            await reconcile(2)
    await reconcile(2)
    assert host.listing() == wanted


async def test_a_refusal_names_the_missing_module(namespace, host, monkeypatch, tmp_path):
    refusing_nft(monkeypatch, tmp_path, "ct count")
    with pytest.raises(RulesRefused, match=r"bgplb_clients .* nft_connlimit \(CONFIG_NFT_CONNLIMIT\)$"):
        await clients(namespace)(5)
    assert host.listing() == []


TABLE = "inet bgplb_test"
SCRIPT = f"""{program.removal(TABLE)}table {TABLE} {{
  counter named {{ }}
  set seen {{ typeof ip saddr; flags dynamic; }}
  set fixed {{ typeof ip saddr; elements = {{ 192.0.2.1, 192.0.2.2 }}; }}
  chain c {{ type filter hook output priority 0; counter counter name named add @seen {{ ip saddr }}; }}
}}
"""


async def test_packets_are_no_drift_but_a_deleted_element_is(namespace, host):
    table = OwnedTable(TABLE, namespace)
    assert await table.ensure(SCRIPT)
    inside(namespace, "bash", "-c", "echo >/dev/udp/127.0.0.1/9").check_returncode()
    host.nft("add table inet other")
    assert "127.0.0.1" in host.nft("list ruleset")
    assert not await table.ensure(SCRIPT)
    host.nft(f"delete element {TABLE} fixed {{ 192.0.2.1 }}")
    await table.change(f"add chain {TABLE} more\n")
    assert not table.is_intact(), "a change does not confirm what another program did before it"
    assert await table.ensure(SCRIPT)


@pytest.mark.parametrize(
    ("command", "is_ours"), [(f"flush table {TABLE}", True), ("flush ruleset", True), ("add table inet other", False)]
)
async def test_a_change_right_after_a_load_is_not_taken_for_its_result(namespace, host, monkeypatch, command, is_ours):
    async def load_and_change(*arguments, load=program.load):
        await load(*arguments)
        host.nft(command)

    table = OwnedTable(TABLE, namespace)
    monkeypatch.setattr(program, "load", load_and_change)
    with pytest.raises(KernelError, match="changed by another program") if is_ours else nullcontext():
        await table.ensure(SCRIPT)
    assert table.is_intact() != is_ours


async def test_only_other_programs_transactions_on_owned_tables_are_events(namespace, host):
    table, removals = OwnedTable(TABLE, namespace), []
    with closing(RemovalMonitor("bgplb-", namespace)) as monitor:
        monitor.start(removals.append)
        await table.ensure(SCRIPT)
        await table.change(f"flush set {TABLE} fixed\n")
        host.nft("add table inet bgplb_pods; add table inet other")
        host.nft("-f", "-", script=f"flush ruleset\n{SCRIPT}")
        await eventually(lambda: removals, "the reload is reported", 30)
        await asyncio.sleep(0)
    assert [each.by.split()[0] for each in removals] == ["nft"]


@pytest.mark.parametrize(
    "edit", ["delete element {} {{ 192.0.2.1 }}", "add element {} {{ 10.0.0.0/8, 192.0.2.2, 255.255.255.255 }}"]
)
async def test_a_changed_range_of_a_long_list_is_corrected(namespace, host, edit):
    reconcile, removals = lists(namespace), []
    with closing(RemovalMonitor("bgplb-", namespace)) as monitor:
        monitor.start(removals.append)
        await reconcile(1)
        wanted = host.listing()
        host.nft(edit.format(f"inet {NftTable.LISTS} {host.objects('set')[0]['name']}"))
        await eventually(lambda: removals, "the edit is reported", 30)
        assert host.listing() != wanted
        await reconcile(1)
        assert host.listing() == wanted
        host.nft("-f", "-", script=f"flush ruleset\n{host.nft('list ruleset')}")
        await eventually(lambda: removals[1:], "the reload is reported", 30)
        await reconcile(1)
    assert (host.listing(), len(removals)) == (wanted, 2)


async def test_a_commit_is_told_once_the_kernel_has_the_rules_and_never_for_a_refusal(namespace):
    table, seen = OwnedTable("inet bgplb_test", namespace), []

    def script(chain, rule=""):
        return f"{program.removal(table.name)}table {table.name} {{\nchain {chain} {{\n{rule}\n}}\n}}\n"

    def on_commit():
        seen.append(table.content().chains)

    await table.load(script("old"))
    with pytest.raises(RulesRefused):
        await table.load(script("bad", "jump nowhere"), on_commit=on_commit)
    assert seen == []
    await table.load(script("new"), on_commit=on_commit)
    assert seen[0] == ["new"] and await table.is_applied()
