"""Orchestrators wired as by the command, on a fake store: election, and the effects of losing the leader."""

import asyncio
import json
import threading
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from fsm.records import AgentRecord
from orchestrator.leader import compaction, idle
from orchestrator.leader.loop import LeaderLoop
from orchestrator.process import host_warnings
from orchestrator.process.admin_client import query_admin
from orchestrator.process.process import UNREACHABLE, run
from orchestrator.status import fsm_dump, view
from orchestrator.store.identity.generation import Meta
from orchestrator.store.port import KeyValue, Put, Refused, Status, StoreError
from orchestrator.store.schema.records import decode, encode
from orchestrator.tasks.idle import IDLE_CAPABILITY
from tests.support.daemons.replicas import MANIFESTS, Orchestrators
from tests.support.etcd.cluster import free_ports
from tests.support.etcd.fake import FakeStore
from tests.support.leader.model import KEYS, other
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture
async def orchestrators(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Orchestrators]:
    made = Orchestrators(tmp_path, monkeypatch)
    yield made
    await made.close()


async def active(made: Orchestrators, *names: str) -> str:
    """Start these orchestrators, wait until the pool is placed, and return its owner."""
    for name in names:
        await made.start(name)
    await eventually(lambda: made.state()[0] == "ActiveHealthy", "the pool is placed")
    return made.state()[1] or ""


async def test_follower_replaces_a_dead_leader_and_fails_the_pool_over(orchestrators: Orchestrators) -> None:
    owner = await active(orchestrators, "orch-1", "orch-2")
    first = orchestrators.leader()
    assert first is not None
    await orchestrators.kill(first)
    orchestrators.world.power_cut(owner)
    await eventually(lambda: orchestrators.state() == ("ActiveHealthy", other(owner)), "the failover")
    assert orchestrators.leader() not in (None, first)
    given = orchestrators.world.issued_epochs()
    assert given == sorted(set(given))


async def test_a_leader_whose_loop_hangs_loses_its_lease_although_its_timers_run(
    orchestrators: Orchestrators, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its heartbeats and renewals could continue forever, which would keep other replicas from leading."""
    owner = await active(orchestrators, "orch-1", "orch-2")
    first = orchestrators.leader()
    assert first is not None
    whole = LeaderLoop.run_pass

    async def hangs(loop: LeaderLoop) -> bool:
        return await (asyncio.Event().wait() if loop._name == first else whole(loop))

    monkeypatch.setattr(LeaderLoop, "run_pass", hangs)
    await eventually(lambda: orchestrators.leader() not in (None, first), "the other leads")
    assert not orchestrators.tasks[first].done()
    orchestrators.world.power_cut(owner)
    await eventually(lambda: orchestrators.state() == ("ActiveHealthy", other(owner)), "the failover")


async def test_orchestrator_survives_refused_store_writes(
    orchestrators: Orchestrators, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a quota or permission error it reports the cause, serves its last state, and recovers by itself."""
    owner = await active(orchestrators, "orch-1")
    refusing = True
    whole = FakeStore.put

    async def put(store: FakeStore, key: str, value: bytes, lease: int = 0) -> int:
        if refusing and store is orchestrators.stores["orch-1"]:
            raise Refused("write: etcdserver: mvcc: database space exceeded")
        return await whole(store, key, value, lease)

    monkeypatch.setattr(FakeStore, "put", put)
    socket = orchestrators.folder / "orch-1" / "orch-1.sock"

    async def is_reported() -> bool:
        status = await asyncio.to_thread(query_admin, socket, {"cmd": "status"})
        assert [pool["name"] for pool in status["pools"]] == ["web"]
        refusal = status["store"].get("refusal", "")
        return "space exceeded" in refusal and refusal in status["problems"]

    await eventually(is_reported, within_s=20, interval_s=0.1)
    assert not orchestrators.tasks["orch-1"].done()
    refusing = False
    await eventually(lambda: orchestrators.leader() == "orch-1", "it leads again")
    orchestrators.world.power_cut(owner)
    await eventually(lambda: orchestrators.state() == ("ActiveHealthy", other(owner)), "the failover")
    assert not any(
        "space exceeded" in p
        for p in (await asyncio.to_thread(query_admin, socket, {"cmd": "status"})).get("problems", [])
    )


@pytest.mark.parametrize(("setting", "is_shared", "compacts"), [
    ("own", False, True), ("own", True, False), ("all", True, True), ("never", False, False)
])  # fmt: skip
async def test_the_leader_compacts_as_configured(orchestrators, monkeypatch, setting, is_shared, compacts):
    monkeypatch.setattr(compaction, "INTERVAL_S", 0.1)
    monkeypatch.setattr(compaction, "MIN_REVISIONS", 5)
    server = orchestrators.world.server
    if is_shared:
        server.commit([Put("/service/leader", b"a")])
    await orchestrators.start("orch-1", manifests=str(orchestrators.folder / "manifests"), compact_etcd=setting)
    await eventually(lambda: orchestrators.state()[0] == "ActiveHealthy", "the pool is placed")
    later = server.revision + 60
    await eventually(lambda: server.revision > later, "several rounds")
    assert bool(server.compacted) == compacts


async def test_a_site_that_fills_etcd_says_so_and_lets_its_agents_slow_down(orchestrators, monkeypatch):
    async def status(store):
        return Status("fake", "0", store.server.cluster_id, 1, 1, store.server.revision, 600, 600, 1000)

    monkeypatch.setattr(FakeStore, "status", status)
    monkeypatch.setattr(host_warnings, "CHECK_INTERVAL_S", 0.25)
    monkeypatch.setattr(idle, "IDLE_AFTER_S", 0.0)
    await active(orchestrators, "orch-1")
    for key in orchestrators.world.server.below(KEYS.agents_prefix):
        if (agent := KEYS.parse(key)).role != "orchestrator":
            orchestrators.world.declare(agent.role, agent.name, IDLE_CAPABILITY)
    items = orchestrators.world.server.items
    await eventually(lambda: b"etcd-history" in items[KEYS.agent("orchestrator", "orch-1")].value, "the warning")
    await eventually(lambda: KEYS.idle_permit("node", "gw-a") in items, "the permit")


async def test_orchestrator_keeps_reporting_a_rejected_store(orchestrators: Orchestrators) -> None:
    """The report must outlast the lease, because the operator needs it in order to accept the store."""
    await active(orchestrators, "orch-1")
    server, key = orchestrators.world.server, KEYS.agent("orchestrator", "orch-1")
    server.commit([Put(KEYS.meta, encode(Meta("another")))])
    server.end_lease(server.items[key].lease)

    def refuses() -> bool:
        kv = server.items.get(key)
        return kv is not None and bool(decode(kv.value, AgentRecord, key).refuses)

    await eventually(refuses, "the refusal")
    await asyncio.sleep(8.0)
    assert refuses()


async def test_stopping_leader_resigns_and_a_follower_takes_over(orchestrators: Orchestrators) -> None:
    await active(orchestrators, "orch-1", "orch-2")
    first = orchestrators.leader()
    assert first is not None
    orchestrators.asked[first].set()
    assert await asyncio.wait_for(orchestrators.tasks[first], 10) == 0
    assert KEYS.agent("orchestrator", first) not in orchestrators.world.server.items
    await eventually(lambda: orchestrators.leader() not in (None, first), "the other leads")


async def test_store_outage_longer_than_a_lease_causes_no_move(orchestrators: Orchestrators) -> None:
    owner = await active(orchestrators, "orch-1", "orch-2")
    history = orchestrators.world.history()
    orchestrators.agents_beat = False
    for store in orchestrators.stores.values():
        store.reachable = False
    await asyncio.sleep(4.0)
    orchestrators.agents_beat = True
    for store in orchestrators.stores.values():
        store.reachable = True
    await eventually(lambda: orchestrators.leader() is not None, "somebody leads again")
    await asyncio.sleep(1.0)
    assert orchestrators.state() == ("ActiveHealthy", owner)
    assert orchestrators.world.history() == history
    orchestrators.world.power_cut(owner)
    await eventually(lambda: orchestrators.state() == ("ActiveHealthy", other(owner)), "it works again")


async def test_a_leader_that_was_cut_off_alone_comes_back_as_a_follower(orchestrators: Orchestrators) -> None:
    owner = await active(orchestrators, "orch-1", "orch-2")
    first = orchestrators.leader()
    assert first is not None
    orchestrators.stores[first].reachable = False
    await eventually(lambda: orchestrators.leader() not in (None, first), "the other leads")
    second = orchestrators.leader()
    orchestrators.stores[first].reachable = True
    await eventually(lambda: KEYS.agent("orchestrator", first) in orchestrators.world.server.items, "it is back")
    orchestrators.world.power_cut(owner)
    await eventually(lambda: orchestrators.state() == ("ActiveHealthy", other(owner)), "the failover")
    assert orchestrators.leader() == second
    assert not orchestrators.tasks[first].done()


async def test_removing_a_manifest_under_a_running_leader_deletes_its_pool(orchestrators: Orchestrators) -> None:
    await active(orchestrators, "orch-1")
    folder = orchestrators.folder / "manifests"
    group, _, _pool = MANIFESTS.partition("---")
    (folder / "all.yaml").write_text("half a fi: [")
    await asyncio.sleep(0.6)
    assert orchestrators.state()[0] == "ActiveHealthy", "half a file deletes nothing"
    (folder / "all.yaml").write_text(group)
    await eventually(lambda: orchestrators.state() == ("", None), "the pool is gone")
    await eventually(
        lambda: not [key for key in orchestrators.world.keys_under() if key.endswith("/web")], "the last key"
    )


@pytest.mark.quick
@pytest.mark.parametrize("wrapped", [False, True], ids=["plain", "from a task group"])
def test_known_fatal_error_becomes_an_exit_code(wrapped: bool) -> None:
    async def fails() -> int:
        error = StoreError("etcd: wrong password")
        raise ExceptionGroup("tasks", [ExceptionGroup("inner", [error])]) if wrapped else error

    assert run(fails()) == UNREACHABLE


@pytest.mark.quick
def test_unexpected_daemon_error_propagates() -> None:
    async def fails() -> int:
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        run(fails())


async def test_status_is_built_off_the_event_loop_from_one_snapshot(
    orchestrators: Orchestrators, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """With a thousand pools it takes long enough to hold up a failover."""
    await active(orchestrators, "orch-1")
    made: list[bool] = []

    def beside(module: object, name: str) -> None:
        real = getattr(module, name)

        def build(items: dict[str, KeyValue], *arguments: object, **named: object) -> object:
            made.append(threading.current_thread() is not threading.main_thread())
            before = dict(items)
            time.sleep(0.6)  # agents and replicas beat meanwhile
            assert items == before
            return real(items, *arguments, **named)

        monkeypatch.setattr(module, name, build)

    beside(view, "status")
    beside(fsm_dump, "dump")
    socket = tmp_path / "orch-1" / "orch-1.sock"
    status = await asyncio.to_thread(query_admin, socket, {"cmd": "status"})
    dump = await asyncio.to_thread(query_admin, socket, {"cmd": "dump", "history": 1})
    assert await asyncio.to_thread(query_admin, socket, {"cmd": "etcd"}) == {"members": 1, "silent": []}
    assert made == [True, True]
    assert [pool["name"] for pool in status["pools"]] == [machine["name"] for machine in dump["machines"]] == ["web"]


async def test_status_page_is_opt_in_and_matches_the_admin_socket(
    orchestrators: Orchestrators,
) -> None:
    manifests = str(orchestrators.folder / "manifests")
    ports = dict(zip(("orch-1", "orch-2"), free_ports(2), strict=True))
    for name, port in ports.items():
        http = {"listen": f"127.0.0.1:{port}", **({"page": True} if name == "orch-1" else {})}
        await orchestrators.start(name, manifests=manifests, http=http)
    await eventually(lambda: orchestrators.state()[0] == "ActiveHealthy", "the pool is placed")

    async def get(name: str, path: str) -> bytes:
        reader, writer = await asyncio.open_connection("127.0.0.1", ports[name])
        writer.write(f"GET {path} HTTP/1.1\r\nHost: {name}\r\n\r\n".encode())
        answer = await reader.read()
        writer.close()
        return answer

    shown = json.loads((await get("orch-1", "/status.json")).partition(b"\r\n\r\n")[2])
    known = await asyncio.to_thread(query_admin, orchestrators.folder / "orch-1" / "orch-1.sock", {"cmd": "status"})
    assert shown["told_by"] == "orch-1"
    assert [(pool["name"], pool["owner"]) for pool in shown["pools"]] == [("web", known["pools"][0]["owner"])]
    assert [story["machine"] for story in shown["stories"]] == ["web"]
    assert b" 200 OK" in await get("orch-1", "/")
    assert [b" 404 " in await get("orch-2", path) for path in ("/", "/status.json")] == [True, True]
