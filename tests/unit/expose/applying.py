"""Runs `bgplb apply` on a manifest folder."""

import json

from typer.testing import CliRunner

from orchestrator.cli.main import app
from tests.support.cli.exposing import environment, pools


def invoke(folder, *words, code=0, stdin=None):
    result = CliRunner().invoke(
        app, list(map(str, words)), obj=environment(folder), input=stdin, catch_exceptions=False
    )
    assert result.exit_code == code, result.output
    return result


def apply(folder, text, *options, code=0, name="services.yaml"):
    (file := folder.parent / name).parent.mkdir(exist_ok=True)
    file.write_text(text)
    return invoke(folder, "apply", "-f", file, "--wait=0", *options, code=code)


def changes(folder, text, *options):
    """Apply a file twice, and return the first run's changes."""
    first = json.loads(apply(folder, text, "-o", "json", *options).stdout)
    before = {file: file.stat().st_ino for file in folder.iterdir()}
    second = json.loads(apply(folder, text, "-o", "json", *options).stdout)
    assert (second["changed"], second["changes"], second["messages"]) == (False, [], ["no changes"])
    assert {file: file.stat().st_ino for file in folder.iterdir()} == before
    assert first["changed"] == bool(first["changes"])
    return {each["name"]: (each["action"], *each["fields"]) for each in first["changes"]}


def mapping(folder, port=443):
    return next(each for pool in pools(folder).values() for each in pool.port_mappings if each.port == port)
