"""Real orchestrators and agent store sessions, each with its own etcd user."""

import asyncio
import json
import signal
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import aclosing, suppress
from pathlib import Path
from typing import Any, cast

import grpc
import pytest
import yaml

from dataplane.wireguard.keys import parking_key
from fsm.records import AgentRecord, EdgeReport, NodeReport
from orchestrator.agent.runtime import AgentRuntime
from orchestrator.agent.store_session import StoreSession
from orchestrator.config.edge_agent import EdgeAgentConfig
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.config.sections import AgentConfig
from orchestrator.daemons import agents
from orchestrator.process.clock import BootClock
from orchestrator.store.etcd.client import EtcdStore
from orchestrator.store.port import Change
from orchestrator.store.schema.keys import Keys
from orchestrator.store.session.election import ROLE
from orchestrator.store.stubs import etcd_pb2 as pb
from orchestrator.store.stubs import etcd_pb2_grpc as rpc
from tests.support.daemons.orchestrators import (
    OrchestratorProcesses,
)
from tests.support.etcd.guarded import PRINCIPAL_FLAGS, SecuredEtcd
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

KEYS = Keys()
LIMIT_S = 30.0
NESTED_TXN = b"\x22"
"""Field 4 of a `RequestOp`, which our stubs leave out."""


class StubAgent:
    """The minimal agent interface that a store session needs."""

    def __init__(self) -> None:
        self.delivered: list[Change] = []
        self.link: StoreSession | None = None
        self._turns = 0

    @property
    def progress(self) -> int:
        """A progress counter that always advances."""
        self._turns += 1
        return self._turns

    def on_desired(self, changes: tuple[Change, ...]) -> None:
        self.delivered += changes


@pytest.fixture
def orchestrators(auth_enabled: SecuredEtcd, tmp_path: Path) -> Iterator[OrchestratorProcesses]:
    made = auth_enabled.orchestrators(tmp_path)
    yield made
    made.close()


@pytest.fixture
async def root(auth_enabled: SecuredEtcd) -> AsyncIterator[EtcdStore]:
    """A root client of the store, which is emptied after the test."""
    store = auth_enabled.store("root")
    yield store
    for kv in (await store.list(KEYS.prefix)).items:
        await store.delete(kv.key)
    await store.close()


async def reach(condition: Callable[[], Any], orchestrators: OrchestratorProcesses, *tasks: asyncio.Task[None]) -> None:
    """Wait for a condition. Fails if a store session or an orchestrator ends meanwhile."""

    def checked() -> Any:
        orchestrators.check()
        for task in filter(asyncio.Task.done, tasks):
            task.result()
        return condition()

    await eventually(checked, condition.__name__, LIMIT_S, 0.05)


def start_session(
    shut: SecuredEtcd, role: str, name: str, folder: Path
) -> tuple[StubAgent, asyncio.Task[None], EtcdStore]:
    """Start a store session, wired as in a real agent."""
    section, state_dir = shut.section(f"bgplb-{role}-{name}"), folder / f"state-{role}"
    state_dir.mkdir()
    fields: dict[str, object] = {"name": name, "etcd": section, "state_dir": str(state_dir)}
    config: AgentConfig = (
        EdgeAgentConfig.model_validate(fields)
        if role == "edge"
        else NodeAgentConfig.model_validate({**fields, "lan": {"address": "10.10.0.11"}})
    )
    agent, store = StubAgent(), shut.store(f"bgplb-{role}-{name}")
    record = AgentRecord(name, role, f"i-{name}", "1", parking_key())
    link = agents.attach_store_session(config, store, BootClock(), lambda: record, cast(AgentRuntime, agent))
    report: object = EdgeReport("i") if role == "edge" else NodeReport("i", False)
    link.reports.set(KEYS.host_report(role, name), report)
    return agent, asyncio.create_task(link.run()), store


async def test_daemons_work_with_only_their_own_etcd_roles(
    auth_enabled: SecuredEtcd, root: EtcdStore, orchestrators: OrchestratorProcesses
) -> None:
    orchestrators.start("orch-1")
    edge, edge_task, edge_store = start_session(auth_enabled, "edge", "edge-1", orchestrators.folder)
    node, node_task, node_store = start_session(auth_enabled, "node", "gw-a", orchestrators.folder)
    tasks = (edge_task, node_task)
    try:

        async def both_received_config() -> bool:
            return bool(edge.delivered and node.delivered)

        await reach(both_received_config, orchestrators, *tasks)
        assert edge.delivered[0].key == KEYS.desired("edge", "edge-1", "group", "edge-gateway")
        for role, name in (("edge", "edge-1"), ("node", "gw-a")):
            for key in (KEYS.agent(role, name), KEYS.heartbeat(role, name), KEYS.host_report(role, name)):
                assert await root.get(key) is not None, key

        orchestrators.start("orch-2")

        async def follows() -> bool:
            return await root.get(KEYS.heartbeat(ROLE, "orch-2")) is not None

        await reach(follows, orchestrators, *tasks)
        await asyncio.sleep(1.5)  # some heartbeats of the follower, so that it may judge
        orchestrators.kill("orch-1")

        async def led_by_the_other() -> bool:
            kv = await root.get(KEYS.leader)
            return kv is not None and json.loads(kv.value)["name"] == "orch-2"

        await reach(led_by_the_other, orchestrators, *tasks)

        async def lease_of_the_dead_ended() -> bool:
            return await root.get(KEYS.agent(ROLE, "orch-1")) is None

        await reach(lease_of_the_dead_ended, orchestrators, *tasks)
        answer = auth_enabled.bgplb("status", "-o", "json", config=auth_enabled.config("bgplb-operator-alice", "cli"))
        assert json.loads(answer.stdout)["leader"]["name"] == "orch-2", answer.stderr
        answer = auth_enabled.bgplb(
            "gateway",
            "drain",
            "gw-a",
            "--no-wait",
            "--reason",
            "a test",
            config=auth_enabled.config("bgplb-operator-alice", "cli"),
        )
        assert answer.returncode in (0, 6), answer.stderr  # the leader's answer, whatever it says of the state
        orchestrators.check()
    finally:
        for task in tasks:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task
        await edge_store.close()
        await node_store.close()


async def test_running_daemon_survives_enabling_etcd_authentication(
    etcd_without_auth: SecuredEtcd, tmp_path: Path
) -> None:
    """Its configuration already has credentials, which it does not use until etcd requires them."""
    folder = tmp_path / "daemons"
    running = etcd_without_auth.orchestrators(folder)
    store = etcd_without_auth.store("root")
    try:
        running.start("orch-1")

        async def beats() -> bool:
            return await store.get(KEYS.heartbeat(ROLE, "orch-1")) is not None

        await reach(beats, running)
        etcd_without_auth.bootstrap(*PRINCIPAL_FLAGS, "--enable")
        before = await store.get(KEYS.heartbeat(ROLE, "orch-1"))
        assert before is not None

        async def beats_on() -> bool:
            kv = await store.get(KEYS.heartbeat(ROLE, "orch-1"))
            return kv is not None and kv.mod_revision > before.mod_revision + 3

        await reach(beats_on, running)
        first = running.running["orch-1"].process
        first.send_signal(signal.SIGTERM)
        assert first.wait(10) == 0, (folder / "orch-1.log").read_text()
    finally:
        running.close()
        await store.close()


async def test_daemon_with_a_wrong_etcd_password_exits_5_without_printing_the_password(
    auth_enabled: SecuredEtcd, orchestrators: OrchestratorProcesses
) -> None:
    if auth_enabled.login == "certificate":
        pytest.skip("needs a log-in by password")
    wrong = auth_enabled.folder / "wrong-password"
    wrong.write_text("not the password\n")
    wrong.chmod(0o600)
    path = orchestrators.folder / "wrong.yaml"
    section = {**auth_enabled.section("bgplb-orchestrator-orch-1"), "password_file": str(wrong)}
    state = str(orchestrators.folder / "state")
    path.write_text(
        yaml.safe_dump(
            {"name": "orch-1", "etcd": section, "state_dir": state, "run_dir": state, "http": {"listen": None}}
        )
    )
    done = auth_enabled.bgplb("orchestrator", config=path)
    assert done.returncode == 5, done.stderr
    assert "log-in of 'bgplb-orchestrator-orch-1'" in done.stderr
    assert "not the password" not in done.stderr + done.stdout


def writes_outside_its_role(etcd: SecuredEtcd, user: str, key: str) -> bool:
    """Whether etcd takes a write that is nested in a second transaction."""
    write = pb.RequestOp(request_put=pb.PutRequest(key=key.encode(), value=b"{}"))
    inner = pb.TxnRequest(success=[write]).SerializeToString()
    request = pb.TxnRequest(success=[pb.RequestOp.FromString(NESTED_TXN + bytes([len(inner)]) + inner)])
    with etcd.session(user) as (channel, metadata):
        try:
            return bool(rpc.KVStub(channel).Txn(request, timeout=10, metadata=metadata).succeeded)
        except grpc.RpcError as error:
            assert error.code() is grpc.StatusCode.PERMISSION_DENIED
            return False


async def test_a_site_is_not_ok_exactly_if_its_etcd_lets_a_gateway_write_all_keys(
    auth_enabled: SecuredEtcd, root: EtcdStore, orchestrators: OrchestratorProcesses
) -> None:
    is_open = writes_outside_its_role(auth_enabled, "bgplb-node-gw-a", foreign := KEYS.request("foreign"))
    assert (await root.get(foreign) is not None) == is_open
    await root.delete(foreign)
    names = ("orch-1", "orch-2")
    for name in names:
        orchestrators.start(name)
    config = auth_enabled.config("bgplb-operator-alice", "operator")

    async def problems() -> list[list[str]] | None:
        status = json.loads((await asyncio.to_thread(auth_enabled.bgplb, "status", "-o", "json", config=config)).stdout)
        found = [
            x["ids"] for x in status["verdict"].get("problems", ()) if x["urgent"] and "etcd-version" in x["ids"][0]
        ]
        return found if status["leader"] else None

    async def is_judged() -> bool:
        return await problems() == [[f"etcd-version/{name}" for name in names]] * is_open

    await reach(is_judged, orchestrators)
    orchestrator = auth_enabled.store("bgplb-orchestrator-orch-1")
    async with aclosing(orchestrator):
        assert await orchestrator.versions() == {(await root.status()).version}
