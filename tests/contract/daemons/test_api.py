"""`orchestrator.api` and the example of its page, against a real etcd and orchestrator. The kernels are fakes."""

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import pytest
import yaml

from orchestrator import api
from orchestrator.config.orchestrator import OrchestratorConfig
from orchestrator.daemons import orchestrator
from orchestrator.store.etcd.client import EtcdStore
from tests.contract.daemons.network import DEVICES, Network
from tests.support.agents.fakes import RealClock
from tests.support.cli.documents import assert_conforms
from tests.support.daemons.replicas import MANIFESTS
from tests.support.etcd.cluster import EtcdCluster, running
from tests.support.repository.pages import read_page
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.smoke]


@pytest.fixture
def cluster() -> Iterator[EtcdCluster]:
    with running(1) as made:
        yield made


@pytest.fixture
async def config(cluster: EtcdCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Path]:
    """The CLI configuration of a running site, whose pool `web` has an owner and a standby."""
    (tmp_path / "manifests").mkdir()
    (tmp_path / "manifests" / "all.yaml").write_text(MANIFESTS)
    network, stop = Network(tmp_path), asyncio.Event()
    monkeypatch.setattr(orchestrator, "shutdown_event", lambda: stop)
    monkeypatch.setattr("orchestrator.daemons.replica.tune_gc", lambda: None)
    async with AsyncExitStack() as stack:
        etcd = {"endpoints": cluster.endpoints}
        store = EtcdStore(etcd["endpoints"], RealClock())
        stack.push_async_callback(store.close)
        monkeypatch.setattr(network, "client", lambda: store)
        await stack.enter_async_context(network.edge.running())
        for name in DEVICES:
            await network.power_on(name)
            stack.push_async_callback(network.power_cut, name)
        folders = {"state_dir": str(tmp_path / "orch"), "run_dir": str(tmp_path / "orch")}
        settings = {"name": "orch-1", "etcd": etcd, "http": {"listen": None}, "manifests": str(tmp_path / "manifests")}
        leading = asyncio.create_task(orchestrator.main(OrchestratorConfig.model_validate(settings | folders)))
        stack.push_async_callback(asyncio.wait_for, leading, 30)
        stack.callback(stop.set)
        stack.callback(asyncio.create_task(network.play()).cancel)
        path = tmp_path / "cli.yaml"
        path.write_text(yaml.safe_dump({"etcd": etcd}))
        await eventually(lambda: asyncio.to_thread(is_healthy, api.Client(path)), within_s=60, interval_s=0.2)
        yield path


def is_healthy(client: api.Client) -> bool:
    with suppress(api.BgplbError):
        status = client.status("web")
        return status["verdict"]["word"] == "OK" and status["pools"][0]["standby"] is not None
    return False


async def test_python_api_example_moves_a_pool_and_prints_the_documented_output(config: Path) -> None:
    page = read_page("docs/reference/python.md").section("Example")
    (program,), (output,) = page.blocks("python"), page.blocks("text")
    before = await asyncio.to_thread(api.Client(config).status)
    assert_conforms(before, api.Status)
    if before["pools"][0]["owner"] == "gw-b":
        output = output.replace("gw-a", "\0").replace("gw-b", "gw-a").replace("\0", "gw-b")

    async def run(pool: str) -> tuple[int, str, str]:
        command = [sys.executable, "-c", program, pool, str(config)]
        done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=120)
        return done.returncode, done.stdout, done.stderr

    assert await run("web") == (0, output, "")
    after = await asyncio.to_thread(api.Client(config).status)
    assert after["pools"][0]["owner"] == before["pools"][0]["standby"]
    assert_conforms(after, api.Status)
    assert await run("mail") == (api.ExitCode.NOT_FOUND, "", "there is no pool 'mail'; known pools: web\n")


EMBEDDING_PROGRAM = """
import asyncio, multiprocessing, sys
from orchestrator.api import BgplbError, Client

def read(name):
    return client.status(name)["pools"][0]

async def move(to):
    transitions = client.watch_history("web", interval_s=0.1)
    return client.move("web", to=to, reason="from a notebook")["owner"] == to, next(transitions)["to"]

client, loop = Client(sys.argv[1]), asyncio.new_event_loop()
asyncio.set_event_loop(loop)
standby = read("web")["standby"]
print("same loop:", asyncio.get_event_loop() is loop)
with multiprocessing.get_context("fork").Pool(1) as workers:
    print("forked:", workers.apply_async(read, ["web"]).get(30)["name"])
    try:
        workers.apply_async(read, ["mail"]).get(30)
    except BgplbError as error:
        print(error.code.name, error)
print("moved:", *loop.run_until_complete(move(standby)))
loop.close()
"""


async def test_python_api_works_in_a_forked_worker_and_in_a_running_event_loop(config: Path) -> None:
    command = [sys.executable, "-c", EMBEDDING_PROGRAM, str(config)]
    done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=120)
    assert done.stdout.splitlines() == [
        "same loop: True",
        "forked: web",
        "NOT_FOUND there is no pool 'mail'; known pools: web",
        "moved: True Draining",
    ], done.stderr
    assert (done.returncode, done.stderr) == (0, "")


async def test_watch_history_misses_nothing_across_a_compaction_and_a_restart_of_etcd(
    config: Path, cluster: EtcdCluster
) -> None:
    def scenario() -> None:
        client = api.Client(config)
        watch, known = client.watch_history("web"), len(client.history("web"))
        client.move("web", to=client.status("web")["pools"][0]["standby"], reason="maintenance")
        expected = client.history("web")[known:]
        assert expected[0]["to"] == "Draining"
        cluster.compact(expected[-1]["revision"])
        cluster.kill(0)
        cluster.start(0)
        cluster.wait_ready(0)
        assert [next(watch) for _ in expected] == expected
        assert next(client.watch_history("web", after_revision=expected[0]["revision"])) == expected[1]

    await asyncio.to_thread(scenario)
