"""A site's real etcd cluster: first start, migration from release 0.2.0, and growth."""

import asyncio
import http.client
import json
import shutil
import signal
import subprocess
from contextlib import closing
from pathlib import Path

import pytest
from bgplb_lab.control import wait_for
from typer.testing import CliRunner

from orchestrator.cli.main import app
from orchestrator.client.environment import Environment
from orchestrator.client.errors import BgplbError
from orchestrator.config.sections import Etcd
from orchestrator.process.clock import BootClock
from orchestrator.site.description import ControlHost
from orchestrator.site.etcd.members import probe_port
from orchestrator.store import discovery
from orchestrator.store.connect import open_store
from orchestrator.store.etcd.ports import members_at_peer_port, tls_context
from orchestrator.store.known_members import FILE
from tests.contract.site.members import KEYS, WAIT_S, LoopbackSite, assert_gateway_is_confined, site
from tests.support import releases
from tests.support.waiting import until

__all__ = ["site"]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]
SECURE = {"etcd access": "ok", "etcd peers": "ok"}
OLD_INSTALL = """
import sys
from pathlib import Path
from orchestrator.cli.joining import read_machine
from orchestrator.site.machine import files_of

for bundle in Path(sys.argv[1]).glob("machines/orch-*.yaml"):
    etc = Path(sys.argv[1], bundle.stem)
    (etc / "manifests").mkdir(parents=True)
    for name, file in files_of(read_machine(bundle), etc).items():
        (etc / name).write_text(file.text)
"""


@pytest.fixture(scope="module")
def old_bgplb(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return Path(releases.install("0.2.0", tmp_path_factory.mktemp("release")))


def start_old_site(site: LoopbackSite, old_bgplb: Path, *numbers: int) -> None:
    site.describe(len(numbers))
    subprocess.run([old_bgplb, "site", "apply", site.file], check=True)
    subprocess.run([old_bgplb.with_name("python"), "-I", "-c", OLD_INSTALL, site.folder], check=True)
    for number in numbers:
        site.start(number)
    site.wait_serving(*numbers)


def doctor(site: LoopbackSite) -> dict[str, str]:
    """Return doctor's verdicts on etcd's exposure, with a gateway's certificate."""
    etc = site.folder / "doctor"
    etc.mkdir(exist_ok=True)
    (etc / "cli.yaml").write_text(json.dumps({"etcd": site.gateway().model_dump(mode="json")}))
    findings = json.loads(CliRunner().invoke(app, ["doctor", "-o", "json"], obj=Environment(etc=etc)).stdout)[
        "findings"
    ]
    print(findings)
    return {each["part"]: each["word"] for each in findings if each["part"] in SECURE}


def is_open(site: LoopbackSite, number: int, port: int) -> bool:
    return asyncio.run(probe_port([ControlHost(name="host", address=site.address(number))], port))["host"]


def wait_open(site: LoopbackSite, number: int, port: int) -> None:
    until(lambda: is_open(site, number, port), f"port {port} of member {number}", WAIT_S)


def http_status(site: LoopbackSite, method: str, path: str) -> int:
    etcd = site.gateway()
    context = tls_context(etcd.ca, etcd.cert, etcd.key)
    with closing(http.client.HTTPSConnection(site.address(1), 2379, context=context, timeout=WAIT_S)) as connection:
        connection.request(method, path)
        return connection.getresponse().status


def test_etcd_client_port_stays_closed_until_authentication_is_enabled(site: LoopbackSite) -> None:
    site.describe(3)
    site.apply()
    site.join(3)
    wait_for("a Raft log", lambda: next(site.folder.glob("orch-3/data/member/wal/*.wal"), None), WAIT_S)
    site.stop(3, signal.SIGKILL)  # an interrupted first start must resume
    until(lambda: not is_open(site, 3, 2380), "the member to exit", WAIT_S)
    site.start(3)
    wait_open(site, 3, 2380)
    assert not is_open(site, 3, 2379)
    site.join(2)
    for number in (2, 3):
        assert_gateway_is_confined(site, number)
    assert doctor(site) == SECURE
    pki = site.folder / "pki"
    for name, accepted in (("etcd-orch-1", True), ("bgplb-node-gw-a", False), ("root", False)):
        context = tls_context(pki / "ca.pem", pki / f"{name}.pem", pki / f"{name}.key")
        assert (members_at_peer_port(site.url(2, 2380), context) is not None) == accepted, name


def test_older_sites_etcd_peer_security_is_migrated_one_member_at_a_time(site: LoopbackSite, old_bgplb: Path) -> None:
    def restart(number: int) -> None:
        site.install(f"orch-{number}")
        site.stop(number)
        site.wait_serving(*{1, 2, 3} - {number})  # each mix of old and new settings must have a quorum
        site.start(number)
        site.wait_serving(number)

    start_old_site(site, old_bgplb, 1, 2, 3)
    assert doctor(site) == {"etcd access": "warn", "etcd peers": "warn"}
    for number in (1, 2, 3):
        assert f"round 1 of 2: run 'bgplb site join' on orch-{number}," in site.apply()
        restart(number)
    assert "last round" in site.apply()
    for number in (1, 2, 3):
        assert doctor(site) == {"etcd access": "ok", "etcd peers": "warn"}
        restart(number)
    assert doctor(site) == SECURE
    assert "peer port" not in site.apply()
    site.stop(3)
    site.wait_serving(1, 2)
    with pytest.raises(BgplbError, match="would lose its quorum: the member on orch-3 is down"):
        site.join(1)


@pytest.mark.chaos
def test_older_site_with_one_etcd_member_is_secured_in_one_round(site: LoopbackSite, old_bgplb: Path) -> None:
    start_old_site(site, old_bgplb, 1)
    assert is_open(site, 1, 2380)
    assert "last round" in site.apply()
    site.join(1)
    assert_gateway_is_confined(site, 1)
    assert not is_open(site, 1, 2380)


async def read_as_agent(etcd: Etcd, state_dir: Path) -> None:
    """Start discovery as an agent does, wait for its file, and read a key."""
    clock = BootClock()
    store = open_store(etcd, clock)
    task = asyncio.create_task(
        discovery.follow_members(store, state_dir, clock, lambda *_, **__: None, pace=None, own="")
    )
    try:
        await asyncio.to_thread(wait_for, "the member list", lambda: next(state_dir.glob(FILE), None), WAIT_S)
        await store.get(KEYS.meta)
    finally:
        task.cancel()
        await store.close()


def test_etcd_cluster_grows_from_one_member_to_three(site: LoopbackSite) -> None:
    site.describe(1)
    assert str(site.folder / "etcd-root.yaml") in json.loads(site.apply("-o", "json"))["changes"]
    site.join(1)
    assert_gateway_is_confined(site, 1)
    assert not is_open(site, 1, 2380)
    requests = ("GET", "/version"), ("GET", "/v2/keys"), ("POST", "/v3/maintenance/status"), ("GET", "/debug/pprof/")
    assert [http_status(site, *request) for request in requests] == [200, 404, 404, 404]
    gateway = site.gateway()
    assert gateway.discover

    site.describe(3)
    assert "to add orch-2, orch-3 to etcd" in site.apply()
    site.join(2)
    site.join(1)
    site.wait_serving(1)
    wait_open(site, 2, 2379)
    assert "to add orch-3 to etcd" in site.apply()
    assert not is_open(site, 2, 2380), "none is added until all are ready"
    site.join(3)
    wait_open(site, 3, 2379)
    grown, repeated = (json.loads(site.apply("-o", "json")) for _ in range(2))
    assert "etcd: 3 voting members" in grown["messages"]
    assert [(each["changed"], each["changes"]) for each in (grown, repeated)] == [(True, ["etcd members"]), (False, [])]
    assert doctor(site) == SECURE

    asyncio.run(read_as_agent(gateway, site.folder))
    site.stop(1)
    for number in (2, 3):
        assert_gateway_is_confined(site, number)
    asyncio.run(read_as_agent(gateway, site.folder))  # its only configured member is down


@pytest.mark.chaos
def test_etcd_member_that_lost_its_data_is_replaced_from_a_raft_snapshot(site: LoopbackSite) -> None:
    async def outrun_the_raft_log() -> None:
        store = open_store(site.gateway(), BootClock())
        for _ in range(550):
            await asyncio.gather(*(store.put(KEYS.heartbeat("node", "gw-a"), b"") for _ in range(20)))
        await store.close()

    if shutil.which("etcdctl") is None:
        pytest.skip("needs etcdctl")
    site.describe(3)
    site.apply()
    for number in (1, 2, 3):
        site.join(number)
    site.wait_serving(1, 2, 3)
    asyncio.run(outrun_the_raft_log())
    site.stop(1)
    shutil.rmtree(site.folder / "orch-1/data")
    site.wait_serving(2, 3)
    etcdctl = [
        "etcdctl",
        f"--endpoints={site.url(2)}",
        "--cacert=ca.pem",
        "--cert=root.pem",
        "--key=root.key",
        "member",
    ]
    rows = subprocess.check_output([*etcdctl, "list"], cwd=site.folder / "pki", text=True).splitlines()
    (lost,) = (row.split(",")[0] for row in rows if "etcd-orch-1" in row)
    subprocess.run([*etcdctl, "remove", lost], cwd=site.folder / "pki", check=True)
    site.join(1)
    wait_open(site, 1, 2379)
    assert "etcd: 3 voting members" in site.apply()
    site.stop(2)
    assert_gateway_is_confined(site, 1)


@pytest.mark.chaos
def test_etcd_cluster_grown_to_three_members_can_bootstrap_without_any_data(site: LoopbackSite) -> None:
    for size in (1, 3):
        site.describe(size)
        site.apply()
    for number in (3, 2, 1):
        site.join(number)
    for number in (1, 2, 3):
        assert_gateway_is_confined(site, number)
