"""The decisions of `bgplb upgrade` that need no host: turns, etcd's versions, and which files stay."""

import os
from dataclasses import replace
from datetime import UTC, date, datetime
from unittest.mock import AsyncMock

import pytest

from dataplane.errors import ProgramMissing
from orchestrator.build import Build
from orchestrator.client.errors import BgplbError
from orchestrator.config.etcd_service import BUNDLED, HOST
from orchestrator.doctor.host import check_age
from orchestrator.site import install
from orchestrator.site.description import ControlHost
from orchestrator.site.etcd import env_file, restore
from orchestrator.site.etcd import versions as etcd_versions
from orchestrator.site.etcd.settings import member_environment
from orchestrator.site.host_bundle import File
from orchestrator.site.upgrade import builds
from orchestrator.status.turns import Answer, answer, answer_key, ticket_key
from orchestrator.store.cache import StoreCache
from orchestrator.store.port import Change, KeyValue, Unavailable
from tests.unit.site.upgrade_site import KEYS, LeaderClock, status


def ticket(role, name, revision, lease=1):
    return KeyValue(ticket_key(KEYS, role, name), b"0.10.0", revision, 100 - revision, lease)


def test_the_oldest_leased_ticket_has_the_turn():
    queue = [ticket("node", "gw-b", 7), ticket("orchestrator", "server", 6), ticket("edge", "edge", 8)]
    stored = [
        *queue,
        ticket("node", "forever", 1, lease=0),
        KeyValue(KEYS.host_report("node", "upgrade"), b"", 2, 2, 1),
    ]
    waits = "server is being upgraded"
    assert [answer(KEYS, each, stored, status()).missing for each in queue] == [waits, "", waits]


@pytest.mark.parametrize(("role", "first"), [("orchestrator", 0), ("edge", 1), ("node", 2)])
def test_a_new_release_goes_to_orchestrators_then_edges(role, first):
    old, own = dict.fromkeys(("orchestrator", "edge", "node"), "0.9.0.dev0+s1"), ticket(role, "own", 1)
    found = answer(KEYS, own, [own], status(**old))
    assert (found.missing.count("-1"), found.yields) == (first, bool(first))
    assert not answer(KEYS, own, [own], status(orchestrator="0.11.0", edge="0.10.0+s2")).missing


@pytest.mark.parametrize("role", ["orchestrator", "node"])
def test_only_an_orchestrators_host_learns_why_the_site_is_not_ok(role):
    missing = answer(KEYS, ticket(role, "own", 1), [], status("OUTAGE")).missing
    assert "OUTAGE" in missing
    assert ("web" in missing) == (role == "orchestrator")


def test_an_owner_lets_a_waiting_standby_go_first_unless_it_has_begun():
    site = status() | {"gateways": [{"name": "gw-a", "carries": ["web"]}, {"name": "gw-b", "carries": []}]}
    owner, standby = queue = ticket("node", "gw-a", 1), ticket("node", "gw-b", 2)
    assert [answer(KEYS, each, queue, site).yields for each in (owner, standby)] == [True, False]
    assert not answer(KEYS, owner, [owner], site).missing
    assert not answer(KEYS, replace(owner, value=b""), queue, site).missing


async def test_a_gateway_waits_until_the_one_before_it_leaves_the_queue():
    clock = LeaderClock()
    async with clock.turn("gw-b") as second:
        async with clock.turn("gw-a") as first:
            await first.wait(1)
            with pytest.raises(BgplbError, match=r"gw-a is being upgraded.*nothing was restarted"):
                await second.wait(2)
            cache, stored = StoreCache(KEYS, 1), clock.etcd.items[answer_key(KEYS, "node", "gw-b")]
            assert not cache.apply([Change(stored.key, stored.value, 1, 1, 0)], 0) and not cache.problems
        await second.wait(1)
    await clock.sleep(0)
    assert not clock.etcd.items


async def test_a_gateway_that_gets_no_answer_does_not_block_the_servers():
    (clock := LeaderClock()).leads = False
    async with clock.turn("gw-a") as turn:
        with pytest.raises(BgplbError, match="orchestrators first"):
            await turn.wait(1)
        assert not clock.etcd.items


async def test_a_host_that_lets_others_go_first_gives_up_only_once_they_stall(monkeypatch):
    clock = LeaderClock()

    async def ask():
        return Answer("", f"host-{min(clock.now() // 8, 2):.0f} must be upgraded first", yields=True)

    async with clock.turn("gw-a") as turn:
        monkeypatch.setattr(turn, "_ask", ask)
        with pytest.raises(BgplbError, match="host-2"):
            await turn.wait(10)
    assert clock.now() == 2 * 8 + 10


async def test_an_agent_that_does_not_come_back_fails_the_upgrade_of_a_healthy_site(tmp_path):
    (socket := tmp_path / "agent.sock").touch()
    async with LeaderClock().turn("node-1", socket=socket) as turn:
        await turn.wait(1)
        socket.unlink()
        with pytest.raises(BgplbError, match=r"node daemon is not ready.*run this again"):
            await turn.wait(1)


async def test_an_orchestrators_host_needs_its_own_orchestrator():
    async with LeaderClock().turn("orch-1", "orchestrator") as turn:
        with pytest.raises(BgplbError, match="orchestrator daemon is not ready"):
            await turn.wait(1)


async def test_an_old_host_that_returns_while_an_orchestrators_host_waits_ends_the_upgrade_at_once(monkeypatch):
    clock = LeaderClock()
    async with clock.turn("orch-1", "orchestrator") as turn:
        monkeypatch.setattr(turn, "_read_status", lambda: status(node="0.6.0" if clock.now() >= 2 else "0.7.0"))
        with pytest.raises(BgplbError, match=r"node node-1 \(0.6.0\); nothing was restarted"):
            await turn.wait(600)
    assert clock.now() == 2


async def test_an_outage_of_etcd_is_printed_once(capsys, monkeypatch):
    clock, errors = LeaderClock(), (Unavailable(f"attempt {number}") for number in range(9))
    monkeypatch.setattr(type(clock.etcd.client()), "put", AsyncMock(side_effect=errors))
    async with clock.turn("gw-a") as turn:
        with pytest.raises(BgplbError, match="attempt 4"):
            await turn.wait(2)
    assert capsys.readouterr().out == "waiting: cannot use etcd: attempt 0\n"


@pytest.mark.parametrize(("minor", "fits"), [(4, False), (5, True), (6, True), (7, False)])
def test_a_member_needs_the_oldest_members_version_or_the_next(minor, fits):
    assert (not etcd_versions.mismatch((3, minor, 0), [(3, 6, 1), (3, 5, 16)])) == fits


@pytest.fixture
def minors(monkeypatch):
    """The minor version of each installed program."""

    async def installed(program):
        if program not in found:
            raise ProgramMissing(program, "", ())
        return 3, found[program], 0

    monkeypatch.setattr(etcd_versions, "installed", installed)
    found = {}
    return found


@pytest.mark.parametrize(
    ("programs", "tool"),
    [
        ({"etcd": 4, "etcdctl": 4, "bgplb-etcdutl": 5}, "etcdctl"),
        ({"etcd": 5, "etcdctl": 4}, "etcdctl"),
        ({"etcd": 7, "etcdctl": 4, "bgplb-etcdutl": 5}, "bgplb-etcdutl"),
        ({"etcd": 7, "etcdctl": 7, "etcdutl": 7, "bgplb-etcdutl": 5}, "etcdutl"),
    ],
)
async def test_the_closest_restore_tool_is_chosen(minors, programs, tool):
    minors |= programs
    assert await restore.choose_tool(HOST) == tool


@pytest.mark.parametrize("etcdctl", [4, 7])
async def test_etcd_37_is_not_restored_with_an_unfit_etcdctl(minors, etcdctl):
    minors |= {"etcd": 7, "etcdctl": etcdctl}
    with pytest.raises(BgplbError, match="nothing was changed"):
        await restore.choose_tool(HOST)


@pytest.mark.parametrize("edit", ["", "ETCD_LOG_LEVEL=warn\n"])
async def test_moving_etcds_settings_keeps_the_operators_edits(minors, tmp_path, monkeypatch, edit):
    monkeypatch.setattr(install, "_user", lambda _: (os.getuid(), os.getgid()))
    minors |= {"etcd": 4, "bgplb-etcd": 6}
    text = member_environment("a", [ControlHost(name="a", address="192.0.2.1")], tmp_path, None, wan=True)
    install.apply_change(tmp_path, install.plan_change(tmp_path, "a", {"etcd.env": File(text)}))
    (file := tmp_path / "etcd.env").write_text(text + edit)
    await env_file.adapt(tmp_path, BUNDLED)
    assert (settings := env_file.read_settings(file))["ETCD_DATA_DIR"] == str(BUNDLED.data_dir)
    assert [name for name in settings if "SKIP" in name] == ["ETCD_PEER_SKIP_CLIENT_SAN_VERIFICATION"]
    assert bool(install.plan_change(tmp_path, "a", {"etcd.env": File(text)}).changed) == bool(edit)
    await env_file.adapt(tmp_path, HOST)
    assert file.read_text() == text + edit


def test_a_build_stays_while_a_process_runs_from_it(tmp_path, monkeypatch):
    monkeypatch.setattr(builds, "HOME", home := tmp_path / "bgplb")
    monkeypatch.setattr(builds, "PROC", tmp_path)
    (process := tmp_path / "42").mkdir()
    (process / "cmdline").write_text("bird\0")
    (process / "exe").symlink_to(home / "builds/a/bin/bird (deleted)")
    for name in "abcd":
        (home / "builds" / name).mkdir(parents=True)
        builds.activate(home / "builds" / name)
    assert sorted(path.name for path in home.glob("builds/*")) == ["a", "c", "d"]
    assert builds.prune() == [home / "builds/a"]
    (process / "exe").unlink()
    builds.prune()
    assert list(home.glob("builds/*")) == [builds.installed()] == [home / "builds/d"]


@pytest.mark.parametrize(("day", "word"), [(1, "ok"), (2, "warn")])
def test_doctor_warns_of_parts_older_than_90_days(day, word):
    now_ms = datetime(2027, 4, day, tzinfo=UTC).timestamp() * 1000
    assert [each.word for each in check_age(Build(date(2027, 1, 1), {}), now_ms)] == [word]
