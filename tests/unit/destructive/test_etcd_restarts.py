"""Setup, revocation and renewal restart an etcd member only if the quorum survives, and add voters one at a time."""

import asyncio
from contextlib import asynccontextmanager, nullcontext
from dataclasses import replace
from types import SimpleNamespace

import pytest

from orchestrator.client.errors import ExitCode
from orchestrator.site import install
from orchestrator.site.description import ControlHost
from orchestrator.site.etcd import ca_reload, lockout, members
from orchestrator.site.etcd.state import ClusterState, write_state
from orchestrator.site.host_bundle import File
from orchestrator.site.join.access import EtcdAccess
from orchestrator.site.server import PKI, read_server
from orchestrator.site.servers import invitation
from orchestrator.site.setup import bundle
from orchestrator.site.shared import service as sharing
from orchestrator.store.etcd.cluster import is_healthy, open_cluster
from orchestrator.store.etcd.login import Credentials, Tls
from orchestrator.store.port import Unavailable
from tests.support.cli.fakes import NOON_MS
from tests.unit.destructive.host import fail, refused
from tests.unit.destructive.servers import PUBLIC, entry, member

LOGIN = Credentials(TLS := Tls(b"ca", b"cert", b"key"))
URLS = {name: f"https://{address}:2379" for name, address in PUBLIC.items()}
NAMES = {url: name for name, url in URLS.items()}
RESTART = "systemctl restart bgplb-etcd"


def control_host(name):
    return ControlHost(name=name, address=PUBLIC[name])


@pytest.fixture(autouse=True)
def cluster(host, site):
    async def healthy(url, clock, login):
        assert (clock, login) == (host.clock, LOGIN)
        return NAMES[url] in site.etcd.up

    @asynccontextmanager
    async def connect(urls, clock, login):
        async def is_leader():
            if not await healthy(*urls, clock, login):
                raise Unavailable(f"{NAMES[urls[0]]} is down")
            return NAMES[urls[0]] == site.etcd.leader

        async def listed():
            await is_leader()
            return site.etcd.listed

        changes = {name: getattr(site.etcd, name) for name in ("add_learner", "promote")}
        yield SimpleNamespace(is_leader=is_leader, members=listed, **changes)

    host.replace(is_healthy, healthy)
    host.replace(open_cluster, connect)
    site.tls = TLS


def arrange(site, listed, up):
    """In `listed`, a capital letter is a learner."""
    site.etcd.listed = [member(each.lower(), learner=each.isupper()) for each in listed]
    site.etcd.up, site.endpoints = set(up), [URLS[each] for each in listed if each.islower()]
    site.listening.update(up)


def bundle_of(names):
    login = SimpleNamespace(cert="cert", key="key")
    return SimpleNamespace(name="a", ca="ca", login=login, orchestrators=[*map(control_host, names)])


@pytest.mark.parametrize(
    ("hosts", "listed", "up", "down"),
    [
        ("a", "a", "a", ""),
        ("abc", "abc", "abc", ""),
        ("ab", "ab", "ab", ""),
        ("ab", "ab", "a", "b"),
        ("abc", "abc", "ab", "c"),
        ("abc", "abc", "b", ""),
        ("abc", "aB", "a", ""),
        ("abcd", "abcd", "abc", "d"),
        ("abcde", "abcde", "abcd", ""),
        ("abcde", "abcde", "abc", "d, e"),
    ],
)
async def test_setup_installs_no_file_if_the_restart_would_cost_the_quorum(host, site, hosts, listed, up, down):
    arrange(site, listed, up)
    with refused(ExitCode.REFUSED, f"the member on {down} is down") if down else nullcontext():
        assert await bundle.install_files(host.env, bundle_of(hosts), {"etcd.pem": File("", unit="etcd")}) == ("etcd",)
    assert (host.etc / "etcd.pem").exists() is not bool(down)


async def test_files_that_etcd_does_not_read_are_installed_while_a_member_is_down(host, site):
    arrange(site, "abc", "ab")
    assert await bundle.install_files(host.env, bundle_of("abc"), {"x.yaml": File("", unit="x")}) == ("x",)


@pytest.fixture
def revoke(host, site):
    host.patch(lockout, "crl_file", lambda text: File(text, unit="etcd"))
    host.patch(lockout, "_has_same_ca", lambda etc, pki: (etc, pki) == (host.etc, "ours"))
    host.units["bgplb-etcd"]["EnvironmentFiles"] = f"{host.etc}/etcd.env"
    files = {"etcd.env": install.digest(host.etc / "etcd.env")}
    install.write_record(host.etc, install.InstallRecord("a", files, ("x",)))
    host.events.clear()
    return lambda pki="ours": lockout._update_member(host.env, pki, EtcdAccess(site.endpoints, None, TLS), "list")


@pytest.mark.parametrize(("listed", "up", "restarts"), [("abc", "abc", True), ("ab", "a", False), ("a", "", True)])
async def test_a_revocation_restarts_a_member_only_while_all_serve(host, site, revoke, listed, up, restarts):
    arrange(site, listed, up)
    host.before(RESTART, site.etcd.up.clear)
    host.patch(lockout, "START_TIMEOUT_S", 1)
    reason = await revoke()
    assert reason == "" if restarts else "could cost the quorum" in reason
    assert host.only("write etcd", "systemctl") == ["write etcd.crl", "write etcd.env", *[RESTART] * restarts]
    assert install.read_record(host.etc).restart == (("x",) if restarts else ("etcd", "x"))
    assert host.clock.now() == 1000 + restarts  # it waits for the member's return
    assert (host.etc / "etcd.env").read_text().endswith(f"=kept\nETCD_CLIENT_CRL_FILE={host.etc}/etcd.crl\n")


@pytest.mark.parametrize("case", ["no record", "no member", "another site", "other settings", "no systemd"])
async def test_a_revocation_restarts_no_etcd_that_is_not_the_sites(host, site, revoke, case):
    arrange(site, "a", "a")
    {
        "no record": (host.etc / install.RECORD_FILE).unlink,
        "no member": lambda: install.write_record(host.etc, install.InstallRecord("a")),
        "other settings": lambda: host.units["bgplb-etcd"].pop("EnvironmentFiles"),
        "no systemd": (host.root / "run/systemd/system").rmdir,
    }.get(case, list)()
    assert await revoke(case if case == "another site" else "ours") and not host.only("systemctl")
    assert (host.etc / "etcd.crl").exists() is (case in ("other settings", "no systemd"))


@pytest.mark.parametrize("step", ["write etcd.crl", RESTART])
async def test_an_interrupted_revocation_leaves_the_restart_pending(host, site, revoke, step):
    arrange(site, "a", "a")
    host.before(step, fail)
    with pytest.raises(OSError, match="No space"):
        await revoke()
    assert "etcd" in install.read_record(host.etc).restart


async def test_a_revocation_overwrites_no_edited_settings(host, site, revoke):
    arrange(site, "a", "a")
    (file := host.etc / "etcd.env").write_text(edited := file.read_text() + "ETCD_DEBUG=true\n")
    await revoke()
    assert file.read_text() == edited


NOW_S, MONTH_S = NOON_MS // 1000, 30 * 86_400


@pytest.mark.parametrize(
    ("listed", "up", "begin_s", "end_s", "restarts"),
    [
        ("abc", "abc", 0, 2 * NOW_S, True),
        ("a", "", 0, 2 * NOW_S, True),
        ("ab", "a", NOW_S, NOW_S + MONTH_S + 1, False),
        ("ab", "a", NOW_S, NOW_S + MONTH_S, True),
        ("ab", "a", NOW_S + 1, 2 * NOW_S, True),
    ],
)
async def test_an_extended_ca_waits_for_all_members_while_the_old_one_is_good(
    host, site, listed, up, begin_s, end_s, restarts
):
    arrange(site, listed, up)
    assert await ca_reload.reload_ca(host.env, begin_s, end_s) is restarts
    assert host.only("systemctl") == ["systemctl restart --no-block bgplb-etcd"] * restarts


@pytest.mark.parametrize("has_systemd", [False, True])
async def test_an_extended_ca_also_reaches_a_member_that_waits_for_its_quorum(host, site, has_systemd):
    host.units["bgplb-etcd"]["ActiveState"] = "activating"
    if not has_systemd:
        (host.root / "run/systemd/system").rmdir()
    assert await ca_reload.reload_ca(host.env, 0, NOW_S)
    assert host.events == ["systemctl restart --no-block bgplb-etcd"] * has_systemd


async def test_only_one_server_restarts_for_an_extended_ca_at_a_time(host, site):
    arrange(site, "abc", "abc")
    site.etcd.clock = SimpleNamespace(now=host.clock.now, sleep=asyncio.sleep)  # the lease does not expire
    assert [await ca_reload.take_turn(host.env) for _ in "ab"] == [True, False]
    assert site.etcd.leases[site.etcd.items[ca_reload.TURN_KEY].lease][0] >= 600
    site.clusters.clear()
    assert await ca_reload.take_turn(host.env) is False


@pytest.mark.parametrize(
    "case", ["closed", "open", "second server", "edited", "old", "no state", "no record", "listed"]
)
async def test_an_invitation_restarts_only_a_sole_member_with_our_settings(host, site, case):
    site.list_servers(*map(entry, "ab" * (case == "second server")))
    site.etcd.store_roster(entry("a"), revoked=["outdated"])
    server = read_server(host.etc)
    if case == "listed":
        server = replace(server, site=SimpleNamespace(orchestrators="ab"))
    if case != "no state":
        write_state(host.etc / PKI, ClusterState(restrict_peers=case != "old"))
    if case != "no record":
        digest = "other" if case == "edited" else install.digest(host.etc / "etcd.env")
        install.write_record(host.etc, install.InstallRecord("a", {"etcd.env": digest}))
    host.patch(
        invitation.local_network,
        "accepts_connections",
        host.async_step("", "10.0.0.1", 2380, 2.0, result=case == "open"),
    )
    host.patch(sharing, "start", host.async_step("share", host.env))
    host.patch(invitation, "revoked_serials", lambda _: [])
    expected = {
        "closed": ["configure a", RESTART, "share"],
        "open": ["configure a", "share"],
        "second server": ["share"],
    }
    with nullcontext() if case in expected else refused(ExitCode.REFUSED, "was modified|outdated|site.yaml"):
        await invitation._prepare(host.env, server)
    assert host.only("configure", "systemctl", "share") == expected.get(case, [])


async def test_a_new_member_votes_only_once_it_has_opened_its_client_port(host, site):
    def start_learner():
        assert not host.only("etcd: promote")
        site.etcd.up.add("d")

    def change(members):
        site.etcd.listed = [member(each.lower(), learner=each.isupper()) for each in members]

    async def sleep(seconds):
        host.clock.seconds += seconds
        if host.clock.now() == 1001.5:
            start_learner()

    arrange(site, "abc", "abc")
    host.patch(host.clock, "sleep", sleep)
    host.before("etcd: add", lambda: change("abcD"))
    host.before("etcd: promote", lambda: change("abcd"))
    await members.add_member(control_host("d"), site.endpoints, host.clock, LOGIN)
    assert host.events == ["etcd: add https://192.0.2.4:2380", "etcd: promote d"]
    assert host.clock.now() == 1002  # two followers were asked first


@pytest.mark.parametrize(
    ("listed", "up", "reason"), [("aB", "a", "b is down"), ("ab", "a", "does not serve"), ("a", "a", "not started")]
)
async def test_a_member_that_does_not_come_up_is_never_promoted(host, site, listed, up, reason):
    arrange(site, listed, up)
    host.patch(members, "ADD_TIMEOUT_S", 1)
    with pytest.raises(TimeoutError, match=reason):
        await members.add_member(control_host("b"), [URLS["a"]], host.clock, LOGIN)
    assert not host.only("etcd: promote")


@pytest.mark.parametrize(
    ("listed", "up", "added"), [("a", "ab", []), ("a", "abc", ["b a", "c ab"]), ("aC", "ab", ["c a", "b ac"])]
)
async def test_no_member_is_added_until_all_new_hosts_are_ready(host, site, listed, up, added):
    async def add_member(new, voters, clock, login):
        assert (clock, login) == (host.clock, LOGIN)
        host.record(f"{new.name} {''.join(map(NAMES.get, voters))}")

    arrange(site, listed, up)
    host.patch(members, "add_member", add_member)
    host.patch(members, "read_credentials", lambda root: root.login)
    root = SimpleNamespace(endpoints=[URLS[name] for name in "abc"], login=LOGIN)
    next_step = await members.update_cluster(host.env, root, [*map(control_host, "abc")])
    assert host.events == added and (next_step == "" if added else "to add c to etcd" in next_step)
