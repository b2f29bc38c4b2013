"""Servers share their files with secrets with those of the previous release, also the files that 0.5.0 has left."""

import json
import runpy
import sys
from importlib import import_module
from random import Random
from types import SimpleNamespace

import pytest
import yaml

from orchestrator.site import shared
from orchestrator.site.shared import secret_files
from tests.support.notify.sharing_site import RECEIVERS, SEEDS, Server, agreed, entry, exchange, losers, play
from tests.support.releases import PREVIOUS, unpack

PACKAGE = "orchestrator/site/shared"
MOVED = {
    "fsm._problems": "fsm.problems",
    "orchestrator.config._schema": "orchestrator.config.schema",
    "orchestrator.intent._secret_warnings": "orchestrator.manifests.shared",
    "orchestrator.intent.shared": "orchestrator.manifests.shared",
    "orchestrator.notify.servers": "orchestrator.dns",
    "orchestrator.site.shared._conflicts": "orchestrator.site.shared.conflicts",
    "orchestrator.site.shared._entries": "orchestrator.site.shared.entries",
    "orchestrator.store._periodic": "orchestrator.tasks.periodic",
}
"""What that release's modules import, and where it is now."""
EDITED_MS = 1_800_000_000_000
"""0.5.0 numbered a file by the time of its last edit."""


@pytest.fixture(scope="module")
def previous(tmp_path_factory):
    """That release's `secret_files`, with its own rules for merging."""
    unpack(PREVIOUS, folder := tmp_path_factory.mktemp("release"), PACKAGE)
    with pytest.MonkeyPatch.context() as patch:
        for old, new in MOVED.items():
            patch.setitem(sys.modules, old, import_module(new))
        ledger = SimpleNamespace(**runpy.run_path(folder / PACKAGE / "_ledger.py"))
        patch.setattr(shared, "_ledger", ledger, raising=False)
        return SimpleNamespace(**runpy.run_path(folder / PACKAGE / "secret_files.py"))


@pytest.fixture(params=["this version", "previous release"])
def peer(request, previous):
    return secret_files if request.param == "this version" else previous


def left_by_0_5_0(etc, module, edited_ms=EDITED_MS, **values):
    """Return a server whose receivers have no ledger."""
    server = Server(etc, module)
    text = yaml.safe_dump({"receivers": [entry(RECEIVERS, *each) for each in values.items()]})
    server.file.write_text(text)
    (etc / secret_files.VERSIONS_FILE).write_text(json.dumps({RECEIVERS: [edited_ms, text]}))
    server.start(module)
    return server


def test_changes_on_any_server_arrive_throughout_an_upgrade_and_a_rollback(tmp_path, previous):
    a, b, c = servers = [left_by_0_5_0(tmp_path / name, previous, hook="one") for name in "abc"]
    for restart in (a.start, b.start, c.start, lambda: b.start(previous), lambda: a.start(previous), b.start):
        restart()
        exchange(*servers)
        for server, value in ((a, "p"), (b, "q"), (c, None), (b, "p"), (a, None)):
            server.edit(mail=value)
            assert agreed(*servers) == {"hook": "one"} | ({"mail": value} if value else {})
    assert not losers(*servers)


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("editor", [0, 1])
def test_the_first_edit_of_a_file_without_a_ledger_is_no_conflict(tmp_path, peer, editor, order):
    values = {"hook": "one", "mail": "two"}
    servers = [left_by_0_5_0(tmp_path / "a", secret_files, **values), left_by_0_5_0(tmp_path / "b", peer, **values)]
    servers[editor].edit(hook="three", mail=None)
    assert agreed(*servers[::order]) == {"hook": "three"}
    assert not losers(*servers)


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("later_edit", [{}, {"pager": "four"}])
def test_a_server_that_was_away_brings_no_deleted_receiver_back(tmp_path, peer, later_edit, order):
    current = left_by_0_5_0(tmp_path / "a", peer, mail="three")
    away = left_by_0_5_0(tmp_path / "b", secret_files, EDITED_MS - 60_000, hook="one", mail="three")
    if later_edit:
        current.edit(**later_edit)
    assert agreed(*(away, current)[::order]) == {"mail": "three"} | later_edit
    assert not away.losers()
    assert peer is not secret_files or not current.losers()


@pytest.mark.parametrize("order", [1, -1])
def test_an_edit_on_a_server_that_was_away_loses_nothing(tmp_path, peer, order):
    current = left_by_0_5_0(tmp_path / "a", peer, hook="one", mail="two")
    away = left_by_0_5_0(tmp_path / "b", secret_files, EDITED_MS - 60_000, hook="one")
    away.edit(pager="three")
    assert agreed(*(away, current)[::order]) == {"hook": "one", "mail": "two", "pager": "three"}


@pytest.mark.parametrize("is_edited", [False, True])
def test_a_new_server_gets_a_file_that_has_no_ledger(tmp_path, peer, is_edited):
    first, new = left_by_0_5_0(tmp_path / "a", peer, hook="one"), Server(tmp_path / "b")
    if is_edited:
        new.edit(mail="two")
    assert agreed(new, first) == {"hook": "one"} | ({"mail": "two"} if is_edited else {})
    assert not losers(new, first)


@pytest.mark.parametrize("own_names", [False, True])
@pytest.mark.parametrize("seed", SEEDS)
def test_random_edits_and_partitions_lose_nothing_and_bring_nothing_back(tmp_path, previous, seed, own_names):
    modules = {"a": secret_files, "b": previous, "c": [secret_files, previous][seed % 2]}
    servers = [left_by_0_5_0(tmp_path / name, module, hook="one") for name, module in modules.items()]
    assert not play(Random(seed), servers, own_names=own_names)
    assert servers[0].entries()["hook"] == "one"
    assert not (own_names and losers(*servers))
