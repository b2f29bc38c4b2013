"""The options of `bgplb expose` for lists and limits. Their combinations are in test_expose_changes.py."""

import json
from unittest.mock import Mock

import pytest
from typer.testing import CliRunner

from dataplane.host import atomic_file
from orchestrator.cli.main import app
from orchestrator.client.errors import ExitCode
from orchestrator.expose import progress, server, workflow
from orchestrator.expose.progress import Outcome, State
from orchestrator.status.pools import mapping_status
from tests.support.cli.exposing import HOST, change, environment, expose, files, folder, invoke, mapping, run

__all__ = ["folder"]

CLIENT = "198.51.100.7"


@pytest.fixture(autouse=True)
def web(folder, monkeypatch):
    monkeypatch.chdir(folder.parent)
    (folder.parent / "drop.txt").write_text("192.0.2.0/24\n")
    (folder.parent / "ipv6.txt").write_text("2001:db8:b::/48\n")
    expose(folder, f"443 --to {HOST}:8443")


def test_clients_of_both_ip_versions_are_blocked_and_unblocked_one_by_one(folder):
    expose(folder, "443 --to fd00::20")
    before = files(folder)
    clients = CLIENT, "2001:db8:a::7", "198.51.100.6", CLIENT
    for client in clients:
        expose(folder, f"443 --deny {client}")
    assert mapping(folder).deny == ("198.51.100.6/31",)
    assert mapping(folder, "expose-ipv6-tcp-443").deny == ("2001:db8:a::7/128",)
    expose(folder, f"443 --undeny {CLIENT}")
    assert mapping(folder).deny == ("198.51.100.6/32",)
    for client in clients:
        expose(folder, f"443 --undeny {client}")
    assert files(folder) == before


def test_a_semicolon_in_a_typed_list_separates_clients(folder):
    change(folder, "--deny", f"192.0.2.9; {CLIENT}")
    assert mapping(folder).deny == ("192.0.2.9/32", f"{CLIENT}/32")


def test_a_change_that_does_less_than_it_says_gets_a_warning(folder):
    assert "IPv6 ranges of --deny were left out" in expose(folder, f"443 --deny {CLIENT},2001:db8::7")
    assert "warning" not in expose(folder, f"443 --deny-file drop.txt --undeny {CLIENT}")
    assert "still blocks" in expose(folder, "443 --undeny 192.0.2.9")


@pytest.mark.parametrize(("option", "field"), [("--allow", "sources"), ("--deny", "deny")])
def test_a_pasted_list_is_merged_before_it_is_counted(folder, option, field):
    lines = [f"10.{n // 256}.{n % 256}.0/24" for n in range(4096)]
    change(folder, option, "\r\n".join(["# a list", *lines, "192.0.2.0-192.0.2.3, 2001:db8::/32,"]))
    assert getattr(mapping(folder), field) == ("10.0.0.0/12", "192.0.2.0/30")
    refused = change(folder, "--deny=none", option, ",".join(lines[::2])).output
    assert "2,048 prefixes" in refused and f"{option}-file" in refused


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("443 --deny=", "--deny: value '': must have an address"),
        ("443 --undeny example.com", "--undeny: 'example.com' must be"),
        ("443 --deny 2001:db8::7", "changes no IPv6 exposure"),
        ("443 --allow-file ipv6.txt", "has no IPv4 range"),
        ("443 --allow any --allow-file drop.txt", "must stand alone"),
        ("443 --allow-file none", "--allow any"),
        ("443 --deny-file missing.txt", "--deny-file: missing.txt: cannot be read"),
        ("443 --deny-file - --allow-file -", "only once"),
        ("443" + " --deny-file drop.txt" * 5, "may be 4"),
        ("443 --limit 0", "--limit: value '0': must be 1 to 999999"),
        ("443 --limit 1000000/s", "must be 1 to 999999"),
        ("443 --limit 5/d", "s, m or h"),
        ("443 --limit 5/s --limit 9/m", "one rate"),
    ],
)
def test_bad_input_saves_nothing(folder, words, message):
    before = files(folder)
    assert message in expose(folder, words, ExitCode.BAD_INPUT)
    assert files(folder) == before


def test_a_new_port_without_a_target_is_a_usage_error(folder):
    before = files(folder)
    assert "80/tcp is not exposed; a new exposure needs --to" in expose(folder, "443,80 --deny-file drop.txt", 2)
    assert "only 443/tcp of expose-tcp-443" in expose(folder, "443/udp --limit 5", 2)
    assert "need --to" in expose(folder, "80 --share-pool", 2)
    assert files(folder) == before


def test_a_list_that_shrinks_by_half_needs_an_end_mark(folder):
    assert change(folder, "--deny-file=-", stdin="".join(f"10.0.{n}.1\n" for n in range(200))).exit_code == 0
    assert "would replace 200" in change(folder, "--deny-file=-", stdin="10.0.0.1\n").output
    assert change(folder, "--deny-file=-", stdin="# EOF\n").exit_code == 0
    assert [each.ranges for each in mapping(folder).deny_lists] == [0]


def test_a_dry_run_a_failed_write_and_a_port_in_use_leave_the_old_list(folder, monkeypatch):
    expose(folder, "443 --deny-file ipv6.txt")
    before = files(folder)
    words = f"443,80 --to {HOST} --deny-file drop.txt"
    assert "kind: AddressList" in expose(folder, f"{words} --dry-run")
    assert files(folder) == before

    in_use = Outcome(State.DOWN, faults=(("edge-1", {"kind": "in-use", "detail": "taken", "fix": "stop it"}),))
    monkeypatch.setattr(workflow, "await_outcomes", lambda *_: [in_use, in_use])
    assert "all manifests are as before" in invoke(folder, words).output
    assert files(folder) == before

    def fail_last(file, data, mode, write=atomic_file.write):
        if "expose-tcp-80.yaml" in file.name:
            raise OSError(28, "No space left on device", str(file))
        write(file, data, mode=mode)

    monkeypatch.setattr(atomic_file, "write", fail_last)
    assert "No space" in invoke(folder, words).output
    assert files(folder) == before


def test_the_list_shows_lists_and_limits(folder):
    assert "DENY" not in run(folder, "list")
    expose(folder, f"443 --deny {CLIENT} --deny-file drop.txt --limit 100,20/m")
    table = run(folder, "list")
    assert f"(1 range), {CLIENT}/32  100,20/m" in table
    (row,) = json.loads(run(folder, "list -o json"))["exposures"]
    assert row["limit"] == {"connections": 100, "rate": "20/m"}
    assert row["mapping"]["deny"] == [f"{CLIENT}/32"]


def test_listing_needs_no_access_to_the_configuration(folder, monkeypatch):
    monkeypatch.setattr(server, "edge_addresses", Mock(side_effect=PermissionError))
    result = CliRunner().invoke(app, ["expose", "list", f"--manifests={folder}"], obj=environment(folder))
    assert (result.exit_code, "443/tcp" in result.output) == (0, True)


@pytest.mark.parametrize("option", [f"--deny {CLIENT}", "--deny-file drop.txt", "--limit 5", "--limit 5/m"])
def test_the_command_waits_until_the_leader_has_added_or_lifted_a_restriction(folder, option):
    before = mapping(folder)
    expose(folder, f"443 {option}")
    for shown in (before, mapping(folder)):
        for wanted in (before, mapping(folder)):
            assert progress._matches_mappings([mapping_status(shown)], (wanted,)) == (shown == wanted)
