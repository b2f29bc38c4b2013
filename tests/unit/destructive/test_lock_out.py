"""A revocation writes the CRL, then ends open connections, then tests each member, and reports what it left open."""

from datetime import timedelta
from types import SimpleNamespace

import pytest

from dataplane.errors import DataplaneError
from orchestrator.pki.authority import serial_of
from orchestrator.site.etcd import lockout
from orchestrator.site.etcd.lockout import Certificates, Outcome, lock_out
from orchestrator.site.install import InstallConflict
from orchestrator.site.server import PKI, SITE_FILE
from orchestrator.site.setup.host import utc_now
from orchestrator.store.port import Unavailable
from tests.unit.destructive.servers import entry

FIXED, OLD = "3.99.0", "3.4.23"
CRL = ["lock /etc/bgplb/site/pki", "crl", "unlock /etc/bgplb/site/pki"]
RESTART = ["lock /etc/bgplb", "restart", "unlock /etc/bgplb"]


@pytest.fixture
def revoke(host, site):
    """`site.accepted` maps each member to the certificates that it accepts, and `host.reason` is the restart's."""

    def run(file=host.etc / SITE_FILE, unlisted_until=()):
        pki, now = file.parent / "pki", utc_now(host.env)
        login = (pki / name for name in ("ca.pem", "root.pem", "root.key"))
        host.patch(lockout, "update_crl", host.step("crl", pki, now, add={77, serial_of("user")}, result="list"))
        host.patch(
            lockout, "_update_member", host.async_step("restart", host.env, pki, site, "list", result=host.reason)
        )
        host.patch(lockout, "tls_context", host.step("log in", *login, result="root"))
        host.patch(lockout, "_probes", host.step("test", pki, {"user"}, now, result=["other", "user"]))
        host.events.clear()
        return lock_out(host.env, file, site, Certificates({"user"}, {77}, [*unlisted_until]))

    def version(url, client):
        return site.versions.get(url, FIXED) if client in site.accepted[url] else ""

    host.reason, site.endpoints, site.accepted = "", ["a", "b"], {"a": ["root"], "b": ["root"]}
    host.patch(lockout, "server_version", version)
    host.patch(lockout, "RETRY_S", 20)
    host.patch(lockout, "Folder", lambda pki: SimpleNamespace(lock=lambda: host._lock(pki)))
    host.patch(lockout, "revoked_serials", {host.etc / PKI: {77, 255}}.get)
    return run


@pytest.mark.parametrize("reason", ["", "a member is down"])
def test_a_single_member_restarts_with_the_new_crl_and_is_tested_afterwards(host, site, revoke, reason):
    site.list_servers()
    host.reason = reason
    assert revoke() == Outcome([f"connections that are open stay open: {reason}"] * bool(reason))
    assert host.events == [*CRL, *RESTART, "log in", "test"]


def test_another_sites_revocation_does_not_reach_this_sites_servers(host, site, revoke):
    assert revoke(host.root / "other/site.yaml") == Outcome()
    assert "restart" in host.events and site.etcd.roster.revoked == set()


@pytest.mark.parametrize("late", ["", "bc"])
def test_several_servers_are_tested_only_once_each_has_applied_the_revocation(host, site, revoke, late):
    async def sleep(seconds, real=host.clock.sleep):
        applied = (entry(name, revocations=2 + (name not in late)) for name in "abc")
        site.etcd.store_roster(*applied, revoked=site.etcd.roster.revoked)
        await real(seconds)

    site.etcd.store_roster(*map(entry, "abc"), revoked={"1"})
    host.patch(host.clock, "sleep", sleep)
    gaps = revoke().gaps
    assert site.etcd.roster.revoked == {"1", "4d", "ff"}
    assert host.events[:3] == CRL and host.events[4:] == ([] if late else ["log in", "test"])
    assert ["etcd on b, c may still be open; each server" in gap for gap in gaps] == [True] * bool(late)
    assert host.clock.now() - 1000 == (3 * lockout.SERVER_TIMEOUT_S if late else lockout.RETRY_S)
    assert host.reports[0].startswith("restarting etcd")


def test_unrecorded_certificates_stay_a_gap_and_do_not_skip_the_servers_test(host, site, revoke):
    site.etcd.store_roster(*(entry(name, revocations=2) for name in "abc"))
    site.accepted["b"], site.versions["a"] = ["root", "user"], OLD
    outcome = revoke(unlisted_until=[utc_now(host.env) + timedelta(1)])
    (unrecorded, accepting), (risk,) = outcome.gaps, outcome.risks
    assert "were not recorded" in unrecorded and accepting.startswith("etcd at b") and OLD in risk


def test_a_late_server_is_a_second_gap_beside_unrecorded_certificates(host, site, revoke):
    site.etcd.store_roster(entry("a", revocations=2), entry("b", revocations=2), entry("c"))
    unrecorded, late = revoke(unlisted_until=[utc_now(host.env) + timedelta(1)]).gaps
    assert "were not recorded" in unrecorded and "etcd on c may still be open" in late


@pytest.mark.parametrize("accepted", [[], ["root", "user"]], ids=["down", "accepts"])
def test_a_member_that_does_not_provably_refuse_the_certificate_is_a_gap(host, site, revoke, accepted):
    site.list_servers()
    site.accepted["b"], site.versions["a"] = accepted, OLD
    outcome = revoke()
    (gap,), (risk,) = outcome.gaps, outcome.risks
    assert gap.startswith("etcd at b still accepts") and risk.startswith(f"etcd {OLD} lacks")


@pytest.mark.parametrize("step", ["crl", "restart"])
@pytest.mark.parametrize("error", [OSError, ValueError, DataplaneError, Unavailable, InstallConflict])
def test_a_step_that_fails_is_a_gap_and_the_last(host, site, revoke, step, error):
    def fail():
        raise error("broken")

    site.list_servers()
    host.before(step, fail)
    (gap,) = revoke().gaps
    assert "broken" in gap and host.only("crl", "restart", "test") == ["crl"] * (step != "crl")


@pytest.mark.parametrize("days", [[], [0], [-1, 1]])
def test_unrecorded_certificates_are_a_gap_until_they_expire_and_restart_nothing(host, days):
    ends = [utc_now(host.env) + timedelta(each) for each in days]
    gaps = lock_out(host.env, host.etc / SITE_FILE, None, Certificates(unlisted_until=ends)).gaps
    assert [f"until {ends[-1]:%Y-%m-%d}" in gap for gap in gaps] == [True] * (1 in days) and host.events == []


@pytest.mark.parametrize("certificates", [Certificates({"user"}), Certificates(serials={serial_of("user")})])
def test_a_user_alone_or_a_serial_number_alone_reaches_the_crl(host, site, revoke, certificates):
    site.list_servers()
    pki, now = host.etc / PKI, utc_now(host.env)
    host.patch(lockout, "update_crl", host.step("crl", pki, now, add={serial_of("user")}, result="list"))
    host.patch(lockout, "_update_member", host.async_step("restart", host.env, pki, site, "list", result=""))
    host.patch(lockout, "_check_members", lambda *_: None)
    host.events.clear()
    assert lock_out(host.env, host.etc / SITE_FILE, site, certificates) == Outcome()
    assert host.events == [*CRL, *RESTART]
