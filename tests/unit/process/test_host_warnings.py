"""Warnings about certificates, renewal, conntrack, disk and quota: when they begin and end, and what status says."""

from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from dataplane.host import usage
from fsm.records.host import HostWarning
from orchestrator.config.edge_agent import EdgeAgentConfig
from orchestrator.manifests.shared import ENABLED_FILE
from orchestrator.pki.folder import Folder
from orchestrator.process import etcd_warnings, host_warnings
from orchestrator.process.host_warnings import HostMonitor
from orchestrator.status.host_warnings import add_host_warnings
from orchestrator.store.port import Status
from tests.support.cli.fakes import InstantClock

ISSUED = datetime(2030, 1, 1, tzinfo=UTC)
MB = 2**20


class Host:
    """A server's configuration folder, with readings that the test sets."""

    def __init__(self, etc, monkeypatch):
        self.etc, self.day, self.entries, self.free_mb, self.db_mb, self.units = etc, 0, 0, 9000, 1, "active\nenabled"
        self.pki = Folder(etc)
        self.pki.create_ca(ISSUED, 3650)
        self.issue("bgplb-edge-a", 825)
        (etc / "joined.json").write_text("{}")
        (etc / "etcd.env").write_text("ETCD_DATA_DIR=/var/lib/etcd/bgplb\n")
        monkeypatch.setattr(usage, "conntrack", lambda: usage.Conntrack(self.entries, 8192))
        monkeypatch.setattr(usage, "disk", lambda _: usage.Disk(1, 20_000 * MB, self.free_mb * MB, 0, 0))
        monkeypatch.setattr(host_warnings, "run", self._systemctl)
        monkeypatch.setattr(host_warnings, "ETCD_DEFAULTS", etc / "defaults")
        files = {"ca": "ca.pem", "cert": "bgplb-edge-a.pem", "key": "bgplb-edge-a.key"}
        etcd = {"endpoints": ["https://192.0.2.1:2379"], **{key: str(etc / name) for key, name in files.items()}}
        self.config = EdgeAgentConfig.model_validate({"name": "a", "etcd": etcd})
        self.monitor = HostMonitor(self.config, self._wall_ms, self._status)

    def issue(self, name, days):
        self.pki.issue(self.pki.authority(ISSUED, days), name)

    def _wall_ms(self):
        return int((ISSUED + timedelta(days=self.day)).timestamp() * 1000)

    async def _systemctl(self, *_):
        return self.units

    async def _status(self):
        return SimpleNamespace(db_size_bytes=self.db_mb * MB)

    async def levels(self, reading, values):
        """For each value: None without a warning, otherwise whether it is urgent."""
        found = []
        for value in values:
            setattr(self, reading, value)
            found.append(next((each.urgent for each in await self.monitor.check()), None))
        return found


@pytest.fixture
def host(tmp_path, monkeypatch):
    return Host(tmp_path, monkeypatch)


@pytest.mark.parametrize("name", ["bgplb-edge-a", "etcd-a", "bgplb-operator-admin"])
async def test_certificate_expiry_warns_a_month_ahead_and_is_urgent_at_two_weeks(host, name):
    host.issue(name, 90)
    assert await host.levels("day", [59, 61, 75, 77, 91]) == [None, False, False, True, True]
    assert host.monitor.warnings[0].detail == f"the certificate {host.etc / name}.pem expired on 2030-04-01"
    host.issue(name, 825)
    assert await host.monitor.check() == ()


@pytest.mark.parametrize(
    ("is_idle", "reading", "value", "ticks"),
    [(False, "free_mb", 1, 1), (True, "free_mb", 1, 2), (True, "entries", 8192, 1)],
)
async def test_idle_site_checks_less_often_except_for_the_conntrack_table(host, is_idle, reading, value, ticks):
    slept = []

    async def sleep(seconds):
        if host.monitor.warnings or len(slept) > ticks:
            raise InterruptedError
        setattr(host, reading, value)
        slept.append(seconds)

    with pytest.raises(InterruptedError):
        await host.monitor.run(SimpleNamespace(now=lambda: sum(slept), sleep=sleep), lambda: is_idle)
    assert len(slept) == ticks


async def test_ca_expiry_warns_without_suggesting_renewal(host):
    host.issue("bgplb-edge-a", 5000)
    assert await host.levels("day", [3600, 3640]) == [None, True]
    assert "not renewed" in host.monitor.warnings[0].fix


async def test_short_lived_certificate_raises_an_expiry_warning_only_near_its_end(host):
    host.issue("bgplb-edge-a", 7)
    assert await host.levels("day", [0, 4, 6.5]) == [None, None, True]


async def test_resource_warnings_have_hysteresis(host):
    rising_and_falling = [None, False, False, True, True, False, None]
    assert await host.levels("entries", [6000, 6200, 5500, 7400, 6500, 5500, 4800]) == rising_and_falling
    assert await host.levels("free_mb", [1100, 1000, 1200, 200, 300, 400, 1400]) == rising_and_falling
    assert await host.levels("db_mb", [1400, 1500, 1300, 1900, 1600, 1300, 1000]) == rising_and_falling


async def test_host_resource_warning_texts_do_not_change_with_the_measured_values(host):
    host.entries, host.free_mb, host.db_mb = 7500, 200, 1900
    before = await host.monitor.check()
    assert [each.kind for each in before] == ["conntrack", "disk", "etcd-quota"]
    host.entries, host.free_mb, host.db_mb = 8000, 100, 2000
    assert await host.monitor.check() == before


async def test_etcd_quota_warning_uses_the_configured_quota(host):
    (host.etc / "defaults").write_text(f"ETCD_QUOTA_BACKEND_BYTES={8 * 2**30}\n")
    assert await host.levels("db_mb", [2000, 7500]) == [None, True]


@pytest.mark.parametrize(
    ("quota_mb", "expected"),
    [(2048, [None, False, True, True]), (0, [None, False, False, None]), (8192, [None] * 4), (-1, [None] * 4)],
    ids=["default", "unknown", "raised", "none"],
)
async def test_an_operators_own_etcd_is_judged_by_the_quota_that_it_reports(host, quota_mb, expected, monkeypatch):
    async def status():
        return Status("192.0.2.1:2379", "3.6.18", 1, 1, 1, 10**9, host.db_mb * MB, host.db_mb * MB, quota_mb * MB)

    (host.etc / "etcd.env").unlink()
    monkeypatch.setattr(etcd_warnings, "gauges", lambda *_: {})
    assert await host.levels("db_mb", [2000]) == [None], "agents leave it to the orchestrators"
    compacting = SimpleNamespace(status=status, has_revision=AsyncMock(return_value=False))
    space = etcd_warnings.EtcdSpace(compacting, host.config.etcd, InstantClock())
    host.monitor = HostMonitor(host.config, host._wall_ms, etcd_space=space)
    assert await host.levels("db_mb", [1400, 1500, 1900, 2100]) == expected


@pytest.mark.parametrize("state", ["inactive\nenabled", "active\ndisabled", "inactive\n"])
async def test_disabled_certificate_renewal_units_raise_a_warning_only_where_joining_is_set_up(host, state):
    host.units = state
    assert await host.monitor.check() == ()
    (host.etc / "join").mkdir()
    fixes = [each.fix for each in await host.monitor.check()]
    assert fixes == [f"systemctl enable --now {unit}" for unit in ("bgplb-renew.timer", "bgplb-join.socket")]


async def test_a_stopped_sync_service_raises_a_warning_on_a_server_that_shares_its_files(host):
    host.units = "inactive\nenabled"
    (host.etc / ENABLED_FILE).touch()
    assert [each.fix for each in await host.monitor.check()] == ["systemctl enable --now bgplb-sync"]


def test_status_lists_a_hosts_warning_once_with_its_fix():
    urgent, early = HostWarning("disk", "full", "delete", True), HostWarning("renewal", "off", "enable")
    found = add_host_warnings({"problems": ["other"]}, [("a", [urgent]), ("a", [urgent]), ("b", [early])])
    assert (found["problems"], found["notes"]) == (["other", "a: full; delete"], ["b: off; enable"])
    assert [each["host"] for each in found["warnings"]] == ["a", "b"]
    assert add_host_warnings({}, [("a", ())]) == {}
    shared = add_host_warnings({}, [("b", [early]), ("a", [early]), ("a", [early])])
    assert (shared["notes"], len(shared["warnings"])) == (["a, b: off; enable"], 2)


def test_disk_and_conntrack_usage_are_read_from_the_host(tmp_path):
    assert 0 < usage.disk(tmp_path / "not" / "yet").free_bytes <= usage.disk(tmp_path).size_bytes
    assert usage.conntrack(tmp_path) is None
    (tmp_path / "nf_conntrack_count").write_text("5\n")
    (tmp_path / "nf_conntrack_max").write_text("8192\n")
    assert usage.conntrack(tmp_path) == (5, 8192)
