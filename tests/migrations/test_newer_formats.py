"""Daemons and commands that meet data of a newer version say so, change nothing, and never show an empty site."""

import gzip
import json
from zlib import crc32

import pytest
from typer.testing import CliRunner

from orchestrator.cli.main import app
from orchestrator.edge.journal import EdgeJournal
from orchestrator.edge.state import EdgeState
from orchestrator.gateway.state import NodeState
from orchestrator.manifests.folder import read_folder
from orchestrator.process.admin_client import CommandRefused
from orchestrator.process.state_file import StateFileError, load, load_or_reset
from orchestrator.process.store_identity import load_store_identity
from orchestrator.store.identity.generation import FORMAT, SAVE_INTERVAL_S, Meta
from orchestrator.store.port import Put
from orchestrator.store.schema.keys import Keys
from orchestrator.store.schema.records import encode
from tests.migrations.stored import SITES
from tests.support.agents.link_world import AGENT, DESIRED, SessionWorld
from tests.support.cli.fakes import POOL, make_site

KEYS = Keys()
SITE = SITES["0.2.0"]
NEWER_STORE, NEWER_RECORD = encode({"format": FORMAT + 1}), b'{"schema": 2}'
NEWER = {
    "format": Put(KEYS.meta, NEWER_STORE),
    "meta": Put(KEYS.meta, NEWER_RECORD),
    "spec": Put(KEYS.spec("EdgeGateway", "edge-gateway"), NEWER_RECORD),
    "pool": Put(KEYS.machine("pool", "external-ip-pool-1"), NEWER_RECORD),
}
VIEWS = ("status", "status -o json", "fsm dump", "history", "history explain", "history check --live")


def run(site, line):
    return CliRunner().invoke(app, line.split(), obj=site.environment, env={"BGPLB_CONFIG": None})


@pytest.mark.parametrize("running_s", [0, 2], ids=["at start", "while leading"])
@pytest.mark.parametrize("newer", NEWER.values(), ids=NEWER)
async def test_orchestrator_does_not_lead_while_the_store_has_a_newer_format(plane, newer, running_s):
    plane.server.commit(SITE.puts())
    await plane.start()
    await plane.run(running_s)
    plane.server.commit([newer])
    before = plane.durable()
    await plane.run(8)
    assert plane.durable() == before and KEYS.leader not in plane.server.items
    assert newer.key in plane.lives.unready_reason() and "update bgplb" in plane.lives.unready_reason()
    assert b"update bgplb" in plane.server.items[KEYS.agent("orchestrator", "orch-1")].value
    for command in (plane.lives.status, plane.lives.dump):
        with pytest.raises(CommandRefused, match="update bgplb"):
            await command({})
    page = gzip.decompress(await plane.lives.page())
    assert b"update bgplb" in page and b"0 of 0" not in page

    plane.server.commit([Put(newer.key, SITE.store[newer.key].encode())])
    await plane.run(3)
    assert plane.lives.unready_reason() == "" and KEYS.leader in plane.server.items


async def test_newer_format_records_from_agents_or_operators_do_not_stop_an_orchestrator(plane):
    keys = (KEYS.agent("node", "gw-a"), KEYS.host_report("node", "gw-a"), KEYS.request("1"))
    plane.server.commit([*SITE.puts(), *(Put(key, NEWER_RECORD) for key in keys)])
    await plane.start()
    await plane.run(2)
    assert plane.lives.unready_reason() == "" and KEYS.leader in plane.server.items


@pytest.mark.parametrize("running", [False, True], ids=["at start", "while running"])
async def test_agent_takes_no_desired_state_from_a_newer_store_format(running):
    net = SessionWorld()
    net.server.commit([Put(KEYS.meta, encode(Meta("one")) if running else NEWER_STORE)])
    agent = net.start()
    await net.clock.advance(1)
    net.server.commit([Put(KEYS.meta, NEWER_STORE)])
    await net.clock.advance(SAVE_INTERVAL_S if running else 0)
    net.server.commit([Put(DESIRED, b"{}")])
    await net.clock.advance(5)
    assert agent.delivered == [] and f"has format {FORMAT + 1}" in agent.link.refusal
    assert json.loads(net.server.items[AGENT].value)["refuses"] == agent.link.refusal
    net.server.commit([Put(KEYS.meta, encode(Meta("one")))])
    await net.clock.advance(5)
    assert [change.key for change in agent.delivered] == [DESIRED]
    await net.stop(agent)
    await net.server.close()


@pytest.mark.parametrize(
    "line", [*VIEWS, "doctor", "egress status", f"pool hold {POOL} --reason test", "store accept", "store init"]
)
def test_commands_refuse_a_newer_store_format(tmp_path, line):
    site = make_site(tmp_path)
    site.put(KEYS.meta, NEWER_STORE)
    revision = site.server.revision
    result = run(site, line)
    assert (result.exit_code, site.server.revision) == (1, revision)
    assert f"the store has format {FORMAT + 1}" in result.output


@pytest.mark.parametrize("record", [NEWER_RECORD, b'{"name": "x", "state": "Idle", "last_move": []}'])
@pytest.mark.parametrize("line", VIEWS)
def test_unreadable_pools_are_not_shown_as_an_empty_site(tmp_path, line, record):
    site = make_site(tmp_path)
    site.put(KEYS.machine("pool", POOL), record)
    result = run(site, line)
    assert (result.exit_code, result.stdout) == (1, "")
    assert f"can't read pool {POOL}" in result.stderr and KEYS.machine("pool", POOL) in result.stderr


def test_one_unreadable_pool_among_others_is_counted_and_named(tmp_path):
    site = make_site(tmp_path)
    site.put(KEYS.machine("pool", "later"), NEWER_RECORD)
    summary = run(site, "status").stdout.splitlines()[0]
    assert summary.startswith("UNKNOWN: ") and "; 1 of 2 pools served, this version can't read later" in summary
    for line in ("status later", "fsm dump later"):
        assert "can't read pool later" in run(site, line).stderr


@pytest.mark.parametrize("name", ["edge-1/edge.json", "edge-1/edge.journal", "gw-a/node.json", "gw-a/store.json"])
def test_state_file_with_a_newer_schema_raises_an_error_and_is_left_unchanged(tmp_path, name):
    SITE.unpack(tmp_path)
    path = tmp_path / name
    line = b"%08x %s\n" % (crc32(NEWER_RECORD), NEWER_RECORD)
    path.write_bytes(path.read_bytes() + line if path.suffix == ".journal" else NEWER_RECORD)
    before = {each: each.read_bytes() for each in path.parent.iterdir()}
    loaders = {
        "edge": lambda: EdgeJournal(path.with_suffix(".json")).load(EdgeState("")),
        "node": lambda: load(path, NodeState, NodeState()),
        "store": lambda: load_store_identity(path.parent, KEYS, KEYS.meta),
    }
    with pytest.raises(StateFileError, match=f"{name}.*schema 2.*left unchanged"):
        load_or_reset(loaders[path.stem], None, path)
    assert {each: each.read_bytes() for each in path.parent.iterdir()} == before


@pytest.mark.parametrize("key", ["spec/EdgeGateway/edge-gateway", "spec/EIPPool/external-ip-pool-1"])
async def test_leader_does_not_treat_an_undecodable_pool_or_edge_gateway_spec_as_deleted(plane, tmp_path, key):
    plane.server.commit(SITE.puts())
    await plane.start()
    await plane.run(2)
    plane.server.commit([Put(KEYS.prefix + key, b'{"schema": 1, "name": []}')])
    before = plane.durable()
    await plane.run(4)
    changed = {key for key, kv in before.items() if plane.durable().get(key) != kv}
    assert changed <= {KEYS.spec("Notes", "leader"), NEWER["pool"].key}  # which gains a condition
    assert plane.lives.current.cache.pools["external-ip-pool-1"].state == "ActiveHealthy"
    assert key in str((await plane.lives.status({}))["problems"])

    SITE.unpack(tmp_path)
    plane.lives.current.loop.intent.submit(read_folder(tmp_path / "manifests"))
    await plane.run(2)
    assert json.loads(plane.server.items[KEYS.prefix + key].value)["name"] == key.rpartition("/")[2]
    assert all(plane.durable()[key] == kv for key, kv in before.items() if "/group/" in key)
    assert key not in str((await plane.lives.status({})).get("problems"))
