"""The live page in a real browser: it follows a real orchestrator, runs nothing of strangers, and says when it is old.

`BGPLB_PAGE_PNG=docs/page.png` draws the picture of docs/operations.md.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import yaml

from fsm.records import Request
from orchestrator.store.etcd import EtcdStore
from orchestrator.store.records import encode
from tests.agents.fakes import RealClock
from tests.contract.store.cluster import EtcdCluster, free_ports, running
from tests.wiring.box import BGPLB, REPOSITORY
from tests.wiring.browser import Page, browser
from tests.wiring.crowd import KEYS, Crowd
from tests.wiring.test_short_of_time import API, beside

PICTURE = os.environ.get("BGPLB_PAGE_PNG")
HOSTILE = "</p><script>document.title = 1</script><img src=x onerror='document.title = 1'>"
SPOIL = f"""(() => {{
  const spoilt = (value, key) => typeof value === "string" && key !== "at" ? {HOSTILE!r} + value
    : value && typeof value === "object" ? Array.isArray(value) ? value.map((one) => spoilt(one))
    : Object.fromEntries(Object.entries(value).map(([key, one]) => [key, spoilt(one, key)])) : value;
  show(spoilt(last));
  return [document.querySelectorAll("img").length, document.querySelectorAll("script").length,
    document.body.innerText.split("<img src=x").length > 20];
}})()"""
"""Every text of the last answer is made hostile, names included, as if all checks before had failed."""
AS_HTML = "(() => { try { document.body.innerHTML = '<b>'; } catch (error) { return error.name; } })()"


@pytest.fixture
def etcd() -> Iterator[EtcdCluster]:
    with running(1) as cluster:
        yield cluster


class Scene:
    """A real orchestrator that leads, agents of paper for two gateways and three pools, and its page in a browser."""

    def __init__(self, folder: Path, store: EtcdStore, endpoints: list[str]) -> None:
        self.folder, self.store, self.crowd = folder, store, Crowd(store, ("gw-a", "gw-b"))
        self.port = free_ports(1)[0]
        self.config = folder / "orch-1.yaml"
        settings = {
            "name": "orch-1",
            "etcd": {"endpoints": endpoints},
            "http": {"listen": f"127.0.0.1:{self.port}", "page": True},
            "manifests": str(self.manifests()),
            "state_dir": str(folder / "state"),
            "run_dir": str(folder / "run"),
        }
        self.config.write_text(yaml.safe_dump(settings))

    def manifests(self) -> Path:
        edge = {"name": "edge-1", "endpoint": "203.0.113.1", "asn": 64512}
        specs: dict[str, tuple[str, dict[str, Any]]] = {
            "group": ("EdgeGateway", {"edges": [edge], "gateways": ["gw-a", "gw-b"], "gatewayASN": 64513})
        }
        for number, name in enumerate(("web", "mail", "voice")):
            pool = {"aggregate": "192.0.2.0/24", "addresses": [f"192.0.2.{number}/32"], "gatewayRef": "group"}
            specs[name] = ("EIPPool", pool)
        objects = [
            {"apiVersion": API, "kind": kind, "metadata": {"name": name}, "spec": spec}
            for name, (kind, spec) in specs.items()
        ]
        path = self.folder / "manifests"
        path.mkdir()
        (path / "all.yaml").write_text(yaml.safe_dump_all(objects))
        return path

    @asynccontextmanager
    async def orchestrator(self) -> AsyncIterator[asyncio.subprocess.Process]:
        """Its process; ended with the block, if it was not before."""
        with (self.folder / "orch-1.log").open("wb") as log:
            command = [*BGPLB, "orchestrator", "--config", str(self.config)]
            process = await asyncio.create_subprocess_exec(*command, cwd=REPOSITORY, stdout=log, stderr=log)
        try:
            yield process
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()


async def follows(scene: Scene, page: Page) -> None:
    """The verdict changes on the page when it does in the orchestrator."""
    await page.until("document.title === 'OK - bgplb'")
    await scene.crowd.cut("gw-a")
    await page.until("document.title === 'DEGRADED - bgplb'")
    assert "gateway gw-a is dead" in await page.run("document.body.innerText")
    if PICTURE:
        await asyncio.sleep(3)
        (REPOSITORY / PICTURE).write_bytes(await page.picture(1280, 510))


async def runs_nothing(scene: Scene, page: Page) -> None:
    """What a stranger wrote is text, by the page's own care, and the browser would not take it for anything else."""
    order = Request("r1", "hold", "web", None, HOSTILE, "mallory", at_ms=1)
    await scene.store.put(KEYS.request("r1"), encode(order))
    await page.until(f"byId('reasons').innerText.includes({HOSTILE!r})")
    assert await page.run(SPOIL) == [0, 1, True]
    assert await page.run(AS_HTML) == "TypeError"
    await page.until("document.title === 'DEGRADED - bgplb'")


async def test_the_page_follows_runs_nothing_and_says_when_it_is_old(etcd: EtcdCluster, tmp_path: Path) -> None:
    store = EtcdStore(etcd.endpoints, RealClock())
    scene = Scene(tmp_path, store, etcd.endpoints)
    try:
        async with browser(tmp_path) as page, scene.orchestrator() as process, beside(scene.crowd.run()):
            address = f"http://127.0.0.1:{scene.port}"
            await page.until(f"fetch('{address}/healthz', {{mode: 'no-cors'}}).then(() => true, () => false)")
            await page.call("Page.navigate", url=f"{address}/")
            await follows(scene, page)
            await runs_nothing(scene, page)
            process.terminate()
            await page.until("document.title === 'NO ANSWER - bgplb'")
            shown = await page.run("document.body.innerText")
            assert "No update from orch-1 for " in shown and "s ago: DEGRADED: 3 of 3 pools served" in shown
    finally:
        await store.close()
