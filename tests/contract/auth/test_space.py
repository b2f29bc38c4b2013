"""An operator's own etcd with TLS, access control and a small quota, as an orchestrator's user finds it."""

import asyncio
import json
from contextlib import aclosing, closing
from unittest.mock import AsyncMock, Mock

import pytest

from orchestrator.config.orchestrator import OrchestratorConfig
from orchestrator.doctor.conflicts import check_headroom
from orchestrator.doctor.finding import warn
from orchestrator.leader import compaction
from orchestrator.process import etcd_warnings
from orchestrator.process.clock import BootClock, wall_ms
from orchestrator.process.etcd_warnings import EtcdSpace
from orchestrator.process.host_warnings import HostMonitor
from orchestrator.store.connect import open_store
from orchestrator.store.port import Refused
from tests.support.cli.fakes import KEYS, InstantClock
from tests.support.etcd.cluster import need_etcd
from tests.support.etcd.compacting_site import MIN_REVISIONS, Site
from tests.support.etcd.guarded import PRINCIPAL_FLAGS, SecuredEtcd
from tests.support.pinned import ETCD_TIERS, etcd_program
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

USER, QUOTA = "bgplb-orchestrator-orch-1", 8 << 20
ALL_VERSIONS = [pytest.param(kind, marks=marks) for kind, marks in ETCD_TIERS.items()]


@pytest.fixture
def version():
    return "bundled"


@pytest.fixture
def quota():
    return QUOTA


@pytest.fixture
def etcd(tmp_path, version, quota):
    need_etcd()
    made = SecuredEtcd(tmp_path, "certificate", etcd_program(version), more_flags=(f"--quota-backend-bytes={quota}",))
    with closing(made.cluster):
        made.cluster.start_all()
        made.bootstrap(*PRINCIPAL_FLAGS, "--enable")
        yield made


@pytest.fixture
async def root(etcd):
    async with aclosing(etcd.store("root")) as store:
        yield store


@pytest.fixture
async def store(etcd):
    async with aclosing(etcd.store(USER)) as made:
        yield made


def warnings_of(etcd, store):
    """Return a function that checks once more, and gives whether each warning about etcd is urgent."""
    config = OrchestratorConfig.model_validate({"name": "orch-1", "etcd": etcd.section(USER)})
    clock = InstantClock()
    monitor = HostMonitor(config, wall_ms, forwards=False, etcd_space=EtcdSpace(store, config.etcd, clock))

    async def check(after_s=10):
        clock.seconds += after_s
        return {each.detail: each.urgent for each in await monitor.check() if each.kind.startswith("etcd-")}

    return check


async def fill(root, share):
    """Write another program's history."""
    while (await root.status()).db_size_bytes < share * QUOTA:
        await root.put("/service/state", bytes(100_000))
        await asyncio.sleep(0.11)  # etcd commits every 0.1 s


@pytest.mark.parametrize("version", ALL_VERSIONS)
async def test_the_quota_is_learned_from_etcd_and_its_metrics_are_read_only_as_it_grows(etcd, root, store, monkeypatch):
    monkeypatch.setattr(etcd_warnings, "gauges", gauges := Mock(wraps=etcd_warnings.gauges))
    check = warnings_of(etcd, store)
    await fill(root, 0.5)
    assert [await check(3600) for _ in range(3)] == [{}] * 3
    assert gauges.call_count == (0 if (await store.status()).quota_bytes else 1)
    await fill(root, 0.7)
    assert await check() == {"etcd's database is approaching its 8 MB quota": False}
    await fill(root, 0.9)
    assert await check() == {"etcd's database has nearly reached its 8 MB quota": True}
    etcd.cluster.kill(0)
    etcd.cluster.add_flags(f"--quota-backend-bytes={4 * QUOTA}")
    etcd.cluster.start(0)

    async def has_ended():
        return not await check(60)

    await eventually(has_ended, "the warning ends with a higher quota")


async def test_the_metrics_stand_in_for_a_status_that_etcd_reserves_for_root(etcd, root, store):
    store.status = AsyncMock(side_effect=Refused("permission denied"))
    check = warnings_of(etcd, store)
    assert await check() == {}
    await fill(root, 0.7)
    assert (await check(), store.status.await_count) == ({}, 1)
    assert await check(600) == {"etcd's database is approaching its 8 MB quota": False}


@pytest.mark.parametrize("quota", [1 << 20])
async def test_heartbeats_that_nobody_compacts_are_reported_before_the_quota_is_near(etcd, root, store):
    check, key = warnings_of(etcd, store), KEYS.heartbeat("orchestrator", "orch-1")
    while not (found := await check()):
        await asyncio.gather(*(store.put(key, b'{"schema":1,"seq":1000,"progress":1000}') for _ in range(50)))
    assert found == {"etcd keeps so much history that it is going to reach its quota": True}
    await root.compact((await root.status()).revision)
    assert await check() == {}


@pytest.mark.parametrize(("version", "may_compact"), [("packaged", True), ("bundled", False)])
async def test_a_user_that_sees_only_our_keys_compacts_unless_etcd_reserves_that(store, may_compact, monkeypatch):
    monkeypatch.setattr(compaction, "MIN_REVISIONS", MIN_REVISIONS)
    store.compact = AsyncMock(wraps=store.compact)
    async with Site(store) as site:
        await site.start()
        heads = [await site.round() for _ in range(3)]
        outcome = await site.oldest(), store.compact.await_count, site.reasons
    assert outcome == ((heads[1], 2, []) if may_compact else (1, 1, ["only etcd's role root may compact"]))


async def test_status_and_doctor_name_the_quota_and_its_fix(etcd, root, tmp_path):
    await fill(root, 0.9)
    config = tmp_path / "site" / "orch-1.yaml"

    def warnings():
        output = etcd.bgplb("status", "-o", "json", config=config).stdout
        return [each for each in json.loads(output or "{}").get("warnings", ()) if each["kind"] == "etcd-quota"]

    with closing(etcd.orchestrators(config.parent)) as orchestrators:
        orchestrators.start("orch-1")
        (warning,) = await eventually(warnings, "the warning", within_s=60, interval_s=1)
        assert warning["urgent"] and "etcdctl defrag" in warning["fix"]
    settings = OrchestratorConfig.model_validate({"name": "orch-1", "etcd": etcd.section(USER)})
    assert warn("etcd-quota", warning["detail"], warning["fix"]) in await check_headroom(
        settings, open_store, BootClock(), wall_ms
    )
