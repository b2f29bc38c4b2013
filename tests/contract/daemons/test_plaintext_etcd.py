"""An etcd without TLS on another address than loopback: a new site refuses it, and an existing one keeps it."""

import json
from typing import Any

import pytest

from orchestrator.client.errors import ExitCode
from tests.support.daemons.box import BGPLB, Box, Daemon

pytestmark = [pytest.mark.slow, pytest.mark.root]

ADDRESS = "10.99.0.1"
REMOTE = {"endpoints": [f"http://{ADDRESS}:2379"]}
META = "/bgplb/v1/meta"


@pytest.fixture
def host(box: Box) -> Box:
    box.run("ip", "address", "add", f"{ADDRESS}/32", "dev", "lo")
    box.etcd(ADDRESS)
    return box


def orchestrator(host: Box, name: str, **etcd: Any) -> Daemon:
    """Start an orchestrator without any state, as a pod does."""
    state_dir = host.folder / f"state-{name}"
    fields = {"name": name, "etcd": REMOTE | etcd, "state_dir": str(state_dir), "http": {"listen": None}}
    return host.bgplb("orchestrator", host.config("orchestrator", **fields))


def bgplb(host: Box, *words: str) -> Any:
    (config := host.folder / "cli.json").write_text(json.dumps({"etcd": REMOTE}))
    return host.run(*BGPLB, *words, "--config", str(config), check=False)


def test_a_new_site_does_not_start(host: Box) -> None:
    daemon = orchestrator(host, "orch-1")
    assert daemon.end() == ExitCode.BAD_INPUT
    assert daemon.events("ended")[0]["error"].startswith(
        f"etcd.endpoints: value 'http://{ADDRESS}:2379': must be https"
    )
    assert META not in host.stored()

    refused = bgplb(host, "etcd", "bootstrap-auth", "--node", "gw-a", "--enable")
    assert (refused.returncode, "etcd.allow_plaintext" in refused.stderr) == (ExitCode.BAD_INPUT, True)


def test_an_existing_site_keeps_its_store_and_has_one_problem(host: Box) -> None:
    founder = orchestrator(host, "orch-1", allow_plaintext=True)
    host.wait(lambda: META in host.stored(), "a site")
    meta = host.stored()[META]
    for name in ("orch-2", "orch-3"):
        orchestrator(host, name)

    def status() -> Any:
        return json.loads(bgplb(host, "status", "-o", "json").stdout)

    def problems() -> list[list[str]]:
        found = status()["verdict"].get("problems", ())
        return [each["ids"] for each in found if each["urgent"] and "etcd-plaintext" in each["ids"][0]]

    host.wait(lambda: problems() == [["etcd-plaintext/orch-2", "etcd-plaintext/orch-3"]], "one problem", 60)
    founder.terminate()
    host.wait(lambda: (status()["leader"] or {}).get("name") in ("orch-2", "orch-3"), "another leader", 60)
    assert host.stored()[META] == meta
