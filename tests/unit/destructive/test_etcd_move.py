"""`bgplb upgrade` moves etcd's data to another service, and deletes the old copy only once the new one serves."""

import shutil
from types import SimpleNamespace

import pytest

from dataplane.errors import DataplaneError
from orchestrator.client.errors import ExitCode
from orchestrator.config.etcd_service import etcd_service
from orchestrator.site import systemd
from orchestrator.site.etcd import alias, restore
from orchestrator.site.etcd.data_dir import previous_dir, restored_dir
from orchestrator.site.upgrade import etcd_move
from tests.unit.destructive.host import USERS, data_in, fail, refused, write, write_member

MEMBER = "ETCD_NAME=etcd-a", "ETCD_INITIAL_ADVERTISE_PEER_URLS=https://192.0.2.1:2380"
UPGRADE = [
    "lock /etc/bgplb",
    "write bgplb-move.conf",
    "write bgplb-move.conf",
    "systemctl daemon-reload",
    "systemctl enable --quiet bgplb-etcd.service",
    "sync",
    "systemctl stop bgplb-etcd.service etcd.service",
    "bgplb-etcdutl snapshot status /var/lib/bgplb-etcd/before-upgrade.new",
    "rename /var/lib/bgplb-etcd/before-upgrade.new /var/lib/bgplb-etcd/before-upgrade.db",
    "rename /var/lib/bgplb-etcd/data.restored /var/lib/bgplb-etcd/data",
    "write etcd.env",
    "systemctl start --no-block bgplb-etcd.service",
    "bgplb-etcd serves",
    "systemctl disable --quiet etcd.service",
    "delete /var/lib/etcd/bgplb",
    "delete /etc/systemd/system/etcd.service.d/bgplb.conf",
    "delete /etc/systemd/system/etcd.service.d/bgplb-move.conf",
    "delete /etc/systemd/system/bgplb-etcd.service.d/bgplb-move.conf",
    "systemctl daemon-reload",
    "unlock /etc/bgplb",
]


@pytest.fixture
def old(host):
    host.run_member(host.old, *MEMBER)
    return host


@pytest.fixture
def new(host):
    host.run_member(host.new, *MEMBER)
    return host


async def upgrade(host):
    await etcd_move.move(host.env, host.old, host.new)


async def test_the_old_data_goes_only_after_the_new_etcd_serves(old):
    write(old.old.data_dir / "member/wal/1.tmp")
    write_member(old.root / "var/lib/etcd/default", "the operator's")
    await upgrade(old)
    assert old.events == UPGRADE
    assert old.files("var/lib/bgplb-etcd") == {"before-upgrade.db", "data/member/snap/db", "data/member/wal/0.wal"}
    snapshot = etcd_move.snapshot_path(old.new)
    assert (data_in(old.new.data_dir), snapshot.read_text(), snapshot.stat().st_mode & 0o777) == ("site", "site", 0o600)
    assert data_in(old.root / "var/lib/etcd/default") == "the operator's"
    assert not list((old.root / "etc/systemd/system").iterdir()) and not etcd_move.is_unfinished()
    assert not old.reports and old.clock.now() < 1001


async def test_a_power_cut_at_any_point_leaves_one_service_that_can_start_on_complete_data(old):
    def can_start(service):
        guard = old.root / f"etc/systemd/system/{service.unit}.d/bgplb-move.conf"
        if old.units[service.name]["UnitFileState"] != "enabled" or not guard.exists():
            return old.units[service.name]["UnitFileState"] == "enabled"
        *_, line, file = guard.read_text().split()
        assert f"[Service]\nExecCondition=grep -qx {line} {old.etc}/etcd.env\n" in guard.read_text()
        return line in (old.root / file).read_text().split()

    def check():
        (service,) = filter(can_start, (old.old, old.new))
        assert service == etcd_service() and data_in(service.data_dir) == "site"

    def check_commit():
        copy = old.new.data_dir, *old.new.data_dir.rglob("*")
        assert {old.owner(each) for each in copy} == {USERS["bgplb-etcd"]} and etcd_move.is_unfinished()
        assert {x.stat().st_ino for x in (*copy, copy[0].parent, etcd_move.snapshot_path(old.new))} <= {*old.flushed}
        assert old.flushed[copy[0].parent.stat().st_ino] > old.events.index(UPGRADE[9])

    old.before("", check, once=False)
    old.before("write etcd.env", check_commit)
    await upgrade(old)


@pytest.mark.parametrize("step", UPGRADE[3:11])
async def test_after_a_failure_before_the_commit_the_old_etcd_serves_its_data_again(old, step):
    old.before(step, fail)
    with pytest.raises(OSError, match="No space"):
        await upgrade(old)
    assert old.only("etcd ", "bgplb-etcd ") == ["etcd serves"] and data_in(old.old.data_dir) == "site"
    assert old.files("var/lib/bgplb-etcd") <= {"before-upgrade.db"}
    assert old.files("etc/systemd/system") == {"etcd.service.d/bgplb.conf"}
    assert old.units["bgplb-etcd"]["UnitFileState"] == "disabled"


@pytest.mark.parametrize(("step", "partial"), [(8, "before-upgrade.new"), (9, "data.restored")])
async def test_a_failed_copy_is_deleted_before_etcd_needs_the_space(old, step, partial):
    old.before(UPGRADE[step], fail)
    with pytest.raises(OSError, match="No space"):
        await upgrade(old)
    assert old.events[step:][:2] == [f"delete /var/lib/bgplb-etcd/{partial}", "systemctl start --no-block etcd.service"]


async def test_the_old_data_stays_until_a_later_run_sees_the_new_etcd_serve(old):
    write_member(previous_dir(old.old.data_dir), "earlier")
    old.broken.add("bgplb-etcd")
    with refused(ExitCode.TIMED_OUT, "does not serve after 90 s"):
        await upgrade(old)
    assert not old.only("delete", "systemctl disable") and etcd_move.is_unfinished() and old.clock.now() >= 1090
    old.broken.clear()
    old.events.clear()
    await etcd_move.finish(old.env)
    assert old.events == [*UPGRADE[11:15], "delete /var/lib/etcd/bgplb.previous", *UPGRADE[15:-1]]


async def test_a_damaged_database_replaces_no_snapshot_and_is_not_moved(old):
    write_member(old.old.data_dir, "damaged")
    snapshot = write(etcd_move.snapshot_path(old.new), "earlier")
    with pytest.raises(DataplaneError):
        await upgrade(old)
    assert snapshot.read_text() == "earlier" and etcd_service() == old.old and data_in(old.old.data_dir)


@pytest.mark.parametrize("state", ["active", "activating", "deactivating"])
async def test_a_copy_is_discarded_if_the_old_etcd_was_started_meanwhile(old, state):
    old.before(UPGRADE[9], lambda: old.units["etcd"].update(ActiveState=state))
    with refused(ExitCode.REFUSED, "started during the copy"):
        await upgrade(old)
    assert (data_in(old.old.data_dir), data_in(old.new.data_dir), etcd_service()) == ("site", None, old.old)


async def test_an_old_etcd_that_fails_as_it_stops_is_moved(old):
    old.broken.add("etcd")
    await upgrade(old)
    assert old.events == UPGRADE


@pytest.mark.parametrize("fits", [False, True])
async def test_nothing_is_stopped_without_space_for_the_log_and_two_databases(old, fits):
    free = {old.new.data_dir.parent: 256 * 2**20 + len("log") + 2 * len("site") - (not fits)}
    old.patch(shutil, "disk_usage", lambda folder: SimpleNamespace(free=free[folder]))
    if fits:
        await upgrade(old)
    else:
        with refused(ExitCode.PREREQUISITE, "256 MiB free in .*bgplb-etcd"):
            await upgrade(old)
    assert old.events == (UPGRADE if fits else [UPGRADE[0], UPGRADE[-1]])


@pytest.mark.parametrize("has_previous", [False, True])
async def test_a_revert_keeps_the_last_data_that_served_until_etcd_serves_again(new, has_previous):
    write_member(new.old.data_dir, "last served")
    write(restored_dir(new.old.data_dir) / "partial")
    write(etcd_move.snapshot_path(new.old).with_suffix(".new"), "partial")
    if has_previous:
        write_member(previous_dir(new.old.data_dir), "older")
    new.broken.add("etcd")
    with refused(ExitCode.TIMED_OUT, "does not serve"):
        await etcd_move.move(new.env, new.new, new.old)
    folders = new.new.data_dir, new.old.data_dir, previous_dir(new.old.data_dir)
    assert [*map(data_in, folders)] == ["site", "site", "last served"]
    assert (new.root / "var/lib/bgplb-etcd/before-revert.db").read_text() == "site"


async def test_a_revert_takes_the_alias_away_first_and_keeps_the_drop_in(new):
    await alias.add()
    new.events.clear()
    await etcd_move.move(new.env, new.new, new.old)
    assert new.events[1] == "delete /usr/local/lib/systemd/system/etcd.service"
    assert new.only("systemctl disable") == ["systemctl disable --quiet bgplb-etcd.service"]
    assert (data_in(new.old.data_dir), data_in(new.new.data_dir)) == ("site", None)
    assert new.files("etc/systemd/system") == {"etcd.service.d/bgplb.conf"}
    assert "etcd prepare" in (new.root / "etc/systemd/system/etcd.service.d/bgplb.conf").read_text()


@pytest.mark.parametrize("other", ["alias", "missing"])
async def test_a_unit_that_is_an_alias_or_missing_is_not_disabled(new, other):
    if other == "alias":
        await alias.add()
    else:
        new.units["etcd"]["LoadState"] = "not-found"
    await etcd_move.finish(new.env)
    assert not new.only("systemctl disable") and data_in(new.new.data_dir) == "site"


async def test_a_restart_is_over_only_when_the_new_process_serves(new):
    await etcd_move.start(new.env, "restart")
    assert new.events == ["systemctl restart --no-block bgplb-etcd.service", "bgplb-etcd serves"]


async def test_both_users_can_read_the_keys_until_the_new_etcd_serves(host):
    keys = write(host.etc / "client.key"), write(host.etc / "peer.key")
    host.run_member(host.old, f"ETCD_KEY_FILE={keys[0]}", f"ETCD_PEER_KEY_FILE={keys[1]}")
    seen = []
    for event in ("sync", "bgplb-etcd serves", "unlock"):
        host.before(event, lambda: seen.append({(host.owner(x), x.stat().st_mode & 0o777) for x in keys}))
    await upgrade(host)
    assert seen == [{((101, 202), 0o640)}, {((101, 202), 0o640)}, {((102, 202), 0o600)}]


@pytest.mark.parametrize(
    ("ours", "theirs", "after", "notes"),
    [("A=1", None, "A=1", 0), ("A=1", "B=2", "B=2", 1), ("A=1", "A=1\nB=2", "A=1\nB=2", 0), ("# A=1", None, None, 0)],
)
async def test_the_operators_settings_are_copied_but_overwrite_none(old, ours, theirs, after, notes):
    write(old.old.defaults, ours)
    if theirs:
        write(old.new.defaults, theirs)
    await upgrade(old)
    assert (old.new.defaults.read_text() if old.new.defaults.exists() else None, len(old.reports)) == (after, notes)


async def test_a_link_in_the_data_is_copied_as_a_link_and_its_target_keeps_its_owner(old):
    (old.old.data_dir / "link").symlink_to(target := write(old.root / "elsewhere"))
    await upgrade(old)
    assert (old.new.data_dir / "link").is_symlink() and old.owner(target) is None and target.exists()


@pytest.mark.parametrize("serves", [False, True])
async def test_converted_data_is_tried_on_unknown_ports_before_it_replaces_the_original(new, serves):
    new.restored_data_serves, token = serves, "ours" if serves else "etcd-cluster"
    new.run_member(new.new, *MEMBER, *["ETCD_INITIAL_CLUSTER_TOKEN=ours"] * serves)
    if serves:
        await etcd_move.move(new.env, new.new, new.old, convert=True)
    else:
        with refused(ExitCode.CHECK_FAILED, "does not serve the data"):
            await etcd_move.move(new.env, new.new, new.old, convert=True)
    assert new.only("bgplb-etcdutl snapshot restore", "try") == [
        "bgplb-etcdutl snapshot restore /var/lib/bgplb-etcd/data/member/snap/db --skip-hash-check "
        "--data-dir=/var/lib/etcd/bgplb.restored --name=etcd-a --initial-cluster=etcd-a=https://192.0.2.1:2380 "
        f"--initial-advertise-peer-urls=https://192.0.2.1:2380 --initial-cluster-token={token}",
        "try etcd as etcd on /var/lib/etcd/bgplb.restored",
    ]
    assert {new.trials[0][f"ETCD_LISTEN_{kind}_URLS"] for kind in ("CLIENT", "PEER")} == {"https://127.0.0.1:0"}
    assert [*map(data_in, (new.new.data_dir, new.old.data_dir))] == (
        [None, "restored site"] if serves else ["site", None]
    )
    assert not serves or new.owner(new.old.data_dir / restore.DATABASE) == USERS["etcd"]


@pytest.mark.parametrize("state", ["loaded", "not-found"])
async def test_the_alias_is_added_while_both_units_are_stopped_and_counts_as_a_move(new, state):
    new.units["etcd"]["LoadState"] = state
    seen, guard = [], systemd.UNIT_FOLDER / "bgplb-etcd.service.d/bgplb-move.conf"
    new.before("systemctl stop", lambda: seen.append(etcd_move.is_unfinished() and guard.read_text()))
    await etcd_move.add_alias(new.env)
    stop = "systemctl stop bgplb-etcd.service" + " etcd.service" * (state == "loaded")
    assert new.only("lock", "systemctl stop", "write bgplb-alias", "bgplb-etcd") == [
        "lock /etc/bgplb",
        stop,
        "write bgplb-alias.conf",
        "bgplb-etcd serves",
    ]
    assert seen == [systemd.HEADER] and not etcd_move.is_unfinished() and data_in(new.new.data_dir) == "site"
