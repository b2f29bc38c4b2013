"""`bgplb etcd recover` and a takeover replace a member's data only if it is the last, and keep the original."""

import asyncio
import shutil

import pytest

from dataplane.errors import DataplaneError
from orchestrator.client.errors import ExitCode
from orchestrator.site.etcd.data_dir import previous_dir, restored_dir, scratch_dir
from orchestrator.site.join.access import KEYS
from orchestrator.site.server import read_server
from orchestrator.site.servers import emptied as servers_emptied
from orchestrator.site.servers import local, takeover
from orchestrator.site.servers.recovery import recover
from orchestrator.store.identity.generation import Meta, read_meta
from orchestrator.store.port import Put
from orchestrator.store.schema.records import encode
from tests.support.cli.fakes import NOON_MS
from tests.unit.destructive.host import data_in, fail, refused, write, write_member
from tests.unit.destructive.servers import PUBLIC, entry

REBUILD = [
    "systemctl stop bgplb-etcd",
    "bgplb-etcdutl snapshot restore /var/lib/bgplb-etcd/data/member/snap/db --skip-hash-check "
    "--data-dir=/var/lib/bgplb-etcd/data.restored --name=etcd-a --initial-cluster=etcd-a=https://192.0.2.1:2380 "
    "--initial-advertise-peer-urls=https://192.0.2.1:2380 --initial-cluster-token=next",
    "try bgplb-etcd as bgplb-etcd on /var/lib/bgplb-etcd/data.restored",
    "rename /var/lib/bgplb-etcd/data /var/lib/bgplb-etcd/data.previous",
    "rename /var/lib/bgplb-etcd/data.restored /var/lib/bgplb-etcd/data",
    "systemctl start bgplb-etcd",
]
LOCK, UNLOCK = "lock /etc/bgplb", "unlock /etc/bgplb"


@pytest.fixture
def emptied(site):
    """b and c run, but have lost their data."""
    site.etcd.up.clear()
    site.waiting.update("bc")
    return site


def copies(host):
    return data_in(host.new.data_dir), data_in(previous_dir(host.new.data_dir))


async def rebuild(host):
    await takeover.rebuild_member(read_server(host.etc), "next")


@pytest.mark.parametrize("restored_ms", [0, NOON_MS + 5])
def test_recovery_continues_from_the_only_copy_under_a_new_identity(host, emptied, restored_ms):
    emptied.etcd.store_roster(entry("a", voter=False), entry("b"), entry("c"), revoked=["1f"])
    meta = Meta("first", restored_ms=restored_ms)
    revision = emptied.etcd.commit([Put(KEYS.meta, encode(meta)), Put(KEYS.epoch_counter, b"7")])
    recover(host.env, "next")
    adoption = "etcd: Put /bgplb/servers, Put meta, Put " + KEYS.epoch_counter.removeprefix(KEYS.prefix)
    assert host.events == [LOCK, *REBUILD, adoption, "configure a (b) (c) without 1f", UNLOCK]
    assert copies(host) == ("restored site", "site") and host.trials[0]["ETCD_KEY_FILE"] == "kept"
    etcd = emptied.clusters[-1]
    assert (etcd.roster.cluster_id, etcd.items[KEYS.epoch_counter].value) == (2, b"10007")
    assert read_meta(etcd.items[KEYS.meta].value, "") == Meta(
        "next",
        "2030-03-17T17:46:40Z",
        ("first",),
        restored_ms=max(NOON_MS, restored_ms + 1),
        revision_offsets=((revision, NOON_MS * 1000),),
    )


@pytest.mark.parametrize("has_data", [False, True])
@pytest.mark.parametrize(("waiting", "others"), [("b", "c"), ("c", "b"), ("", "b, c"), ("a", "b, c")])
def test_recovery_is_refused_while_another_server_may_have_data(host, emptied, waiting, others, has_data):
    emptied.waiting.clear()
    emptied.waiting.update(waiting)
    if not has_data:
        shutil.rmtree(host.new.data_dir / "member/wal")
    host.events.clear()
    with refused(ExitCode.REFUSED, f"because {others} may have .*; {'start etcd' if has_data else 'run this'} there"):
        recover(host.env, "next")
    assert host.events == [LOCK, UNLOCK] and host.clock.now() >= 1010


@pytest.mark.parametrize("closing", [{2379}, {2380}, {2379, 2380}])
async def test_a_server_is_without_data_only_if_it_closes_connections_on_both_ports(host, closing):
    async def closes(address, port, timeout_s):
        return address == PUBLIC["b"] and port in closing

    host.patch(servers_emptied, "closes_connections", closes)
    assert await servers_emptied.is_waiting(PUBLIC["b"]) is (len(closing) == 2)


@pytest.mark.parametrize(
    ("waiting", "voters", "lost"), [("bc", "ab", True), ("b", "abc", False), ("bc", "a", False), ("bc", "", False)]
)
async def test_voters_are_lost_if_all_others_wait_and_one_of_them_votes(site, waiting, voters, lost):
    site.waiting.update(waiting)
    assert await servers_emptied.voters_are_lost("a", [entry(x, voter=x in voters).listed() for x in "abc"]) is lost


@pytest.mark.parametrize(("leader", "trusted"), [("a", 1), ("b", 1), ("b", 9)])
def test_recovery_changes_nothing_while_etcd_has_a_leader(host, site, leader, trusted):
    site.set_servers(entry("a"), entry("b"))
    site.etcd.store_roster(entry("a"), entry("b"), cluster_id=trusted)
    site.etcd.leader = leader
    site.waiting.add("b")
    recover(host.env, "next")
    assert host.events == [LOCK, UNLOCK] and "nothing was changed" in host.reports[0]


def test_recovery_is_refused_with_two_clusters_or_one_server(host, site):
    site.fork("b")
    with refused(ExitCode.REFUSED, "a, b each lead"):
        recover(host.env, "next")
    site.set_servers(entry("a"))
    with refused(ExitCode.REFUSED, "only one server"):
        recover(host.env, "next")
    assert host.events == [LOCK, UNLOCK]


def test_an_interrupted_recovery_is_completed_without_another_rebuild(host, emptied):
    emptied.rebuilt_member_serves = False
    host.before("systemctl start", lambda: emptied.fork("b"))  # it does not count
    with refused(ExitCode.TIMED_OUT, "does not serve"):
        recover(host.env, "next")
    emptied.clusters.pop()
    emptied.fork("a")
    recover(host.env, "next")
    assert host.events == [LOCK, *REBUILD, UNLOCK, LOCK, "etcd: Put /bgplb/servers", "configure a (b) (c)", UNLOCK]


@pytest.mark.parametrize("cause", ["damaged", "full", "does not serve", "cancelled"])
async def test_after_a_failed_rebuild_the_member_starts_on_its_own_data(host, site, cause):
    def cancel():
        raise asyncio.CancelledError

    write_member(host.new.data_dir, data := "damaged" if cause == "damaged" else "site")
    write_member(previous_dir(host.new.data_dir), "earlier")
    host.restored_data_serves = cause != "does not serve"
    host.before("try", {"full": fail, "cancelled": cancel}.get(cause, list))
    errors = {"damaged": DataplaneError, "full": OSError, "cancelled": asyncio.CancelledError}
    with pytest.raises(errors[cause]) if cause in errors else refused(ExitCode.CHECK_FAILED, cause):
        await rebuild(host)
    assert host.events[-1] == "systemctl start --no-block bgplb-etcd" and copies(host) == (data, "earlier")


async def test_a_rebuild_needs_data_and_a_tool_before_it_stops_etcd(host, site):
    del host.versions["bgplb-etcdutl"]
    with refused(ExitCode.PREREQUISITE, "no installed tool"):
        await rebuild(host)
    scratch_dir(host.new.data_dir).mkdir()
    with refused(ExitCode.REFUSED, "no copy"):
        await rebuild(host)
    assert not host.events


@pytest.mark.parametrize("is_complete", [False, True])
async def test_the_newest_complete_copy_is_rebuilt_and_kept(host, site, is_complete):
    write_member(previous_dir(host.new.data_dir), "earlier")
    write(restored_dir(host.new.data_dir) / "partial")
    if not is_complete:
        scratch_dir(host.new.data_dir).mkdir()
    await rebuild(host)
    assert copies(host) == (("restored site", "site") if is_complete else ("restored earlier", "earlier"))
    assert {each.name for each in host.new.data_dir.parent.iterdir()} == {"data", "data.previous"}


async def test_a_new_member_starts_only_after_the_stopped_ones_data_is_set_aside(host, site):
    assert local.has_member_data()
    await local.restart_as_new_member()
    assert host.events == [REBUILD[0], REBUILD[3], "systemctl start --no-block bgplb-etcd"]
    await local.restart_as_new_member()
    assert copies(host) == (None, "site") and not local.has_member_data()
