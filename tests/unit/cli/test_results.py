"""Commands that change something have `-o json`, and need no reason."""

import json

import pytest
import typer.main

from orchestrator.cli.main import app
from tests.support.cli.fakes import POOL

WITHOUT_OUTPUT = {
    "runs as a service": "orchestrator, edge-agent, node-agent, watchdog, container, site serve, site sync, "
    "etcd enroller, etcd prepare, cluster enroller, server follow, firewall watch, recovery revoke, remote",
    "changes nothing": "fsm table, history explain, manifests check, config, completion, verify, expose routes, export",
}


def leaves(command, path=""):
    for name, child in getattr(command, "commands", {}).items():
        yield from leaves(child, f"{path}{name} ")
    if not getattr(command, "commands", None):
        yield path, command


def test_every_other_command_has_an_output_format_and_none_requires_a_reason():
    exempt = tuple(f"{name} " for names in WITHOUT_OUTPUT.values() for name in names.split(", "))
    commands = dict(leaves(typer.main.get_command(app)))
    lacking = [path for path, command in commands.items() if not any("-o" in x.opts for x in command.params)]
    assert [path for path in lacking if not path.startswith(exempt)] == []
    assert [path for path, each in commands.items() for x in each.params if x.name == "reason" and x.required] == []


@pytest.mark.parametrize(
    ("words", "facts"),
    [
        (f"pool hold {POOL}", {"pool": POOL}),
        ("gateway undrain gw-a", {"gateway": "gw-a"}),
        ("gateway drain gw-b --no-wait", {"gateway": "gw-b", "safe_to_reboot": False}),
        ("server undrain edge-1", {"server": "edge-1"}),
        (f"pool move {POOL} --to gw-b", {"pool": POOL, "owner": None}),
    ],
)
def test_the_result_is_all_that_is_on_standard_output(bgplb, cli_site, words, facts):
    result = json.loads(bgplb(*words.split(), "-o", "json").stdout)
    assert result == {"schema": 1, "changed": True, **facts, "messages": ["done"]}
    assert [each.reason for each in cli_site.leader.requests] == [""]


def test_a_dry_run_changes_nothing(bgplb):
    result = json.loads(bgplb("gateway", "drain", "gw-a", "--dry-run", "-o", "json").stdout)
    assert (result["changed"], result["messages"]) == (False, [f"draining gw-a would move {POOL}"])


def test_a_failure_prints_no_result_and_loses_no_message(bgplb):
    done = bgplb("gateway", "drain", "gw-a", "--timeout", "0", "-o", "json")
    assert (done.exit_code, done.stdout) == (6, "")
    assert "done\n" in done.stderr
