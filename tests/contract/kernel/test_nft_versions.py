"""The nft of Debian 12 and that of Debian 13 on one rule set, as on a node whose containers bring their own."""

import ast
import re
import signal
import sys
from pathlib import Path

import pytest

from dataplane import fragmenter
from dataplane.firewall import host_firewall
from dataplane.firewall.host_rules import missing_rules
from dataplane.host import programs
from dataplane.nft import counters, device_pins, inventory, path_table, program, silence
from dataplane.nft.foreign import MarkUsage
from dataplane.nft.forwarding import forward_rules
from dataplane.nft.kept_flows import KeptMarks, KeptPool, Stay, kept_flow_rules
from dataplane.nft.netlink import Message
from dataplane.nft.owned import OwnedTable
from dataplane.nft.path_table import for_edge
from dataplane.nft.rules import joined
from dataplane.nft.sessions import SessionRules
from dataplane.nft.spread import spread_rules
from dataplane.nft.table import Nft
from dataplane.probe.responder import ProbeNamespace
from fsm.records.finishing import PoolPorts
from fsm.records.forwarding import Forward
from orchestrator.doctor.network import check_unreadable_rules
from orchestrator.migrations import drill_table
from tests.support.kernel import nft_samples
from tests.support.kernel.namespaces import inside
from tests.support.pinned import pinned
from tests.support.repository.sources import REPOSITORY

OLD, NEW = "nft12", "nft13"
NEWER_SET = "add table inet {0}; add set inet {0} banned {{ type ipv4_addr; }}"
SHIFTED = forward_rules([Forward("192.0.2.1", "tcp", 5000, 5009, "192.168.1.20", 6000)])
DECLARATION = re.compile(r"\b(set|map|meter) (\S+ ){1,3}\{|\bv?map \{|\btype \w+ hook \S+( priority|;)")
PRINTED_SCRIPT = "orchestrator/expose/host_program.py"
"""Its declarations are in shell code, which a sample runs."""


@pytest.fixture
def use(monkeypatch):
    """A function that selects the product's nft."""
    monkeypatch.setattr(program, "_outdated", set())
    return lambda version: monkeypatch.setattr(programs, "FOLDERS", (pinned(version), *programs.FOLDERS))


def nft(version, namespace, *arguments):
    done = inside(namespace, f"{pinned(version)}/nft", *arguments)
    assert done.returncode == 0, f"{version} {arguments}: exit {done.returncode}: {done.stderr}"
    return done.stdout


def old_nft_crashes(namespace):
    return inside(namespace, f"{pinned(OLD)}/nft", "list ruleset").returncode == -signal.SIGSEGV


def product_nodes():
    for path in (path for package in ("dataplane", "orchestrator") for path in (REPOSITORY / package).rglob("*.py")):
        if "nft" in (source := path.read_text()) or "nft" in path.parts[-2:]:
            yield from ((str(path.relative_to(REPOSITORY)), node) for node in ast.walk(ast.parse(source)))


def text_of(node):
    if isinstance(node, ast.JoinedStr):
        return "".join(text_of(part) or "X" for part in node.values)
    return node.value if isinstance(node, ast.Constant) and isinstance(node.value, str) else ""


def declares(node):
    """Whether this code builds a base chain, a set or a map."""
    if isinstance(node, ast.Call):
        return ast.unparse(node.func) in ("base_chain", "Map.of", "one_of", "addresses", "interfaces")
    return bool(DECLARATION.search(text_of(node)))


@pytest.mark.parametrize(("writer", "reader"), [(NEW, OLD), (OLD, NEW)])
async def test_every_table_can_be_listed_by_the_other_version(namespace, use, writer, reader):
    use(writer)
    async for table in nft_samples.write_each(namespace):
        assert not inventory.incompatible_tables(namespace), nft(writer, namespace, f"list table inet {table}")
        assert f"table inet {table} {{" in nft(reader, namespace, "list ruleset")


@pytest.mark.parametrize("version", [OLD, NEW])
async def test_a_changed_table_is_not_replaced_and_equals_a_new_one(make_namespace, use, version):
    def ruleset(ports):
        forwards = [Forward(f"10.79.0.{port}", "tcp", port, port, "192.168.1.20", 8000 + port) for port in ports]
        return joined(forward_rules(forwards), SHIFTED)

    def table_handle():
        return OwnedTable("inet bgplb", namespace).content().rows[Message.GET_TABLE]

    use(version)
    namespace, fresh = make_namespace(), make_namespace()
    table = Nft(namespace)
    await table.ensure(ruleset([2, 5]))
    first = table_handle()
    for ports in [2, 3, 4, 5], [1, 2, 3, 4, 5], [1, 2, 3, 4, 5, 6], [1, 6], [6, 7, 1], [7], [3]:
        assert await table.ensure(ruleset(ports))
        await Nft(fresh).apply(ruleset(ports))
        assert nft(version, namespace, "list ruleset") == nft(version, fresh, "list ruleset"), ports
        assert table_handle() == first, ports
    await table.ensure(forward_rules([Forward("10.79.0.3", "tcp", 3, 3, "192.168.1.20", 8003)]))
    assert "map" not in nft(version, namespace, "list table inet bgplb")


def pin_sample():
    macs, ports = frozenset({"00:00:5e:00:53:01", "00:00:5e:00:53:02"}), frozenset({("udp", 53, 54)})
    return device_pins.pin_table([device_pins.Pin("lo", each, macs, ports) for each in ("192.0.2.1", "2001:db8::1")])


@pytest.mark.parametrize(("writer", "reader"), [(NEW, OLD), (OLD, NEW)])
async def test_the_netdev_tables_can_be_listed_by_the_other_version(namespace, use, writer, reader):
    use(writer)
    responder = ProbeNamespace(host_device="lo", inside_device="lo")
    limit = fragmenter.TunnelLimit("lo", "10.77.0.0", 0x10, 1280)
    for script in (fragmenter.host_table(limit, responder, 1, 1), fragmenter.responder_table(responder)):
        await program.load(fragmenter.TABLE, script, namespace)
        assert fragmenter.TABLE in nft(reader, namespace, "list ruleset")
        assert "bgplb_fragments" in nft(reader, namespace, "-j", "list ruleset")
    await program.load(device_pins.TABLE, pin_sample(), namespace)
    assert not inventory.incompatible_tables(namespace)
    assert "bgplb_devices" in nft(reader, namespace, "-j", "list ruleset")


async def test_the_samples_reach_every_line_that_declares_a_chain_set_or_map(namespace, use):
    use(NEW)
    reached, previous = set(), sys.gettrace()

    def trace(frame, _event, _argument):
        reached.add((frame.f_code.co_filename, frame.f_lineno))
        return trace if "/lib/python" not in frame.f_code.co_filename else None

    sys.settrace(trace)
    try:
        async for _ in nft_samples.write_each(namespace):
            pass
        pin_sample()
    finally:
        sys.settrace(previous)
    declaring = {(path, node.lineno) for path, node in product_nodes() if declares(node) and path != PRINTED_SCRIPT}
    assert len(declaring) > 50
    missed = sorted((path, line) for path, line in declaring if (str(REPOSITORY / path), line) not in reached)
    assert not missed, f"add samples to {Path(nft_samples.__file__).name}"


def test_one_module_runs_nft():
    calls = ((path, node) for path, node in product_nodes() if isinstance(node, ast.Call))
    callers = {path for path, call in calls if re.match(r"(\w+\.)?(run\(|partial\(run, )'nft'", ast.unparse(call))}
    assert callers == {"dataplane/nft/program.py"}


async def test_the_old_nft_writes_the_same_tables_beside_a_set_that_crashes_it(make_namespace, use):
    use(OLD)
    plain, mixed = make_namespace(), make_namespace()
    nft(NEW, mixed, NEWER_SET.format("other"))
    assert old_nft_crashes(mixed)
    expected = nft_samples.write_each(plain)
    async for table in nft_samples.write_each(mixed):
        await anext(expected)
        listing = "--stateless", f"list table inet {table}"
        assert nft(OLD, mixed, *listing) == nft(OLD, plain, *listing)
    assert await path_table.Handshakes(mixed).devices() == []
    for table in inventory.tables(plain) * 2:
        await program.load(table, program.removal(table), mixed)
    assert inventory.tables(mixed) == ["inet other"]


async def test_the_old_nft_still_checks_and_opens_the_firewall_and_doctor_names_what_it_skips(namespace, use, tmp_path):
    use(OLD)
    nft(OLD, namespace, "add table inet f; add chain inet f c { type filter hook forward priority 0; policy drop; }")
    nft(
        OLD,
        namespace,
        "add chain inet f p { type filter hook prerouting priority 0; }; add rule inet f p meta mark set ct mark",
    )
    nft(NEW, namespace, NEWER_SET.format("other"))
    before = nft(NEW, namespace, "list ruleset")
    [finding] = await check_unreadable_rules(None, namespace)
    assert "newer nft wrote in table inet other" in str(finding)
    assert await Nft(namespace).conflicts(MarkUsage(frozenset({0x10}), 0x70, frozenset({"bgplb-e0"})))
    rules = missing_rules(await host_firewall.list_ruleset(namespace), ())
    assert rules
    await host_firewall.add(tmp_path, rules, namespace)
    assert not missing_rules(await host_firewall.list_ruleset(namespace), ())
    assert await host_firewall.remove_added(tmp_path, namespace) == []
    with pytest.raises(program.UnreadableTable, match="table inet other: install nftables"):
        await program.load("inet other", "add chain inet other c\n", namespace)
    assert nft(NEW, namespace, "list ruleset") == before
    use(NEW)
    assert await check_unreadable_rules(None, namespace) == []


@pytest.mark.parametrize("version", [OLD, NEW])
async def test_tables_that_a_release_wrote_with_the_new_nft_are_replaced(namespace, use, version):
    use(version)
    nft(NEW, namespace, "table inet bgplb { chain c { tcp dport set tcp dport map { 1 : 2, 3 : 4 }; }; }")
    for module in (path_table, counters, silence):
        nft(NEW, namespace, NEWER_SET.format(module.TABLE))
    assert len(inventory.incompatible_tables(namespace)) == 4
    assert await Nft(namespace).ensure(SHIFTED)
    await OwnedTable(f"inet {path_table.TABLE}", namespace).load(for_edge("bgplb-", tracked=False, group=0).script())
    await counters.PrefixCounters((), namespace).remove()
    await drill_table.remove_incompatible(namespace)
    assert "5009 : 6009" in nft(OLD, namespace, "list ruleset")


@pytest.mark.parametrize("version", [OLD, NEW])
async def test_a_changed_element_of_a_map_is_repaired(namespace, use, version):
    use(version)
    table = Nft(namespace)
    await table.ensure(SHIFTED)
    nft(version, namespace, f"delete element inet bgplb {SHIFTED.split()[1]} {{ 5001 }}")
    assert await table.ensure(SHIFTED)
    assert "5001 : 6001" in nft(version, namespace, "list ruleset")


@pytest.mark.parametrize("version", [OLD, NEW])
async def test_a_name_with_characters_of_the_syntax_stays_one_name(namespace, use, version):
    use(version)
    await Nft(namespace).apply(SessionRules("a;}#$b{,'", ()).ruleset())
    assert """iifname "a;}#$b{,'" accept""" in nft(version, namespace, "list ruleset")


@pytest.mark.parametrize("version", [OLD, NEW])
async def test_a_saved_listing_of_shards_and_former_owners_can_be_loaded_again(namespace, use, version, tmp_path):
    use(version)
    spread, mask = {"192.0.2.0/28": 16, "2001:db8::/64": 2}, 0xFF000000
    stay = Stay("bgplb-g0", tuple(PoolPorts(each, "tcp", 80, 81) for each in spread), keeps_udp=False)
    marks = KeptMarks({"bgplb-g0": 1 << 24}, mask, {"bgplb-g0": mask}, mask)
    kept = kept_flow_rules([KeptPool(tuple(spread), "bgplb-g0", (stay,), 0)], marks, picks_up=True)
    await Nft(namespace).apply(joined(kept, spread_rules(spread, mask, ["bgplb-g0"])))
    (saved := tmp_path / "nftables.conf").write_text(nft(version, namespace, "list ruleset"))
    nft(version, namespace, "flush ruleset")
    nft(version, namespace, "-f", str(saved))
    assert nft(version, namespace, "list ruleset") == saved.read_text()
