"""`orchestrator.api` and the example of its page, against a real etcd and orchestrator. The kernels are fakes."""

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import pytest
import yaml

from orchestrator import api
from orchestrator.config.orchestrator import OrchestratorConfig
from orchestrator.store.etcd.client import EtcdStore
from orchestrator.wiring import orchestrator
from tests.agents.fakes import RealClock
from tests.cli.test_document import assert_conforms
from tests.contract.store.cluster import running
from tests.docs.pages import read_page
from tests.wiring.test_replicas import MANIFESTS
from tests.wiring.test_together import DEVICES, Network


@pytest.fixture
async def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Path]:
    """The CLI configuration of a running site, whose pool `web` has an owner and a standby."""
    (tmp_path / "manifests").mkdir()
    (tmp_path / "manifests" / "all.yaml").write_text(MANIFESTS)
    network, stop = Network(tmp_path), asyncio.Event()
    monkeypatch.setattr(orchestrator, "shutdown_event", lambda: stop)
    monkeypatch.setattr("orchestrator.wiring.replica.tune_gc", lambda: None)
    async with AsyncExitStack() as stack:
        etcd = {"endpoints": stack.enter_context(running(1)).endpoints}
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
        async with asyncio.timeout(60):
            while not await asyncio.to_thread(is_healthy, api.Client(path)):
                await asyncio.sleep(0.2)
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
    assert await run("mail") == (api.ExitCode.NOT_FOUND, "", "there is no pool 'mail'; 'bgplb status' lists all\n")
