"""What a drain or a move would take along, and which connections a power cut would reset."""

import os
import pty
import select
import sys
from dataclasses import replace

import pytest

from fsm.records import Condition, EdgeGatewaySpec, NodeReport, PathFault, PoolRecord, PoolSpec, SyncReport
from fsm.records.cluster import LocalService, PoolServices
from fsm.records.forwarding import Forward, PortMapping
from fsm.records.lans import Home, Lan
from fsm.records.machine import Identity
from fsm.records.outbound import Outbound, SourceNat
from orchestrator.cli import terminal as cli_terminal
from orchestrator.cli.terminal import ask
from orchestrator.cli.verify import command as verify
from orchestrator.client.resets import read_site
from orchestrator.status.resets import Site, describe
from orchestrator.store.schema.keys import IDENTITY_KIND
from orchestrator.store.schema.records import decode
from tests.support.cli.fakes import KEYS, POOL
from tests.support.leader.model import group as edge_gateway

DRAIN = ("gateway", "drain", "gw-a", "--reason", "test", "--no-wait")
MOVE = ("pool", "move", "web", "--to", "gw-b", "--reason", "test")
NAMES = {"web", "ssh", "other-host", "exempt", "elsewhere"}
HOST, SESSION = "192.168.1.20", ("192.168.1.240",)


def add_pool(site, name="web", to=HOST, port=443, masquerade=True, machine=None, record=None, **fields):
    address = f"10.79.{port // 256}.{port % 256}"
    spec = PoolSpec(name, "", (f"{address}/32",), "edge-gateway")
    if to is not None:
        forward = Forward(address, "tcp", port, port, to, 8000 + port, masquerade)
        spec = replace(spec, port_mappings=(PortMapping("", "tcp", port, port, address),), forwards=(forward,))
    site.put(KEYS.spec("EIPPool", name), replace(spec, **fields))
    model = decode(site.server.items[key := KEYS.machine("pool", POOL)].value, PoolRecord, key)
    changes = {"name": machine or name, "conditions": (), "home": Home(kept=("gw-a", "gw-b")), **(record or {})}
    site.put(KEYS.machine("pool", machine or name), replace(model, **changes))


def sync(site, state="ok", faults=()):
    for name, peer in (("gw-a", "gw-b"), ("gw-b", "gw-a")):
        report = SyncReport({peer: state if name == "gw-b" else "ok"}) if state else None
        site.put(KEYS.host_report("node", name), NodeReport(instance="i", ready=True, sync=report, faults=faults))


def power_cut(cli_site, name="web"):
    site = read_site(cli_site.environment, None)
    return "\n".join(describe(site.resets(next(each for each in site.pools if each["name"] == name))))


@pytest.mark.parametrize("yes", [(), ("--yes",), ("-y",)])
@pytest.mark.parametrize("command", [DRAIN, MOVE, ("pool", "drain", "web", "--reason", "test")])
def test_a_planned_move_needs_no_warning(bgplb, cli_site, command, yes):
    add_pool(cli_site)
    result = bgplb(*command, *yes)
    assert (result.exit_code, result.stdout, result.stderr, len(cli_site.leader.requests)) == (0, "done\n", "", 1)


@pytest.mark.parametrize(
    ("command", "said"), [(DRAIN, f"draining gw-a would move {POOL}, web"), (MOVE, "web would move from gw-a to gw-b")]
)
def test_dry_run_names_the_pools_and_requests_nothing(bgplb, cli_site, command, said):
    add_pool(cli_site)
    result = bgplb(*command, "--dry-run")
    assert (result.exit_code, result.stdout, cli_site.leader.requests) == (0, f"{said}\n", [])


LOCAL = PoolServices(local=(LocalService("shop/web", "10.79.1.187", ("gw-a", "gw-b")),))
OUTBOUND = Outbound(hosts=(SourceNat(f"{HOST}/32", "10.79.1.187"),))


@pytest.mark.parametrize(
    ("pool", "state", "what", "says"),
    [
        ({"session_addresses": SESSION}, "ok", None, None),
        ({"session_addresses": SESSION, "masquerade": False}, "ok", None, None),
        ({"session_addresses": SESSION, "to": None}, "ok", None, None),
        ({"session_addresses": SESSION, "to": None, "outbound": OUTBOUND}, "ok", None, None),
        ({"locator": "2001:db8::/48", "to": None}, "ok", None, None),
        ({"to": ""}, None, "443/tcp -> gateway:8443", "run the service on another host"),
        ({"to": "", "session_addresses": SESSION}, "ok", "443/tcp -> gateway:8443", "no session address can keep"),
        ({"session_addresses": ("fd00::f0",)}, "ok", "443/tcp", "has no session address"),
        ({"session_addresses": SESSION}, "lagging", "443/tcp", "between gw-a and gw-b is lagging"),
        ({"session_addresses": SESSION}, None, "443/tcp", "between gw-a and gw-b is off"),
        ({"port_mappings": ()}, None, "10.79.1.187:443/tcp", "sessionAddresses in the pool's manifest"),
        ({"per_edge": True}, None, "443/tcp", "PerEdge cannot have a session address"),
        ({"to": None}, None, "all ports", "sessionAddresses in the pool's manifest"),
        ({"forwards": ()}, None, "443/tcp -> 10.79.1.187", "sessionAddresses in the pool's manifest"),
        ({"to": None, "services": LOCAL, "session_addresses": SESSION}, "ok", "the Service shop/web", "Local"),
        ({"to": None, "services": replace(LOCAL, mixed=True)}, None, "its other Services", "no session address"),
        ({"locator": "2001:db8::/48", "to": None}, "silent", "tenants' egress", "is silent"),
        ({"session_addresses": SESSION, "to": None, "outbound": OUTBOUND}, "stopped", "outbound from", "is stopped"),
    ],
)
def test_reason_and_remedy_fit_the_pool(cli_site, pool, state, what, says):
    add_pool(cli_site, **pool)
    sync(cli_site, state)
    said = power_cut(cli_site)
    if what is None:
        assert not said
    else:
        assert f"\n  {what}" in f"\n{said}" and says in said
        assert "expose range" not in said or says == "has no session address"


@pytest.mark.parametrize("reason", ["PeerSilent", "TranslatedByIpvs"])
def test_a_sync_condition_is_quoted(cli_site, reason):
    sync(cli_site)
    condition = Condition("FlowsUnprotected", reason, "the details")
    add_pool(cli_site, session_addresses=SESSION, record={"conditions": (condition,)})
    assert "the details" in power_cut(cli_site)


@pytest.mark.parametrize(("prefixes", "resets"), [((), True), (("10.79.1.187/32",), True), (("10.79.9.9/32",), False)])
def test_a_fault_of_the_session_address_is_quoted_with_its_fix(cli_site, prefixes, resets):
    add_pool(cli_site, session_addresses=SESSION)
    sync(cli_site, faults=(PathFault("session-address-taken", "a printer has it", prefixes, False, "choose another"),))
    assert ("a printer has it\n    remedy: choose another" in power_cut(cli_site)) == resets


def test_the_pools_that_follow_are_named_unless_it_moves_alone(bgplb, cli_site):
    add_pool(cli_site)
    add_pool(cli_site, "ssh", port=22)
    add_pool(cli_site, "other-host", "192.168.1.30", 25)
    add_pool(cli_site, "exempt", port=80, backend_affinity=False)
    add_pool(cli_site, "elsewhere", port=81, record={"owner": "gw-b"})

    def named(*command):
        return set(bgplb(*command, "--dry-run").stdout.replace(",", "").split()) & NAMES

    assert named(*MOVE) == {"web", "ssh"}
    assert named(*MOVE, "--alone") == {"web"}
    assert named(*DRAIN) == {"web", "ssh", "other-host", "exempt"}


def test_no_session_address_is_offered_for_a_standby_on_another_lan(bgplb, cli_site):
    group = decode(cli_site.server.items[key := KEYS.spec("EdgeGateway", "edge-gateway")].value, EdgeGatewaySpec, key)
    cli_site.put(key, replace(group, lans=(Lan("home", ("gw-a",)), Lan("cabin", ("gw-b",)))))
    add_pool(cli_site, gateways=("gw-a", "gw-b"))
    add_pool(cli_site, "stays", port=22, gateways=("gw-a",))
    assert "another LAN" in power_cut(cli_site) and "session address" not in power_cut(cli_site)
    assert "stays" not in bgplb(*DRAIN, "--dry-run").stdout


def test_only_the_shards_on_the_gateway_are_named(bgplb, cli_site):
    add_pool(cli_site, spread=2, record={"owner": "gw-b"})
    add_pool(cli_site, spread=2, machine="web.1")
    assert bgplb(*DRAIN, "--dry-run").stdout == f"draining gw-a would move {POOL}, web.1\n"
    assert "a spread pool cannot have a session address" in power_cut(cli_site, "web.1")


def test_a_simulated_power_cut_first_names_all_that_the_standby_would_lose(cli_site, capsys):
    add_pool(cli_site)
    add_pool(cli_site, "untouched", port=22)
    for port in range(1, 15):
        add_pool(cli_site, f"beside-{port}", port=port, record={"owner": "gw-b"})
    site = read_site(cli_site.environment, None)
    tested = [each for each in site.pools if each["name"] == "web"]
    verify._confirm_power_cut(tested, site, yes=True)
    said = capsys.readouterr().err
    assert "power cut of gw-b resets" in said and "untouched" not in said
    assert all(each in said for each in ("443/tcp -> 192.168.1.20:8443 (web)", "(beside-1)", "and 3 more"))


def test_a_service_at_the_gateways_own_address_is_not_safe_from_its_reboot(bgplb, cli_site, monkeypatch):
    monkeypatch.setattr("orchestrator.cli.gateway.finish_drain", lambda *_: True)
    add_pool(cli_site, to="192.168.1.11", record={"owner": "gw-b"})
    cli_site.put(KEYS.spec(IDENTITY_KIND, "node.gw-a"), Identity("node", "gw-a", "", "192.168.1.11"))
    result = bgplb(*DRAIN[:-1])
    assert "a reboot of gw-a stops 443/tcp -> 192.168.1.11:8443" in result.stderr
    assert "gw-a carries nothing: safe to reboot, except for what runs on it: 443/tcp" in result.stdout


@pytest.mark.parametrize(("to", "shown"), [("192.168.1.11", True), ("nas.lan", True), ("other.lan", False)])
def test_a_gateway_hosts_what_a_name_leads_to_but_nothing_of_another_house(to, shown):
    forward = Forward("10.79.0.1", "tcp", 443, 443, to, 443)
    answers = {"nas.lan": "192.168.1.11", "other.lan": HOST}
    names = [{"name": name, "ip_version": 4, "address": address} for name, address in answers.items()]
    site = Site(
        pools=[{"name": "web", "allowed_gateways": ["gw-a"], "names": names}],
        gateways=[{"name": name, "group": "default"} for name in ("gw-a", "gw-b")],
        specs={"web": PoolSpec("web", "", ("10.79.0.1/32",), "default", forwards=(forward,))},
        lan_addresses={"gw-a": "192.168.1.11", "gw-b": "192.168.1.11"},
        groups={"default": edge_gateway(lans=(Lan("home", ("gw-a",)), Lan("cabin", ("gw-b",))))},
    )
    assert (site.hosted_by("gw-a"), site.hosted_by("gw-b")) == ([f"{forward.label} -> {to}:443"] * shown, [])


@pytest.mark.parametrize(
    ("command", "code"),
    [
        ("gateway drain gw-x", 4),
        ("pool move nothing --to gw-b", 4),
        ("pool move web --to gw-x", 4),
        ("pool move web --to gw-a", 6),
        ("pool drain held", 6),
    ],
)
def test_an_impossible_move_fails_a_dry_run(bgplb, cli_site, command, code):
    add_pool(cli_site)
    add_pool(cli_site, "held", port=22, record={"state": "Held"})
    assert bgplb(*command.split(), "--reason", "test", "--dry-run").exit_code == code


def test_a_question_times_out_and_leaves_a_scripts_input_alone(monkeypatch):
    keyboard, terminal = pty.openpty()
    with open(terminal) as stdin, open(keyboard, "w", buffering=1) as keys:
        monkeypatch.setattr(sys, "stdin", stdin)
        assert ask("Which?", 0) is None
        monkeypatch.setattr(cli_terminal, "print", lambda *_, **__: keys.write("2\n"), raising=False)
        assert ask("Which?", 30) == "2"
        keys.write("reboot\n")
        select.select([stdin], [], [], 30)
        assert (ask("Which?", 30), stdin.readline()) == (None, "reboot\n")


@pytest.mark.slow
@pytest.mark.parametrize(("script", "typed"), [("exec {}", 1), ("{}; exit $?", 0), ("exec {} </dev/null", 0)])
def test_a_script_on_a_terminal_is_not_asked(script, typed):
    command = f"{sys.executable} -c 'from orchestrator.cli.terminal import is_typed; exit(10 + is_typed())'"
    pid, terminal = pty.fork()
    if not pid:
        os.execv("/bin/sh", ["sh", "-c", script.format(command)])
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 10 + typed
    os.close(terminal)
