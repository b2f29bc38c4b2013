"""bgplb-server.service removes members, discards its own, restarts etcd and stops the server only on firm evidence."""

from types import SimpleNamespace

import pytest

from orchestrator.site.server import REMOVED_FILE
from orchestrator.site.servers import local
from orchestrator.site.servers.follower import BUSY_INTERVAL_S, INTERVAL_S, Follower
from orchestrator.site.shared import service as sharing
from orchestrator.store.port import Refused
from tests.support.cli.fakes import NOON_MS
from tests.unit.destructive.servers import entry, member

START_S, RETRY_S = 60, 600
RESTART = ["systemctl restart bgplb-etcd", "etcd: Put /bgplb/servers"]
NEW_MEMBER = [
    "systemctl stop bgplb-etcd",
    "rename /var/lib/bgplb-etcd/data /var/lib/bgplb-etcd/data.previous",
    "systemctl start --no-block bgplb-etcd",
]


@pytest.fixture
def follower(site):
    return Follower(site.env)


async def run_pass(site, follower):
    """Return the pause and the events of the first pass that finds this server's files current."""
    site.events.clear()
    if (pause_s := await follower._run_pass()) == 0:
        site.events.clear()
        pause_s = await follower._run_pass()
    return pause_s, site.events


@pytest.mark.parametrize("leader", "ab")
async def test_a_healthy_site_is_left_alone(site, follower, leader):
    site.etcd.leader = leader
    site.etcd.store_roster(*(entry(name, revocations=1) for name in "abc"), revoked=["1f"])
    assert await follower._run_pass() == 0
    assert site.events == ["lock /etc/bgplb", "configure a b c without 1f", "unlock /etc/bgplb"]
    assert await run_pass(site, follower) == (INTERVAL_S, [])


@pytest.mark.parametrize("in_own_cluster", [False, True])
async def test_a_removed_server_stops_its_services_and_keeps_its_data(host, site, follower, in_own_cluster):
    other = site.fork("b")
    other.store_roster(entry("b"), cluster_id=2)
    site.etcd.up = set("ac" * in_own_cluster)
    host.units["bgplb-bird"]["LoadState"] = "not-found"
    units = "bgplb-join.socket bgplb-renew.timer bgplb-orchestrator bgplb-sync.service bgplb-edge-agent"
    stops = f"systemctl disable --quiet --now {units}", "systemctl stop bgplb-etcd"
    last = "systemctl disable --quiet bgplb-server.service"
    assert await run_pass(site, follower) == (None, [*stops, "write removed", last])
    assert (host.etc / REMOVED_FILE).read_bytes() == b""


async def test_an_old_roster_stops_no_server_whose_member_is_listed(site, follower):
    site.etcd.leader = "b"
    site.etcd.store_roster(entry("b"), entry("c"))
    with pytest.raises(Refused, match="none of the site's servers"):
        await follower._run_pass()
    assert not site.events


@pytest.mark.parametrize("has_data", [False, True])
async def test_a_member_that_the_leader_has_removed_starts_anew_once(host, site, follower, has_data):
    site.etcd.leader, site.etcd.listed, site.etcd.up = "b", [member("b"), member("c")], set("bc")
    if not has_data:
        (host.new.data_dir / "member/wal/0.wal").unlink()
    assert await run_pass(site, follower) == (INTERVAL_S, NEW_MEMBER * has_data)
    assert await run_pass(site, follower) == (INTERVAL_S, [])


async def test_a_member_that_is_added_during_the_survey_keeps_its_data(host, site, follower):
    async def members():
        log.touch()
        return [member("b"), member("c")]

    site.etcd.leader = "b"
    await follower._run_pass()
    (log := host.new.data_dir / "member/wal/0.wal").unlink()
    site.etcd.members = members
    assert await run_pass(site, follower) == (INTERVAL_S, [])


@pytest.mark.parametrize("state", ["no leader", "two leaders", "unfinished takeover"])
async def test_nothing_changes_without_exactly_one_trusted_cluster(site, follower, state):
    site.etcd.leader, site.etcd.listed, site.etcd.up = "b", [member("b")], {"b"} if state == "two leaders" else set()
    if state != "no leader":
        site.fork("c").store_roster(*map(entry, "abc"), cluster_id=2 if state == "two leaders" else 1)
    assert await follower._run_pass() == INTERVAL_S and not site.events


async def test_the_last_copy_waits_for_the_operator(host, site, follower):
    site.waiting.update("bc")
    assert await run_pass(site, follower) == (INTERVAL_S, [])
    site.etcd.up.clear()
    with pytest.raises(Refused, match="bgplb etcd recover"):
        await follower._run_pass()
    (host.new.data_dir / "member/wal/0.wal").unlink()
    assert await run_pass(site, follower) == (INTERVAL_S, [])


@pytest.mark.parametrize(
    ("order", "done", "up", "restarts"),
    [
        ("abcd", "", "abcd", True),
        ("bacd", "", "abcd", False),
        ("bacd", "b", "abcd", True),
        ("abcd", "a", "abcd", False),
        ("abcd", "", "abd", False),
        ("dabc", "", "abc", True),
    ],
)
async def test_after_a_revocation_members_restart_in_turn_while_all_voters_are_up(
    site, follower, order, done, up, restarts
):
    site.set_servers(*(entry(name, voter=name != "d", revocations=int(name in done)) for name in order))
    site.etcd.store_roster(*site.etcd.roster.servers, revoked=["1f"])
    site.etcd.leader, site.etcd.up = "b", set(up)
    assert await run_pass(site, follower) == (INTERVAL_S, RESTART * restarts)
    assert site.etcd.roster.find("a").revocations == (restarts or "a" in done)
    assert await run_pass(site, follower) == (INTERVAL_S, [])


def token(role, state):
    return SimpleNamespace(role=role, state=lambda now: {NOON_MS / 1000: state}[now.timestamp()])


@pytest.mark.parametrize("expected", [None, "token", "joined"])
async def test_the_last_server_stops_sharing_unless_another_may_join(host, site, follower, expected):
    site.set_servers(entry("a"))
    site.tokens = {1: token("gateway", "valid"), 2: token("server", "valid" if expected == "token" else "used")}
    host.patch(sharing, "stop", host.async_step("stop sharing", host.env))
    await follower._run_pass()
    if expected == "joined":
        host.before("lock", lambda: site.etcd.store_roster(entry("a"), entry("b")))
    steps = [] if expected else ["stop sharing", "configure", "systemctl disable --quiet bgplb-server.service"]
    assert await run_pass(site, follower) == (expected and INTERVAL_S, ["lock /etc/bgplb", *steps, "unlock /etc/bgplb"])


async def test_a_single_server_follows_nothing(host, site, follower):
    local.write_servers(host.env, ())
    local.write_servers(host.env, ())
    assert await run_pass(site, follower) == (None, [])


def arrange(site, members, up, *, leaving="", waiting=""):
    """In `members`, a capital letter is a learner."""
    site.set_servers(*(entry(name, voter=name in members, leaving=name in leaving) for name in "abc"))
    site.etcd.listed = [member(each.lower(), learner=each.isupper()) for each in members]
    site.etcd.up = set(up)
    site.waiting.update(waiting)


@pytest.mark.parametrize(
    ("members", "up", "options", "change"),
    [
        ("abc", "ab", {}, None),
        ("abc", "abc", {"waiting": "c"}, None),
        ("abc", "ab", {"waiting": "c"}, "remove c"),
        ("abc", "abc", {"leaving": "c"}, "remove c"),
        ("abc", "abc", {"leaving": "a"}, "lead b"),
        ("a", "a", {"waiting": "b"}, "add https://192.0.2.2:2380"),
        ("abC", "abc", {}, "promote c"),
        ("aB", "ab", {"leaving": "b"}, "remove b"),
        ("ab", "ab", {}, "remove b"),
    ],
)
async def test_only_the_leaders_server_changes_members_and_one_in_a_pass(site, follower, members, up, options, change):
    arrange(site, members, up, **options)
    expected = (BUSY_INTERVAL_S, [f"etcd: {change}"]) if change else (INTERVAL_S, [])
    assert await run_pass(site, follower) == expected
    if "b" in up:
        site.etcd.leader = "b"
        assert await run_pass(site, follower) == (INTERVAL_S, [])


async def test_a_new_member_whose_server_still_waits_has_not_lost_its_data(site, follower):
    arrange(site, "aB", "a", waiting="b")
    site.etcd.listed[1] = member("b", learner=True, has_run=False)
    assert await run_pass(site, follower) == (INTERVAL_S, [])


async def test_the_only_member_with_the_oldest_version_stays(site, follower):
    arrange(site, "ab", "ab")
    site.versions["b"] = "3.5.1"
    assert await run_pass(site, follower) == (BUSY_INTERVAL_S, ["etcd: remove b"])
    site.versions["b"] = "3.4.23"
    assert await run_pass(site, follower) == (BUSY_INTERVAL_S, ["etcd: lead b"])


async def test_a_silent_learner_costs_no_voter_until_its_time_is_over(host, site, follower):
    arrange(site, "abC", "abc")
    await run_pass(site, follower)
    host.clock.seconds += 2 * START_S
    await run_pass(site, follower)
    site.etcd.up.remove("c")
    host.clock.seconds += START_S - 1
    assert await run_pass(site, follower) == (INTERVAL_S, [])
    host.clock.seconds += 1
    assert await run_pass(site, follower) == (BUSY_INTERVAL_S, ["etcd: remove b"])


@pytest.mark.parametrize("has_failed", [False, True])
async def test_a_server_that_failed_as_a_learner_causes_no_promotion_for_a_while(host, site, follower, has_failed):
    arrange(site, "aB", "a", waiting="c" if has_failed else "b")
    await run_pass(site, follower)
    host.clock.seconds += START_S
    assert await run_pass(site, follower) == (BUSY_INTERVAL_S, ["etcd: remove b"])
    site.waiting.add("b")
    site.etcd.listed = [member("a")]
    assert (await run_pass(site, follower))[1] == ["etcd: add https://192.0.2.2:2380"]
    site.etcd.listed, site.etcd.up = [member("a"), member("c", learner=True)], set("ac")
    host.clock.seconds += RETRY_S - 1
    assert (await run_pass(site, follower))[1] == ["etcd: promote c"] * (not has_failed)
    host.clock.seconds += 1
    assert (await run_pass(site, follower))[1] == ["etcd: promote c"]


@pytest.mark.parametrize(("members", "voters"), [("abc", "abc"), ("abC", "a")])
async def test_only_an_odd_number_of_voters_is_recorded(site, follower, members, voters):
    arrange(site, members, "ab")
    site.etcd.store_roster(*(entry(name, voter=name == "a") for name in "abc"))
    await run_pass(site, follower)
    assert "".join(each.name for each in site.etcd.roster.servers if each.voter) == voters


async def test_the_roster_drops_a_server_only_if_it_leaves_and_has_no_member(site, follower):
    arrange(site, "a", "a", leaving="ab")
    site.etcd.store_roster(entry("a", voter=False, leaving=True), entry("b", leaving=True), entry("c"))
    assert await run_pass(site, follower) == (INTERVAL_S, ["etcd: Put /bgplb/servers"])
    assert site.etcd.roster.servers == [entry("a", leaving=True), entry("c", voter=False)]
