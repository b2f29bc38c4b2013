"""`bgplb server remove` keeps etcd's quorum, and deletes a server's users and records only once its member is gone."""

from datetime import UTC, datetime

import pytest

from fsm.records import LeaderStatus
from orchestrator.client.errors import ExitCode
from orchestrator.site.join.access import KEYS
from orchestrator.site.join.records import TokenRecord
from orchestrator.site.server import REMOVED_FILE, SITE_FILE
from orchestrator.site.servers import removal
from orchestrator.site.servers.admission import users_of
from orchestrator.site.servers.roster import Entry
from orchestrator.store.port import Delete, Put
from orchestrator.store.schema.keys import LEADER_STATUS_KIND
from orchestrator.store.schema.records import decode, encode
from tests.unit.destructive.host import refused, write
from tests.unit.destructive.servers import ADDRESS, PUBLIC, SITE_TEXT, entry

STATUS = KEYS.spec(LEADER_STATUS_KIND, "leader")


@pytest.fixture(autouse=True)
def followers(host, site):
    """Once the command sleeps, the servers take the actions in `site.later`, or else apply the roster."""

    async def sleep(seconds):
        await real_sleep(seconds)
        (site.later.pop(0) if site.later else apply)()

    def apply():
        etcd = site.clusters[-1]
        if any(each.leaving for each in etcd.roster.servers):
            etcd.store_roster(*(each for each in etcd.roster.servers if not each.leaving), cluster_id=etcd.cluster_id)
            site.list_servers(*etcd.roster.servers)
            host.record("members removed")

    site.later, real_sleep = [], host.clock.sleep
    host.patch(host.clock, "sleep", sleep)
    host.patch(removal, "MEMBERS_TIMEOUT_S", 1.0)
    host.patch(removal, "remove_edges", lambda server, names: host.record(f"{server.name} drops {' '.join(names)}"))


def remove(site, names):
    return "".join(each.name for each in removal.remove_servers(site.env, list(names), "next"))


def changes(host):
    return [each for each in host.events if not each.endswith("lock /etc/bgplb")]


def forgetting(name):
    keys = (key(role, name) for role in ("orchestrator", "edge") for key in (KEYS.agent, KEYS.heartbeat))
    ops = *(f"Delete {key}" for key in keys), f"DeletePrefix {KEYS.observed_prefix('edge', name)}"
    return [f"etcd: delete users {' '.join(users_of(name))}", f"etcd: {', '.join(ops)}".replace(KEYS.prefix, "")]


@pytest.mark.parametrize(("up", "leader"), [("abc", "a"), ("ab", "b"), ("abc", "c")])
def test_the_edge_goes_first_then_the_member_then_the_users(host, site, up, leader):
    site.etcd.up, site.etcd.leader = set(up), leader
    host.before("members removed", lambda: setattr(site.etcd, "leader", "a"))
    assert remove(site, "c") == "ab"
    assert host.events[:5] == [
        *("lock /etc/bgplb", "lock the records", "a drops c", "unlock the records", "unlock /etc/bgplb")
    ]
    assert changes(host)[3:] == [
        *("systemctl start bgplb-server.service", "etcd: Put /bgplb/servers", "members removed", *forgetting("c"))
    ]


def lose_quorum(site):
    site.etcd.up.clear()


def open_port(site):
    lose_quorum(site)
    site.listening.add("c")


def lose_data(site):
    lose_quorum(site)
    site.waiting.update("bc")


def be_alone(site):
    site.set_servers(entry("a"))
    lose_quorum(site)


def be_removed_by_another_cluster(site):
    site.fork("b").store_roster(entry("b"), cluster_id=2)


@pytest.mark.parametrize(
    ("names", "cause", "code", "text"),
    [
        ("a", None, ExitCode.REFUSED, "is this server"),
        ("ba", None, ExitCode.REFUSED, "is this server"),
        ("bd", None, ExitCode.NOT_FOUND, "d is not a server .* has a, b, c"),
        ("c", lambda site: write(site.host.etc / REMOVED_FILE), ExitCode.REFUSED, "was removed"),
        ("c", lambda site: site.etcd.up.remove("b"), ExitCode.REFUSED, "down on b, so it may need the vote of c"),
        ("c", lose_quorum, ExitCode.UNREACHABLE, "no quorum.* run: bgplb server remove b c$"),
        ("c", be_alone, ExitCode.UNREACHABLE, "start its members$"),
        ("bc", open_port, ExitCode.REFUSED, "its port on c is open"),
        ("bc", lose_data, ExitCode.REFUSED, "bgplb etcd recover"),
        ("b", be_removed_by_another_cluster, ExitCode.REFUSED, "was removed"),
    ],
)
def test_a_removal_that_could_cost_the_quorum_or_split_the_site_changes_nothing(host, site, names, cause, code, text):
    if cause:
        cause(site)
    with refused(code, text):
        remove(site, names)
    assert not changes(host)


def test_a_removed_server_cannot_use_its_token_again(host, site):
    expires = datetime.max.replace(tzinfo=UTC)
    site.tokens = {name: TokenRecord("server:digest", expires, uses=2, used_by=[name]) for name in "bc"}
    remove(site, "c")
    assert {name: token.revoked for name, token in site.tokens.items()} == {"b": False, "c": True}
    assert any(each.startswith("token c is revoked, because c has it") for each in host.reports)


def test_a_server_that_is_down_can_go_while_another_is_down_too(site):
    site.set_servers(*map(entry, "abcde"))
    site.etcd.up = set("abc")
    assert remove(site, "e") == "abcd"


def test_servers_that_go_together_need_not_all_be_up(site):
    site.etcd.up.remove("b")
    assert remove(site, "bc") == "a"


def test_the_last_survivor_continues_from_its_copy_before_anything_is_deleted(host, site):
    site.set_servers(entry("b"), entry("a", voter=False), entry("c"))
    site.etcd.store_roster(*site.etcd.roster.servers, revoked=["1f"])
    site.etcd.commit([Put(KEYS.meta, b'{"generation": "first"}')])
    lose_quorum(site)
    host.before("systemctl start bgplb-etcd", lambda: site.fork("b"))  # too late to count
    host.before("configure", lambda: site.clusters.pop())
    assert remove(site, "bc") == "a"
    events = changes(host)
    assert events[0] == "systemctl stop bgplb-etcd" and events[1].endswith("--initial-cluster-token=next")
    assert events[6].startswith("etcd: Put /bgplb/servers, Put meta") and events[-4:] == forgetting("b") + forgetting(
        "c"
    )
    assert events[7:10] == ["configure a without 1f", "lock the records", "a drops b c"]
    etcd = site.clusters[-1]
    assert etcd.roster.servers == [Entry("a", ADDRESS["a"], PUBLIC["a"], voter=True, revocations=1)]
    assert b'"generation":"next"' in etcd.items[KEYS.meta].value


def test_nothing_is_removed_until_the_rebuilt_member_serves(host, site):
    lose_quorum(site)
    site.rebuilt_member_serves = False
    with refused(ExitCode.TIMED_OUT, "does not serve"):
        remove(site, "bc")
    assert changes(host)[-1] == "systemctl start bgplb-etcd"


def test_an_interrupted_takeover_goes_on_with_this_servers_cluster(host, site):
    site.set_servers(entry("b"), entry("c"), entry("a"))
    site.etcd.leader = "b"
    site.fork("a")
    assert remove(site, "bc") == "a"
    assert changes(host)[:2] == ["etcd: Put /bgplb/servers", "configure a"] and len(site.etcd.roster.servers) == 3


def test_another_servers_unfinished_takeover_is_not_adopted(host, site):
    lose_quorum(site)
    site.fork("b")
    assert remove(site, "c") == "ab" and not host.only("configure")


def test_the_last_server_that_stays_cannot_be_marked_as_leaving(host, site):
    site.etcd.store_roster(entry("a", leaving=True), entry("b"), entry("c"))
    with refused(ExitCode.REFUSED, "being removed itself"):
        remove(site, "bc")
    assert not host.only("etcd:")


@pytest.mark.parametrize("pending", ["member", "files", "returning voter", "leader"])
def test_the_users_stay_until_the_members_have_settled(host, site, pending):
    def settle_partly():
        if pending != "member":
            site.etcd.store_roster(entry("a"), entry("b"))
        if pending not in ("member", "files"):
            site.list_servers(entry("a"), entry("b"))
        site.etcd.up -= {"returning voter": {"b"}, "leader": set("abc")}.get(pending, set())

    site.later += [settle_partly] * 2
    with refused(ExitCode.TIMED_OUT, "have not settled"):
        remove(site, "c")
    assert not host.only("etcd: delete")


def test_the_users_of_an_interrupted_removal_are_deleted_on_a_single_server(host, site):
    site.list_servers()
    site.users = users_of("b")
    assert removal.remove_servers(site.env, ["b"], "next") == (entry("a").listed(),)
    assert changes(host) == ["lock the records", "a drops b", "unlock the records", *forgetting("b")]
    site.users.pop(next(iter(users_of("b"))))
    with refused(ExitCode.NOT_FOUND, "which has a$"):
        remove(site, "b")


def test_an_orchestrator_of_the_site_file_keeps_its_users(host, site):
    site.list_servers()
    others = "".join(f"- {{name: {name}, address: {PUBLIC[name]}}}\n" for name in "bc")
    write(host.etc / SITE_FILE, SITE_TEXT.replace("orchestrators:\n", f"orchestrators:\n{others}"))
    with refused(ExitCode.NOT_FOUND, "b is not a server"):
        remove(site, "b")


@pytest.mark.parametrize("stops", [False, True])
async def test_a_running_orchestrator_gets_time_to_hand_over_and_only_its_records_go(host, site, stops):
    kept = KEYS.agent("orchestrator", "bb"), KEYS.observed_prefix("edge", "bb") + "x", KEYS.agent("node", "b")
    own = KEYS.agent("orchestrator", "b"), KEYS.observed_prefix("edge", "b") + "x"
    status = LeaderStatus(("a problem",), {"a": 0, "b": 0})
    site.etcd.commit([Put(STATUS, encode(status)), *(Put(key, b"") for key in (*kept, *own))])
    site.later += [lambda: site.etcd.commit([Delete(own[0])] * stops)]
    waited = []
    host.before("etcd: delete users", lambda: waited.append(host.clock.now() - 1000))
    host.before(f"etcd: Put {STATUS.removeprefix(KEYS.prefix)}", lambda: waited.append(own[1] in site.etcd.items))
    await removal.forget_daemons(site.env, "b")
    assert waited == [0.5 if stops else 15, False] and host.clock.now() - 1000 == waited[0] + 0.5
    assert site.etcd.items.keys() == {*kept, STATUS, "/bgplb/servers"}
    assert decode(site.etcd.items[STATUS].value, LeaderStatus) == LeaderStatus(("a problem",), {"a": 0})
