"""`bgplb apply` on a manifest folder. test_export.py compares it with `bgplb expose`."""

import json
from dataclasses import asdict
from pathlib import Path

import pytest
import typer.main
from typer.testing import CliRunner

from dataplane.host import atomic_file
from fsm.records import PathFault
from orchestrator.cli.main import app
from orchestrator.expose import workflow
from orchestrator.expose.progress import Outcome, State
from orchestrator.expose.requests import OutboundRequest, Request
from orchestrator.manifests import removals
from orchestrator.manifests.folder import read_folder
from tests.support.cli.exposing import HOST, environment, expose, files, folder, pools, routes, run
from tests.support.cli.imports import HEAVY, loaded
from tests.support.host_step import printed_steps
from tests.support.repository.pages import read_page
from tests.unit.expose.applying import apply, changes, invoke, mapping

__all__ = ["folder"]

WEB, SSH = f"ports: 443/tcp, to: {HOST}", f"ports: 22/tcp, to: {HOST}"
A, B = "198.51.100.1", "198.51.100.3"


def services(*entries, rest=""):
    return "services:" + "".join(f"\n  - {{{each}}}" for each in entries) + " []" * (not entries) + f"\n{rest}"


def test_the_manuals_file_gives_what_its_commands_would(folder):
    example = read_page("docs/guides/apply.md").blocks("yaml")[0]
    assert set(printed_steps(apply(folder, example).stdout)) == {HOST, "192.168.1.53"}
    applied = pools(folder)
    for name in applied:
        (folder / f"{name}.yaml").unlink()
    expose(folder, f"80,443/tcp --to {HOST} --label nextcloud")
    expose(folder, f"2222/tcp --to {HOST}:22 --allow 198.51.100.0/24")
    expose(folder, "53/tcp+udp --to 192.168.1.53")
    assert pools(folder) == applied and len(applied) == 5


def test_every_option_of_expose_is_a_field():
    commands = typer.main.get_command(app).commands["expose"].commands
    of_command = {"group", "open_firewall", "dry_run", "wait", "manifests", "config", "output", "remove"}
    for name, model in (("add", Request), ("outbound", OutboundRequest)):
        assert {each.name for each in commands[name].params} - of_command == model.model_fields.keys() - {"pool"}


def test_the_schema_tells_an_editor_the_fields_and_their_types(folder):
    schema = json.loads(invoke(folder, "apply", "--schema").stdout)
    service = schema["definitions"][schema["properties"]["services"]["items"]["$ref"].removeprefix("#/definitions/")]
    fields = service["properties"]
    assert fields.keys() == {name.replace("_", "-") for name in Request.model_fields}
    assert (schema["required"], service["required"]) == (["services"], ["ports", "to"])
    assert schema["additionalProperties"] is service["additionalProperties"] is False
    assert (fields["ports"]["type"], fields["optional"]["type"]) == (["string", "integer"], "boolean")
    assert [each["type"] for each in fields["allow"]["anyOf"]] == ["string", "array"]


def test_a_dry_run_shows_the_same_difference_and_changes_nothing(folder):
    apply(folder, services(f"{WEB}, label: web", SSH))
    before = files(folder)
    text = services(f"ports: 443/tcp, to: '{HOST}:8443', limit: 100", "ports: 80, to: gateway, optional: true")
    shown = apply(folder, text, "--prune", "--dry-run").stdout.splitlines()
    assert files(folder) == before and not (folder / removals.FILE).exists()
    assert shown == [
        "~ 443/tcp",
        f"    to: {HOST} -> {HOST}:8443",
        "    label: web -> (default)",
        "    limit: (default) -> 100",
        f"- 22/tcp -> {HOST}",
        "+ 80/tcp -> gateway",
        "    optional: true",
        "dry run, nothing is saved: 1 added, 1 changed, 1 removed",
    ]
    assert apply(folder, text, "--prune").stdout.splitlines() == [*shown[:-1], "1 added, 1 changed, 1 removed"]


@pytest.mark.parametrize(
    "fields",
    [
        "label: web, optional: true, via: [gw-b, gw-a]",
        "lan: gw-a, backup: 192.168.1.21",
        "keep-client-address: false, spread: 2",
        "check: connect, check-interval: 9, https-path: /up, http-host: example.com, verify-certificate: true",
        f"allow: {A}, deny: {B}, limit: [100, 20/s]",
        "allow: any",
        "allow-file: list.txt, deny-file: [list.txt]",
    ],
)
def test_a_field_that_is_left_out_returns_to_its_default(folder, fields):
    (folder.parent / "list.txt").write_text(f"{A}\n")
    changes(folder, services(WEB))
    plain, names = pools(folder), set(files(folder))
    assert changes(folder, services(f"{WEB}, {fields}"))["443/tcp"][0] == "change"
    assert changes(folder, services(WEB))["443/tcp"][0] == "change"
    assert (pools(folder), set(files(folder))) == (plain, names)


def test_fields_that_no_option_gives_stay(folder):
    apply(folder, services(WEB))
    file = folder / "expose-tcp-443.yaml"
    file.write_text(file.read_text() + "  failover: Manual  # mine\n")
    assert changes(folder, services(WEB)) == {}
    changes(folder, services(f"{WEB}, label: web"))
    assert pools(folder)["expose-tcp-443"].manual


# ---- what it owns ----------------------------------------------------------------------------------------------------


def test_only_prune_removes_and_only_what_the_file_has_applied(folder):
    expose(folder, "25/tcp --to gateway")
    apply(folder, services("ports: 27015/udp, to: gateway"), name="games.yaml")
    apply(folder, services(WEB, SSH))
    result = apply(folder, services(WEB), "-o", "json")
    assert json.loads(result.stdout)["unlisted"] == ["22/tcp"] and "--prune: 22/tcp" in result.stderr
    assert "22/tcp" in routes(folder)
    assert changes(folder, services(), "--prune").keys() == {"22/tcp", "443/tcp"}
    assert routes(folder).keys() == {"25/tcp", "27015/udp"}
    assert {each.ref[1] for each in read_folder(folder).removals} == {"expose-tcp-22", "expose-tcp-443"}


def test_a_port_that_a_command_has_added_to_an_owned_pool_is_not_pruned(folder):
    apply(folder, services(WEB, f"ports: 444/tcp, to: '{HOST}:443'"))
    expose(folder, "remove 444/tcp")
    expose(folder, f"444/tcp --to {HOST}:443")
    changes(folder, services(), "--prune")
    assert [[each.port for each in pool.forwards] for pool in pools(folder).values()] == [[444]]


def test_a_file_adopts_the_ports_that_it_lists(folder):
    expose(folder, f"443/tcp --to {HOST}")
    before = pools(folder)
    assert changes(folder, services(WEB)) == {"443/tcp": ("adopt", "owner")}
    assert "owner: services -> web" in apply(folder, services(WEB, rest="owner: web")).stdout
    assert changes(folder, services(), "--prune") == {} and pools(folder) == before


def test_files_of_one_name_in_two_folders_do_not_prune_each_other(folder):
    cloud = services(WEB, rest=f"range: 192.168.1.240-250\noutbound: [host: {HOST}]")
    apply(folder, cloud, name="cloud/services.yaml")
    games = "games/services.yaml"
    assert "--prune" not in apply(folder, services(SSH), name=games).output
    before = files(folder)
    for text in (services(SSH), services(), services(SSH, WEB)):
        assert "in the folder 'cloud' has applied" in apply(folder, text, "--prune", name=games, code=6).stderr
        assert files(folder) == before
    apply(folder, services(SSH, rest="owner: games"), "--prune", name=games)
    assert changes(folder, cloud, "--prune") == {}
    assert routes(folder).keys() == {"22/tcp", "443/tcp"}


def test_a_file_that_has_moved_still_prunes(folder):
    def result(run, *entries, rest=""):
        done = apply(folder, services(*entries, rest=rest), "--prune", "-o", "json", name=f"run-{run}/services.yaml")
        return {each["name"]: each["action"] for each in json.loads(done.stdout)["changes"]}

    assert result(1, WEB) == {"443/tcp": "add"}
    assert result(2, WEB, SSH) == {"22/tcp": "add"}
    assert result(3, WEB, SSH) == result(3, WEB, SSH, rest="owner: services") == {}
    assert result(4, WEB) == {"22/tcp": "remove"}
    assert result(5, rest="owner: services") == {"443/tcp": "remove"}


def test_a_second_file_is_refused_instead_of_replacing_the_first(folder):
    (other := folder.parent / "web.yaml").write_text(services(WEB))
    assert "'--file' takes one value" in apply(folder, services(SSH), "-f", other, code=2).stderr
    assert routes(folder) == {}


def test_standard_input_prunes_only_with_an_owner(folder):
    words = "apply", "-f", "-", "--prune", "--wait=0"
    invoke(folder, *words, stdin=services(WEB, SSH))
    assert "needs a line such as 'owner: services'" in invoke(folder, *words, stdin=services(WEB), code=3).stderr
    assert len(routes(folder)) == 2
    invoke(folder, *words, stdin=services(WEB, rest="owner: services"))
    assert routes(folder).keys() == {"443/tcp"}


def test_a_wider_range_replaces_the_old_one_only_with_prune(folder):
    narrow, wide = (services(f"ports: 5000-{last}/udp, to: {HOST}") for last in (5010, 5020))
    apply(folder, narrow)
    assert "--prune replaces it" in apply(folder, wide, code=6).stderr
    (old,) = pools(folder).values()
    changes(folder, wide, "--prune")
    (new,) = pools(folder).values()
    assert new.forwards[0].end_port == 5020 and new.addresses != old.addresses


def test_bans_from_elsewhere_stay(folder):
    (bans := folder.parent / "bans.txt").write_text("203.0.113.9\n")
    (folder.parent / "drop.txt").write_text("192.0.2.0/24\n")
    text = services(f"{WEB}, deny: {A}, deny-file: drop.txt")
    apply(folder, text)
    expose(folder, f"443/tcp --deny {B} --deny-file {bans}")
    assert changes(folder, text) == {}
    changes(folder, services(WEB))
    assert (mapping(folder).deny, [x.name[:4] for x in mapping(folder).deny_lists]) == ((f"{B}/32",), ["bans"])
    changes(folder, services(f"{WEB}, deny: none, deny-file: none"))
    assert not mapping(folder).is_filtered


@pytest.mark.parametrize("order", [1, -1])
def test_a_second_port_of_a_service_follows_its_lists(folder, order):
    def with_lists(lists):
        changes(folder, services(*[WEB + lists, f"ports: 8443/tcp, to: '{HOST}:443'"][::order]))
        return mapping(folder, 8443).sources, mapping(folder, 8443).deny

    assert with_lists(f", allow: {A}, deny: {B}") == ((f"{A}/32",), (f"{B}/32",))
    assert with_lists(f", allow: {B}, deny: {A}") == ((f"{B}/32",), (f"{A}/32",))
    assert with_lists("") == ((), ())


def test_a_ban_that_moves_to_another_port_of_the_service_stays(folder):
    second = f"ports: 8443/tcp, to: '{HOST}:443'"
    for entries in ((f"{WEB}, deny: {A}", second), (WEB, f"{second}, deny: {A}"), (f"{WEB}, deny: {A}", second)):
        changes(folder, services(*entries))
        assert mapping(folder).deny == mapping(folder, 8443).deny == (f"{A}/32",)


def test_a_list_file_is_read_beside_the_services_file_and_at_each_run(folder, monkeypatch):
    monkeypatch.chdir(folder)
    text = services(f"{WEB}, deny-file: [drop.txt, none, own]", rest=f"lists: {{own: {B}}}")
    for address in (A, "203.0.113.9"):
        (folder.parent / "drop.txt").write_text(f"{address}\n")
        changes(folder, text)
        lists = {each.digest: each for each in read_folder(folder).address_lists.values()}
        assert len(lists) == 2 and not any(mapping(folder).allows(each, lists) for each in (address, B))


def test_the_range_and_outbound_hosts_are_applied_changed_and_pruned(folder):
    def with_hosts(*hosts):
        text = services(rest=f"range: 192.168.1.240-250\noutbound: [{', '.join(hosts)}]")
        return changes(folder, text, "--prune")

    assert with_hosts(f"{{host: {HOST}, via: gw-b}}", "{host: 192.168.1.21}").keys() == {"range", HOST, "192.168.1.21"}
    assert pools(folder)["outbound"].gateways == ("gw-b",)
    assert with_hosts(f"{{host: {HOST}}}") == {HOST: ("change", "via"), "192.168.1.21": ("remove", "via")}
    assert with_hosts(f"{{host: {HOST}, address: 203.0.113.11}}") == {HOST: ("change", "address")}
    with_hosts()
    assert pools(folder) == {} and changes(folder, services()) == {}
    assert "11 free" in run(folder, "range")


# ---- all or nothing --------------------------------------------------------------------------------------------------

BAD_ENTRIES = [
    ("ports: 80\n    too: gateway", 6, "too: value 'gateway': unknown field; known here: "),
    ("ports: 80", 5, "to: missing: must be"),
    ("to: gateway", 5, "ports: missing: must be"),
    ("to: gateway\n    ports: 70000", 6, "ports: value '70000': must be a port"),
    ("ports: [80, 81]\n    to: gateway", 5, "ports: value 'a list': must be a string: ports such as"),
    ("ports: 80\n    to: 192.168.1.300", 6, "to: value '192.168.1.300': must be a unicast IP address"),
    (
        "ports: 80\n    to: nas.lan",
        6,
        "to: nas.lan is a name, but only a fixed address can see its clients",
    ),
    ("ports: 80\n    to: gateway\n    allow:", 7, "allow: value '[]': must be one or more ranges"),
    ("ports: 80\n    to: gateway\n    allow: 10/8", 7, "allow: '10/8' must be"),
    ("ports: 80\n    to: gateway\n    allow: 2001:db8::/32", 7, "allow: has no IPv4 range"),
    ("ports: 80\n    to: gateway\n    deny: 2001:db8::/32", 7, "deny: has only IPv6 ranges"),
    ("ports: 80\n    to: gateway\n    deny-file: gone.txt", 7, "deny-file: {folder}/gone.txt: cannot be read"),
    ("ports: 80\n    to: gateway\n    label: 2024", 7, "label: value '2024': must be a string"),
    ("ports: 80\n    to: gateway\n    via: gw-x", 7, "via: value 'gw-x': must be gateways that have joined"),
    ("ports: 80\n    to: gateway\n    udp-request: ff", 7, "udp-request: spec.forwards[0].udpRequest: value 'ff'"),
    ("ports: 80/udp\n    to: gateway\n    udp-request: 0011", 7, "udp-request: value '0011': ambiguous"),
    ("ports: 80\n    to: gateway\n    keep-connections: true", 7, "keep-connections: a connection to a service on"),
    ("ports: 400-500\n    to: gateway", 5, "ports: 400-500/tcp overlaps 443/tcp of line 3"),
    (f"ports: 80\n    to: {HOST}:443\n    label: other", 7, "label: 80 shares the pool expose-tcp-443 with 443/tcp"),
    ("ports: 80\n    to: gateway\n    pool: web", 7, "pool: web is taken"),
    ("ports: 20-30\n    to: gateway", 5, "ports: 20-30/tcp overlaps 25/tcp of expose-tcp-25"),
]


@pytest.mark.parametrize(("entry", "line", "message"), BAD_ENTRIES, ids=range(len(BAD_ENTRIES)))
def test_bad_input_names_file_line_and_field_and_changes_nothing(folder, entry, line, message):
    expose(folder, "25/tcp --to gateway")
    apply(folder, services(SSH))
    before = files(folder)
    (file := folder.parent / "services.yaml").write_text(
        f"range: 192.168.1.240-250\nservices:\n  - {{{WEB}, label: web}}\n\n  - {entry}\n"
    )
    result = CliRunner().invoke(app, ["apply", "-f", str(file), "--prune"], obj=environment(folder))
    assert result.exit_code in (3, 6)
    assert result.output.startswith(f"bgplb: {file}:{line}: services[1].{message.format(folder=folder.parent)}")
    assert files(folder) == before and not (folder / removals.FILE).exists()


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", ":1: services: missing"),
        ("# all gone\nservices:\n", ":2: services: missing"),
        ("services: []\n---\nservices: []", ":3: a second document"),
        ("services:\n\t- ports: 80", ":2: not valid YAML"),
        ("- ports: 80", ":1: value 'a list': must be a mapping"),
        ("apiVersion: v1\nkind: EIPPool", ": is a manifest"),
        ("services: []\nrange: 192.168.1.20-30", ":2: range: value '192.168.1.20-192.168.1.30': must be unused"),
        ("services: []\noutbound:\n  - host: nas.lan", ":3: outbound[0].host: value 'nas.lan': must be a fixed"),
    ],
)
def test_a_damaged_file_prunes_nothing(folder, text, message):
    expose(folder, f"25/tcp --to {HOST}")
    apply(folder, services(SSH))
    before = files(folder)
    assert f"services.yaml{message}" in apply(folder, text, "--prune", code=3).stderr
    assert files(folder) == before


def test_all_bad_entries_are_named_at_once(folder):
    errors = apply(
        folder, services("ports: 0, to: gateway", WEB, "ports: 80, to: '--to x'"), code=3
    ).stderr.splitlines()
    assert len(errors) == 2 and ":4: services[2].to: value '--to x'" in errors[1]


def test_a_full_disk_changes_nothing_at_any_moment(folder, monkeypatch):
    apply(folder, services(WEB, SSH))
    before, write = files(folder), atomic_file.write

    def disk_full(path, data, mode):
        assert {name: text for name, text in files(folder).items() if name[0] != "."} == before
        if "8000" in path.name:
            raise OSError(28, "No space left on device", str(path))
        write(path, data, mode=mode)

    monkeypatch.setattr(atomic_file, "write", disk_full)
    text = services(f"{WEB}, label: web", "ports: 80,8000/tcp, to: gateway".replace("80,8000/tcp", "'80,8000'"))
    assert "No space left" in apply(folder, text, "--prune", code=3).stderr
    assert files(folder) == before and not (folder / removals.FILE).exists()


def test_a_failed_rename_takes_the_earlier_ones_back(folder, monkeypatch):
    apply(folder, services(WEB, SSH))
    before, rename = files(folder), Path.replace

    def fail_last(path, target):
        if target.name == "expose-tcp-80.yaml":
            raise OSError(5, "Input/output error", str(target))
        rename(path, target)

    monkeypatch.setattr(Path, "replace", fail_last)
    apply(folder, services(f"{WEB}, label: web", "ports: 80, to: gateway"), "--prune", code=3)
    assert files(folder) == before and not (folder / removals.FILE).exists()


def with_outcome(monkeypatch, outcome):
    monkeypatch.setattr(workflow, "await_outcomes", lambda _env, _config, latest, _wait: [outcome] * len(latest()))


def test_a_port_that_an_edge_finds_in_use_undoes_everything(folder, monkeypatch):
    apply(folder, services(WEB, SSH))
    before = files(folder)
    with_outcome(monkeypatch, Outcome(State.DOWN, faults=(("edge-1", asdict(PathFault("in-use", "taken"))),)))
    text = services(f"{WEB}, label: web", "ports: 80, to: gateway", rest="range: 192.168.1.240-250")
    assert "all manifests are as before" in apply(folder, text, "--prune", "--wait=9", code=6).stderr
    assert files(folder) == before
    assert [each.ref[1] for each in read_folder(folder).removals] == ["expose-tcp-80"]


@pytest.mark.parametrize(
    ("outcome", "code", "said"),
    [
        (Outcome(State.SERVED, owner="gw-a"), 0, "served: 2 ports"),
        (Outcome(State.DOWN, ("connection refused",)), 1, "it is saved"),
        (Outcome(State.PENDING, needs_step=(HOST,)), 8, "'keep-client-address: false'"),
    ],
)
def test_it_waits_for_what_has_changed(folder, monkeypatch, outcome, code, said):
    with_outcome(monkeypatch, outcome)
    (file := folder.parent / "services.yaml").write_text(services(WEB, SSH))
    assert said in invoke(folder, "apply", "-f", file, code=code).output
    assert invoke(folder, "apply", "-f", file).output == "no changes\n"


# ---- for scripts -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("before", "words", "action", "name"),
    [
        ("range", f"443/tcp --to {HOST} --wait=0", "add", "443/tcp"),
        ("443/tcp --to gateway --wait=0", "443/tcp --label web --wait=0", "change", "443/tcp"),
        ("443/tcp --to gateway --wait=0", "remove 443/tcp --wait=0", "remove", "443/tcp"),
        ("range", "range 192.168.1.200-210", "change", "range"),
        ("range", f"outbound {HOST} --wait=0", "add", HOST),
        (f"outbound {HOST} --wait=0", f"outbound {HOST} --remove --wait=0", "remove", HOST),
    ],
)
def test_expose_tells_a_script_what_it_has_changed(folder, before, words, action, name):
    run(folder, "range 192.168.1.240-250")
    run(folder, before)
    first, second = (json.loads(run(folder, f"{words} -o json")) for _ in range(2))
    assert first["changed"] and [(each["action"], each["name"]) for each in first["changes"]] == [(action, name)]
    assert (second["changed"], second["changes"]) == (False, [])


@pytest.mark.parametrize("command", ["expose", "apply"])
def test_help_imports_nothing_heavy(tmp_path, command):
    text, modules = loaded(tmp_path, command, "--help")
    assert "Examples:" in text and modules & {*HEAVY, "yaml"} == set()
