"""An edge's shards survive in its state file and journal, in an upgrade and in the rollback."""

import json
import subprocess
import sys

import pytest

from fsm.fence import AcceptedCommand, FenceState
from fsm.records import EdgePool
from orchestrator.edge.journal import EdgeJournal
from orchestrator.edge.state import EdgeState
from orchestrator.process.state_file import DamagedStateError
from tests.support.releases import unpack

REWRITE = """
import pathlib, sys
sys.path.insert(0, sys.argv[1])
from orchestrator.agents.edge.journal import EdgeJournal, EdgeState
state = EdgeJournal(pathlib.Path(sys.argv[2])).load(EdgeState(""))
journal = EdgeJournal(pathlib.Path(sys.argv[3]))
journal.save(EdgeJournal(pathlib.Path(sys.argv[4])).load(EdgeState("")))
journal.save(state)
"""
"""Reads two states, and writes one as the snapshot and the other as its journal."""


def with_shards(owners: dict[int, str]) -> EdgeState:
    pools = {f"web.{n}": AcceptedCommand(EdgePool((), owner, 7, shard=n), 1) for n, owner in owners.items()}
    pools["web"] = AcceptedCommand(EdgePool(("192.0.2.0/28",), "gw-a", 7, spread=4), 1)
    return EdgeState("key", fence=FenceState(pools, shard_floor={f"web.{n}": 7 for n in (1, 2, 3)}))


def test_shards_pass_through_the_files_of_0_7_0(tmp_path):
    before, after = with_shards({1: "gw-a", 2: "gw-b", 3: "gw-c"}), with_shards({1: "gw-b", 2: "gw-b"})
    first, ours, theirs = (EdgeJournal(tmp_path / f"{name}.json") for name in ("first", "ours", "theirs"))
    first.save(before)
    ours.save(before)
    ours.save(after)
    unpack("0.7.0", source := tmp_path / "source", "fsm", "dataplane", "birdctl", "orchestrator")
    subprocess.run([sys.executable, "-c", REWRITE, source, ours.path, theirs.path, first.path], check=True)
    assert json.loads(theirs.path.read_text())["saved_shards"].keys() == {"web.1", "web.2", "web.3"}
    assert '"web.3":null' in theirs.log_path.read_text()
    assert theirs.load(EdgeState("")) == after


@pytest.mark.parametrize(
    "text",
    [
        b'{"parking_key":"key","saved_shards":{"web.1":',
        b'{"parking_key":"key","fence":[],"saved_shards":{"web.1":{}}}',
        b'{"parking_key":"key","fence":{"pools":{}},"saved_shards":{"web.1":7}}',
    ],
)
def test_damaged_shards_are_reported_like_any_other_damage(tmp_path, text):
    (path := tmp_path / "edge.json").write_bytes(text)
    with pytest.raises(DamagedStateError, match="not a EdgeState"):
        EdgeJournal(path).load(EdgeState(""))
