"""The requests, output and exit codes of commands, on a fake store with a leader."""

import json
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import yaml

from fsm.records import (
    Condition,
    EgressPolicySpec,
    HistoryEntry,
    NetworkGatewaySpec,
    PoolRecord,
    PoolSpec,
    Reservation,
    TenantSlot,
)
from orchestrator.kube.services.in_use import AddressesInUse
from orchestrator.kube.services.occupancy import occupancy
from orchestrator.process.admin import requested_history
from orchestrator.process.admin_client import CommandRefused
from orchestrator.status import fsm_dump, view
from orchestrator.store.port import Unavailable
from tests.support.cli.admin_sockets import serving
from tests.support.cli.fakes import KEYS, NOON_MS, POOL, FakeSite
from tests.support.cli.fixtures import Run
from tests.support.cli.verdicts import confirmed_policy
from tests.support.config.texts import EDGE_GATEWAY, NODE_AGENT, ORCHESTRATOR
from tests.support.config.texts import POOL as POOL_TEXT

ACTIONS = [
    (["pool", "drain", POOL], "drain", POOL, None),
    (["pool", "drain", POOL, "--to", "gw-b"], "drain", POOL, "gw-b"),
    (["pool", "move", POOL, "--to", "gw-b"], "move", POOL, "gw-b"),
    (["pool", "hold", POOL], "hold", POOL, None),
    (["pool", "release", POOL], "release", POOL, None),
    (["gateway", "drain", "gw-a", "--no-wait"], "gateway-drain", "gw-a", None),
    (["gateway", "undrain", "gw-a"], "gateway-undrain", "gw-a", None),
]


@pytest.mark.parametrize(("words", "verb", "subject", "target"), ACTIONS)
def test_operator_command_sends_a_request_and_prints_the_leaders_reply(
    bgplb: Run, cli_site: FakeSite, words: list[str], verb: str, subject: str, target: str | None
) -> None:
    cli_site.leader.answer = "pool moves"
    result = bgplb(*words, "--reason", "new disks")
    assert (result.exit_code, result.stdout, result.stderr) == (0, "pool moves\n", "")
    [request] = cli_site.leader.requests
    assert (request.verb, request.subject, request.target) == (verb, subject, target)
    assert (request.reason, request.by, request.at_ms) == ("new disks", "operator", NOON_MS)


@pytest.mark.parametrize(("words", "verb", "subject", "target"), ACTIONS)
def test_no_operator_action_requires_a_reason(
    bgplb: Run, cli_site: FakeSite, words: list[str], verb: str, subject: str, target: str | None
) -> None:
    assert bgplb(*words).exit_code == 0
    assert [(each.verb, each.reason) for each in cli_site.leader.requests] == [(verb, "")]


def test_refused_request_exits_6_with_the_leaders_reason(bgplb: Run, cli_site: FakeSite) -> None:
    cli_site.leader.answer, cli_site.leader.accepted = "gw-b is not ready: session not up", False
    result = bgplb("pool", "drain", POOL, "--reason", "x")
    assert (result.exit_code, result.stdout) == (6, "")
    assert result.stderr == "bgplb: gw-b is not ready: session not up\n"


def test_request_without_a_leader_exits_7_and_is_withdrawn(bgplb: Run, cli_site: FakeSite) -> None:
    cli_site.leader.answer = None
    began = cli_site.clock.now()
    result = bgplb("pool", "drain", POOL, "--reason", "x")
    assert result.exit_code == 7
    assert "no leader answered within 10 s, and the request was cancelled" in result.stderr
    assert 10 <= cli_site.clock.now() - began < 11
    assert not [key for key in cli_site.server.items if key.startswith(KEYS.requests_prefix)]


UNKNOWN = [
    (["pool", "drain", "nope"], "bgplb: there is no pool 'nope'; known pools: external-ip-pool-1\n"),
    (["pool", "move", POOL, "--to", "gw-z"], "bgplb: there is no gateway 'gw-z'; known gateways: gw-a, gw-b\n"),
    (["gateway", "drain", "edge-1"], "bgplb: there is no gateway 'edge-1'; known gateways: gw-a, gw-b\n"),
]


@pytest.mark.parametrize(("words", "said"), UNKNOWN)
def test_action_on_an_unknown_name_exits_4(bgplb: Run, cli_site: FakeSite, words: list[str], said: str) -> None:
    result = bgplb(*words, "--reason", "x")
    assert (result.exit_code, result.stderr) == (4, said)
    assert cli_site.leader.requests == []


@pytest.mark.parametrize("words", [["status"], ["fsm", "dump"], ["pool", "hold", POOL, "--reason", "x"]])
def test_unreachable_etcd_exits_5_and_lists_the_endpoints(bgplb: Run, cli_site: FakeSite, words: list[str]) -> None:
    cli_site.store.reachable = False
    result = bgplb(*words)
    assert result.exit_code == 5
    assert result.stderr == f"bgplb: {Unavailable('fake store: switched off')} (etcd: http://127.0.0.1:1)\n"


def test_missing_config_exits_3_and_suggests_the_example(bgplb: Run, cli_site: FakeSite) -> None:
    (cli_site.folder / "cli.yaml").unlink()
    result = bgplb("status")
    assert result.exit_code == 3
    assert "bgplb config example cli" in result.stderr
    assert "--config" in result.stderr


@pytest.mark.parametrize(
    ("name", "text"),
    [("orchestrator.yaml", ORCHESTRATOR), ("node-agent.yaml", NODE_AGENT), ("edge-agent.yaml", ORCHESTRATOR)],
)
def test_cli_finds_etcd_in_any_daemons_config_file(bgplb: Run, cli_site: FakeSite, name: str, text: str) -> None:
    (cli_site.folder / "cli.yaml").unlink()
    (cli_site.folder / name).write_text(text)
    assert bgplb("status").exit_code == 0
    (cli_site.folder / name).rename(cli_site.folder / "elsewhere.yaml")
    assert bgplb("status").exit_code == 3
    assert bgplb("status", "--config", str(cli_site.folder / "elsewhere.yaml")).exit_code == 0


def test_cli_reads_its_config_path_from_the_bgplb_config_variable(
    bgplb: Run, cli_site: FakeSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    (cli_site.folder / "cli.yaml").rename(cli_site.folder / "mine.yaml")
    monkeypatch.setenv("BGPLB_CONFIG", str(cli_site.folder / "mine.yaml"))
    assert bgplb("status").exit_code == 0


def test_status_prints_as_text_json_and_yaml(bgplb: Run) -> None:
    shown = bgplb("status").stdout
    assert "leader orch-1" in shown
    assert "0 s ago, outage ~151 ms" in shown
    for word in (POOL, "ActiveHealthy", "gw-a", "gw-b"):
        assert word in shown
    assert "192.0.2.0/26" not in shown
    wide = bgplb("status", "-o", "wide").stdout
    assert "192.0.2.0/26" in wide
    assert "session down, probe failing, seen by edge-1 (executed by the edge)" in wide
    data = json.loads(bgplb("status", "-o", "json").stdout)
    assert data["schema"] == 1
    again = yaml.safe_load(bgplb("status", "-o", "yaml").stdout)
    assert set(again) == set(data)
    assert [gateway["ready"] for gateway in data["gateways"]] == [True, True]


def test_status_shows_stale_and_expired_agents(bgplb: Run, cli_site: FakeSite) -> None:
    cli_site.store.heartbeat_keys = [key for key in cli_site.store.heartbeat_keys if not key.endswith("gw-b")]
    del cli_site.server.items[KEYS.heartbeat("edge", "edge-1")]
    cli_site.store.heartbeat_keys = [key for key in cli_site.store.heartbeat_keys if not key.endswith("edge-1")]
    data = json.loads(bgplb("status", "-o", "json").stdout)
    assert {gateway["name"]: gateway["agent"] for gateway in data["gateways"]} == {"gw-a": "fresh", "gw-b": "stale"}
    assert data["edges"][0]["agent"] == "expired"
    assert data["gateways"][0]["ready"] is False


def test_dump_reports_a_newer_schema_record_and_shows_the_rest(bgplb: Run, cli_site: FakeSite) -> None:
    cli_site.put(KEYS.machine("pool", "later"), b'{"schema":9}')
    data = json.loads(bgplb("fsm", "dump", "-o", "json").stdout)
    assert [machine["name"] for machine in data["machines"]] == [POOL]
    assert data["problems"] == [
        "/bgplb/v1/machines/pool/later: schema 9 is unknown here, this version reads schema 1; update bgplb"
    ]


def test_dump_lists_network_gateways_and_egress_policies(bgplb: Run, cli_site: FakeSite) -> None:
    assert "NETWORKGATEWAY" not in bgplb("fsm", "dump").stdout
    way = NetworkGatewaySpec("internet", POOL, "2001:db8:50a1::/48", ("100.64.0.0/18",))
    cli_site.put(KEYS.spec("NetworkGateway", way.name), way)
    policy = EgressPolicySpec("team.web", "vpc-1", "lan", way.name, {"node-1": TenantSlot(0, "2001:db8::1")})
    cli_site.put(KEYS.spec("NetworkEgressPolicy", policy.name), policy)
    for words in (["fsm", "dump"], ["egress", "status"]):
        rows = [line.split() for line in bgplb(*words).stdout.splitlines()]
        assert ["internet", "192.0.2.0", "ActiveHealthy", "gw-a", "gw-b", "1"] in rows
        assert ["team/web", "vpc-1", "lan", "internet", "node-1", "NodeSilent"] in rows
    found = json.loads(bgplb("fsm", "dump", POOL, "-o", "json").stdout)
    assert [policy["inner"] for policy in found["policies"]] == [{"node-1": ["100.64.0.1"]}]


def test_egress_policy_is_shown_stranded_when_its_held_pool_is_down(bgplb: Run, cli_site: FakeSite) -> None:
    confirmed_policy(cli_site)
    unfit = Condition("OwnerUnfit", "Held", "gw-a is dead")
    held = PoolRecord(POOL, "Held", "gw-a", held_from="ActiveHealthy", conditions=(unfit,))
    cli_site.put(KEYS.machine("pool", POOL), held)
    last = bgplb("history", "--policy", "team/web").stdout.splitlines()[-1]
    assert " ".join(last.split()) == "- Stranded NoOwner internet gw-a is dead"
    assert "0 of 1 policies active" in bgplb("status").stdout


def test_egress_policy_is_dumped_in_every_format_with_history(bgplb: Run, cli_site: FakeSite) -> None:
    confirmed_policy(cli_site)
    expected = {
        "table": "RouteConfirmed",
        "wide": "100.64.0.1",
        "json": '"state": "ActiveHealthy"',
        "yaml": "state: ActiveHealthy",
        "mermaid": "class ActiveHealthy here",
        "dot": "digraph egress_policy {",
    }
    for output, text in expected.items():
        assert text in bgplb("fsm", "dump", "team/web", "--history", "20", "-o", output).stdout
    history = bgplb("history", "--policy", "team/web").stdout
    assert history.index("RouteConfirmed") < history.index("PeerUpdated")
    assert "there is no policy 'team/none'" in bgplb("fsm", "dump", "team/none").stderr
    assert "| `Orphaned` |" in bgplb("fsm", "table", "--kind", "egress-policy").stdout


def test_fsm_dump_shows_who_gets_the_route_and_who_announces(bgplb: Run, cli_site: FakeSite) -> None:
    moving = PoolRecord(POOL, "Draining", owner="gw-a", target="gw-b", epoch=9, switched=True)
    cli_site.put(KEYS.machine("pool", POOL), moving)
    (machine,) = json.loads(bgplb("fsm", "dump", "-o", "json").stdout)["machines"]
    assert (machine["route_to"], machine["announced_by"]) == ("gw-b", ["gw-a", "gw-b"])
    heading, row = bgplb("fsm", "dump").stdout.splitlines()[2:4]
    assert row[heading.index("ROUTE TO") :].startswith("gw-b ")
    assert row[heading.index("ANNOUNCED BY") :] == "gw-a, gw-b"


def test_fsm_dump_supports_every_output_format(bgplb: Run) -> None:
    shown = bgplb("fsm", "dump", "--history", "2").stdout
    for word in (POOL, "ActiveHealthy", "gw-b@8", "PeerUpdated", "detect 120.0 ms", " ago"):
        assert word in shown
    assert "edge-1 installed gw-a@7" in bgplb("fsm", "dump", "-o", "wide").stdout
    assert yaml.safe_load(bgplb("fsm", "dump", "-o", "yaml").stdout)["machines"][0]["owner"] == "gw-a"
    assert "class ActiveHealthy here" in bgplb("fsm", "dump", "-o", "mermaid").stdout
    assert bgplb("fsm", "dump", "-o", "dot").stdout.startswith("digraph pool {")
    assert bgplb("fsm", "dump", "-o", "xml").exit_code == 2


def test_dump_shows_the_latest_moves_cause_and_outage(bgplb: Run) -> None:
    shown = bgplb("fsm", "dump", "--history", "1").stdout.splitlines()
    begin = shown.index("pool/external-ip-pool-1, times in UTC")
    cause = "session down, probe failing, seen by edge-1 (executed by the edge)"
    assert shown[begin + 1] == f"2030-03-17 17:46:40  gw-b -> gw-a, outage about 151 ms: {cause}"
    assert shown[begin + 2] == "  17:46:40.000  FailureDetected     PlanExecuted      detect 120.0 ms"
    assert (
        shown[-1] == "  17:46:40.000  ActiveHealthy       OutageMeasured    traffic resumed; outage estimate 151.4 ms"
    )
    assert "PlanOutdated" in bgplb("fsm", "dump", "--history", "1", "-o", "wide").stdout


def test_history_lists_every_operator_request_with_its_reason(bgplb: Run, cli_site: FakeSite) -> None:
    assert bgplb("gateway", "undrain", "gw-b", "--reason", "disks are in").exit_code == 0
    cli_site.leader.answer, cli_site.leader.accepted = "gw-b is not ready", False
    assert bgplb("pool", "drain", POOL, "--to", "gw-b", "--reason", "new kernel").exit_code == 6
    assert bgplb("fsm", "dump", "--history", "5").stdout.splitlines()[-3:] == [
        "requests, times in UTC",
        "2030-03-17 17:46:40  gateway-undrain gw-b by operator: disks are in",
        f"2030-03-17 17:46:40  drain {POOL} to gw-b by operator: new kernel -> refused: gw-b is not ready",
    ]


def test_fsm_dump_selects_one_pool_and_rejects_an_unknown_one(bgplb: Run) -> None:
    assert json.loads(bgplb("fsm", "dump", POOL, "-o", "json").stdout)["machines"][0]["name"] == POOL
    result = bgplb("fsm", "dump", "nope")
    assert (result.exit_code, result.stderr) == (4, "bgplb: there is no pool 'nope'; known pools: external-ip-pool-1\n")


def test_history_entries_carry_their_etcd_revision(bgplb: Run, cli_site: FakeSite) -> None:
    machine = json.loads(bgplb("fsm", "dump", "--history", "200", "-o", "json").stdout)["machines"][0]
    assert [entry["seq"] for entry in machine["history"]] == [1, 2, 3, 4, 5, 6, 7]
    for entry in machine["history"]:
        kv = cli_site.server.items[KEYS.history("pool", POOL, entry["seq"])]
        assert entry["revision"] == kv.mod_revision
    assert HistoryEntry.__name__ not in json.dumps(machine)


def test_fsm_table_prints_the_transition_table(bgplb: Run) -> None:
    assert "| `OwnerUnfit` |" in bgplb("fsm", "table").stdout


def test_status_on_a_missing_socket_exits_5(bgplb: Run, tmp_path: Path) -> None:
    result = bgplb("status", "--socket", str(tmp_path / "none.sock"))
    assert result.exit_code == 5
    assert result.stderr.startswith(f"bgplb: {tmp_path}/none.sock: No such file or directory; is the daemon running")


def test_version_command_prints_text_and_json(bgplb: Run) -> None:
    assert bgplb("version").stdout.startswith("bgplb 0.")
    assert json.loads(bgplb("version", "-o", "json").stdout)["schema"] == 1


def test_config_check_accepts_the_example_and_lists_errors_of_a_bad_file(bgplb: Run, tmp_path: Path) -> None:
    good, bad = tmp_path / "good.yaml", tmp_path / "bad.yaml"
    good.write_text(bgplb("config", "example", "node-agent").stdout)
    assert bgplb("config", "check", "node-agent", str(good)).stdout == f"{good}: good\n"
    bad.write_text(NODE_AGENT + "foo: 1\nrun_dir: x\n")
    result = bgplb("config", "check", "node-agent", str(bad))
    assert result.exit_code == 3
    assert result.stderr.splitlines()[0] == f"bgplb: {bad}: run_dir: value 'x': must be an absolute path"
    assert len(result.stderr.splitlines()) == 2
    assert bgplb("config", "check", "node", str(good)).exit_code == 2


@pytest.mark.parametrize(
    "words", [["edge-agent"], ["node-agent"], ["edge-agent", "cleanup"], ["node-agent", "cleanup"]]
)
def test_agent_started_without_root_exits_8(bgplb: Run, cli_site: FakeSite, words: list[str]) -> None:
    object.__setattr__(cli_site.environment, "is_root", lambda: False)
    result = bgplb(*words)
    assert result.exit_code == 8
    assert result.stderr.startswith(f"bgplb: {words[0]} needs root: ")
    assert bgplb(*words, "--help").exit_code == 0


@pytest.mark.parametrize(
    ("role", "rule"),
    [("orchestrator", "a DNS label"), ("edge-agent", "a DNS label"), ("node-agent", "a node's name: DNS labels")],
)
def test_daemon_with_missing_or_invalid_config_exits_3(bgplb: Run, cli_site: FakeSite, role: str, rule: str) -> None:
    result = bgplb(role)
    assert result.exit_code == 3
    assert f"'bgplb config example {role}' prints a template" in result.stderr
    (cli_site.folder / f"{role}.yaml").write_text("name: A\n")
    result = bgplb(role)
    assert result.exit_code == 3
    assert result.stderr.startswith(f"bgplb: {cli_site.folder}/{role}.yaml: name: value 'A': must be {rule}")


@pytest.fixture
def intent(tmp_path: Path) -> Path:
    """A manifest folder that matches the specs in the fake store."""
    folder = tmp_path / "intent"
    folder.mkdir()
    (folder / "gateway.yaml").write_text(EDGE_GATEWAY)
    pool = POOL_TEXT.replace("  autoAssign: false\n", "").split("  serviceAllocation")[0]
    (folder / "pool.yaml").write_text(pool + "  serviceAllocation: {priority: 10}\n")
    return folder


def test_manifests_check_accepts_a_valid_folder_and_rejects_a_bad_one(bgplb: Run, intent: Path) -> None:
    assert bgplb("manifests", "check", str(intent)).stdout == f"{intent}: good: 1 EIPPool, 1 EdgeGateway\n"
    (intent / "pool.yaml").write_text(POOL_TEXT.replace("2.0/26", "2.1/26"))
    result = bgplb("manifests", "check", str(intent))
    assert result.exit_code == 3
    assert "host bits are set" in result.stderr
    assert bgplb("manifests", "check", str(intent / "absent")).exit_code == 3


def test_manifests_check_prints_a_diff_against_the_applied_objects(
    bgplb: Run, cli_site: FakeSite, intent: Path
) -> None:
    (intent / "gateway.yaml").write_text((intent / "gateway.yaml").read_text() + "  standbys: 2\n")
    (intent / "pool.yaml").unlink()
    said = bgplb("manifests", "check", str(intent)).stdout.splitlines()
    assert said[1:] == ["~ EdgeGateway/edge-gateway", "    standbys: 1 -> 2", f"- EIPPool/{POOL}"]
    cli_site.store.reachable = False
    result = bgplb("manifests", "check", str(intent))
    assert result.exit_code == 0
    assert "not compared with what is in force" in result.stderr


def test_manifests_apply_without_changes_prints_accepted(bgplb: Run, intent: Path) -> None:
    result = bgplb("manifests", "apply", str(intent))
    assert (result.exit_code, result.stdout) == (0, "accepted\n")


def test_manifests_apply_times_out_and_lists_unaccepted_objects(bgplb: Run, intent: Path) -> None:
    (intent / "more.yaml").write_text(POOL_TEXT.replace("pool-1", "pool-2").replace(".0/26", ".64/26"))
    gateway = (intent / "gateway.yaml").read_text()
    (intent / "gateway.yaml").write_text(gateway + "  standbys: 2\n")
    result = bgplb("manifests", "apply", str(intent))
    assert result.exit_code == 7
    assert result.stdout == "+ EIPPool/external-ip-pool-2\n~ EdgeGateway/edge-gateway\n    standbys: 1 -> 2\n"
    assert (
        "not accepted within 10 s: EIPPool/external-ip-pool-2, EdgeGateway/edge-gateway; is a leader" in result.stderr
    )


def test_manifests_apply_of_a_checkout_names_the_folder_in_use(bgplb: Run, cli_site: FakeSite, intent: Path) -> None:
    (intent / "gateway.yaml").write_text((intent / "gateway.yaml").read_text() + "  standbys: 2\n")
    for folder, said in ("/srv/manifests", "the orchestrator reads /srv/manifests"), (intent, "is a leader running"):
        settings = f"name: orch-1\netcd: {{endpoints: ['http://127.0.0.1:1']}}\nmanifests: {folder}\n"
        (cli_site.folder / "orchestrator.yaml").write_text(settings)
        assert said in bgplb("manifests", "apply", str(intent)).stderr


def test_manifests_apply_refuses_deletions_without_prune(bgplb: Run, cli_site: FakeSite, intent: Path) -> None:
    (intent / "pool.yaml").unlink()
    result = bgplb("manifests", "apply", str(intent))
    assert result.exit_code == 6
    assert result.stdout == f"- EIPPool/{POOL}\n"
    assert f"in force and not in {intent}: EIPPool/{POOL}; delete them with --prune" in result.stderr
    assert cli_site.leader.requests == []


def test_manifests_apply_with_prune_sends_a_prune_request_to_the_leader(
    bgplb: Run, cli_site: FakeSite, intent: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (intent / "pool.yaml").unlink()
    txn = cli_site.store.txn

    async def deleting(guards, ops):  # type: ignore[no-untyped-def]
        result = await txn(guards, ops)
        gone = PoolSpec(POOL, "192.0.2.0/24", ("192.0.2.0/26",), "edge-gateway", priority=10, deleted=True)
        cli_site.put(KEYS.spec("EIPPool", POOL), gone)
        return result

    monkeypatch.setattr(cli_site.store, "txn", deleting)
    cli_site.leader.answer = f"deletes EIPPool/{POOL}"
    result = bgplb("manifests", "apply", str(intent), "--prune", "--reason", "returned")
    assert result.exit_code == 0
    assert result.stdout == f"- EIPPool/{POOL}\ndeletes EIPPool/{POOL}\naccepted\n"
    assert [(request.verb, request.reason) for request in cli_site.leader.requests] == [("prune", "returned")]


def test_orchestrator_socket_serves_views_without_etcd(bgplb: Run, cli_site: FakeSite) -> None:
    """A thread with its own event loop stands in for the daemon's process."""
    path = cli_site.folder / "orch-2.sock"
    items = dict(cli_site.server.items)
    cli_site.store.reachable = False

    async def status(request: Mapping[str, Any]) -> object:
        return view.status(items, KEYS, view.cache_from_snapshots({}, items, KEYS), revision=9, age_ms=12_000)

    async def dump(request: Mapping[str, Any]) -> object:
        return fsm_dump.dump(items, KEYS, revision=9, age_ms=12_000, history=requested_history(request))

    with serving(path, {"status": status, "dump": dump}):
        assert "revision 9, seen 12 s ago" in bgplb("status", "--socket", str(path)).stdout
        shown = bgplb("fsm", "dump", POOL, "--history", "1", "--socket", str(path)).stdout
        assert "store revision 9, seen 12 s ago" in shown
        assert "PeerUpdated" in shown
        assert bgplb("fsm", "dump", "nope", "--socket", str(path)).exit_code == 4


def test_pool_addresses_lists_the_service_of_each_address(bgplb: Run, cli_site: FakeSite) -> None:
    used = AddressesInUse()
    used.update("shops/web", frozenset(), frozenset({"192.0.2.1", "2001:db8::1"}))
    kept = (Reservation("192.0.2.2", "shops", "mail"),)
    pool = PoolSpec("web", "192.0.2.0/24", ("192.0.2.0/29", "2001:db8::/125"), "group", excluded=("192.0.2.0",))

    async def tell(request: Mapping[str, Any]) -> object:
        if request["pool"] != "web":
            raise CommandRefused("there is no such pool")
        return occupancy(replace(pool, reservations=kept), used, claims=())

    assert "no orchestrator runs here" in bgplb("pool", "addresses", "web").stderr
    with serving(cli_site.environment.run / "orch-1.sock", {"addresses": tell}):
        shown = bgplb("pool", "addresses", "web").stdout.splitlines()
        assert shown == [
            "web: 5 of 6 IPv4 addresses free, 7 of 8 IPv6 addresses free",
            "ADDRESS      SERVICE    RESERVED FOR",
            "192.0.2.1    shops/web  -",
            "192.0.2.2    -          shops/mail",
            "2001:db8::1  shops/web  -",
            "Excluded: 192.0.2.0",
        ]
        document = json.loads(bgplb("pool", "addresses", "web", "-o", "json").stdout)
        assert [each["services"] for each in document["addresses"]] == [["shops/web"], [], ["shops/web"]]
        refused = bgplb("pool", "addresses", "mail")
        assert (refused.exit_code, "there is no such pool" in refused.stderr) == (6, True)
