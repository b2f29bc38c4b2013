"""Certificates over the years, under wrong clocks and with a failing renewal. All time here is virtual."""

import base64
import json
import random
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

from orchestrator.cli import pki
from orchestrator.client.errors import BgplbError
from orchestrator.daemons import agent_socket
from orchestrator.kube.enrolment.applicant import Enrolment
from orchestrator.pki.authority import Authority
from orchestrator.pki.extension import extend_ca, longer_ca
from orchestrator.pki.folder import Folder
from orchestrator.pki.keys import expiry_of
from orchestrator.process.renewal_state import FILE
from orchestrator.site import install
from orchestrator.site.etcd import ca_reload
from orchestrator.site.renewal import renew_host
from orchestrator.site.setup.host import ca_pin
from tests.support.cli.aging_site import DAY, START, AgingSite

YEAR, MINUTE = 365, 1 / 1440


@pytest.fixture
def site(tmp_path, monkeypatch):
    return AgingSite(tmp_path, monkeypatch)


@pytest.fixture
def old_site(tmp_path, monkeypatch):
    return AgingSite(tmp_path, monkeypatch, released=True)


@pytest.mark.parametrize("step_days", [40, pytest.param(1, marks=[pytest.mark.many, pytest.mark.timeout(600)])])
def test_twelve_years_need_no_manual_step(old_site, step_days):
    """Each host is off for months, again and again. One gateway is off from before the extension until the CA's end."""
    site, draw = old_site, random.Random(1)
    absences = {site.join("spare"): [range(4 * YEAR, 11 * YEAR)]}
    for host in site.running()[:3]:
        starts = (year * YEAR + draw.randrange(YEAR) for year in range(0, 11, 2))
        absences[host] = [range(start, start + draw.randrange(90, 300)) for start in starts]
    pin, returns = ca_pin(site.server.env), 0
    for day in range(step_days, 12 * YEAR + step_days, step_days):
        for host, periods in absences.items():
            was_on, host.is_on = host.is_on, not any(day in each for each in periods)
            returns += host.is_on and not was_on
        site.advance(step_days)
        if site.server.is_on:
            assert site.works(), day
            assert not any(each.warnings() for each in site.running()), day
    assert {ca_pin(each.env) for each in absences} == {pin}
    assert (returns, site.etcd_restarts) == (19, 2)
    assert all(expiry_of(each.read("ca")) > site.now + 5 * YEAR * DAY for each in absences)
    print(f"12 virtual years: {returns} returns after months, {site.etcd_restarts} restarts of etcd, no manual step")


def test_a_site_that_was_off_until_after_the_cas_end_recovers(old_site):
    old_site.now += 11 * YEAR * DAY
    assert not any(each.connects() for each in old_site.running())
    old_site.advance()
    assert old_site.works()


@pytest.mark.parametrize("days", [-20 * YEAR, -100, -0.005, 0.005, 100, 20 * YEAR])
@pytest.mark.parametrize("who", [0, 1], ids=["server", "gateway"])
def test_a_renewal_under_a_wrong_clock_breaks_nothing_once_it_is_right(old_site, who, days):
    old_site.advance(10)
    host = old_site.running()[who]
    host.offset = days * DAY
    for each in old_site.running():
        renew_host(each.env, force=True)
    host.offset = timedelta()
    assert old_site.works()


@pytest.mark.parametrize(
    ("who", "days"), [(0, -300), (0, 3000), (1, -3000), (1, -0.005), (1, 300), (1, 70 * YEAR), (0, -30 * YEAR)]
)
def test_certificates_stay_valid_under_a_clock_that_stays_wrong(old_site, who, days):
    site = old_site
    site.running()[who].offset = days * DAY
    for _ in range(12):
        site.advance(40)
        assert site.works()
    found = [(each.kind, each.urgent) for each in site.gateways[0].warnings()]
    assert found == [("clock", False)] * (abs(days) > 1)


def test_a_gateways_clock_lengthens_neither_its_own_certificate_nor_anothers_ca(site):
    fast, other = site.gateways
    fast.offset = 70 * YEAR * DAY
    fast.run_timer()
    other.run_timer()
    assert fast.connects() and expiry_of(fast.read(fast.user)) == START + 90 * DAY
    assert expiry_of(other.read("ca")) == expiry_of(site.server.read("ca")) == START + 3650 * DAY


def test_a_clock_that_is_set_after_the_boots_renewal_raises_no_alarm(site):
    gateway = site.gateways[0]
    gateway.offset = -50 * YEAR * DAY
    site.advance()
    gateway.offset = timedelta()
    assert not any(each.urgent for each in gateway.warnings())


def test_a_short_failure_under_a_fast_clock_raises_no_alarm(site):
    gateway = site.gateways[0]
    gateway.offset = 200 * DAY
    site.advance()
    site.is_port_open = False
    for days, is_urgent in ((1, False), (0.5, True)):
        site.advance(days)
        assert any(each.urgent for each in gateway.warnings()) == is_urgent


def test_a_site_files_host_and_a_pod_are_each_given_their_own_fix(site):
    from_file, pod = site.server, site.gateways[0]
    (from_file.etc / "join").rename(from_file.etc / "unused")
    for name in ("membership.yaml", "joined.json"):
        (pod.etc / name).unlink()
    for days in (796, 3621):  # a month before the end of the first's certificate, and of the CA
        site.now = START + days * DAY
        assert {"'bgplb site join'" in each.fix for each in from_file.warnings()} == {True}
        assert {"the enroller" in each.fix for each in pod.warnings()} == {True}


@pytest.mark.parametrize("age_days", [796, 3621, 3700])
def test_the_fix_for_a_site_files_host_ends_its_warnings(tmp_path, monkeypatch, age_days):
    today = datetime.now(UTC)  # `pki renew` reads the real clock
    site = AgingSite(tmp_path, monkeypatch, released=True, offset=today - age_days * DAY - START)
    host, site.now, site.server.offset = site.server, today, timedelta()
    (host.etc / "join").rename(host.etc / "unused")
    assert {"'bgplb pki renew'" in each.fix for each in host.warnings()} == {True}
    pki.renew(folder=host.etc / "site/pki")
    site.install_server()
    assert host.warnings() == []


@pytest.mark.parametrize("years", [-15, 15])
def test_a_site_that_was_set_up_under_a_wrong_clock_recovers(tmp_path, monkeypatch, years):
    site = AgingSite(tmp_path, monkeypatch, released=True, offset=years * YEAR * DAY)
    site.server.offset = timedelta()
    assert not site.works()
    site.advance()
    assert site.works()


def test_a_failing_renewal_is_urgent_within_two_days_and_names_its_cause(site):
    site.is_port_open, gateway = False, site.gateways[0]
    site.advance()
    assert gateway.warnings() == []
    site.advance(0.5)
    (warning,) = gateway.warnings()
    assert warning.urgent and "TCP port 7443" in warning.detail
    site.advance(0.1)
    assert gateway.warnings() == [warning]
    site.is_port_open = True
    site.advance(0.01)
    assert gateway.warnings() == [] and not (gateway.etc / FILE).exists()


@pytest.mark.parametrize("days", [1, 50], ids=["failing", "overdue"])
@pytest.mark.parametrize("is_port_open", [True, False])
def test_a_returning_server_hears_only_of_failures_that_continue(site, days, is_port_open):
    check, site.server.is_on = site.gateways[0].start_agent(), False
    for step in (days, 0.6):
        site.advance(step)
        assert check() == [], "the agent would register with it"
    site.server.is_on, site.is_port_open = True, is_port_open
    site.now += 5 * MINUTE * DAY
    assert check() == []
    site.advance(11 * MINUTE)
    assert [each.subject for each in check()] == ([] if is_port_open else ["failing"])


def test_a_closed_join_port_stays_reported_through_an_outage_of_the_server(site):
    check, site.is_port_open = site.gateways[0].start_agent(), False
    for days, site.server.is_on, count in ((1, True, 0), (0.5, True, 1), (MINUTE, False, 1), (MINUTE, True, 1)):
        site.advance(days)
        assert len(check()) == count


def test_a_gateway_that_has_lost_etcd_by_expiry_still_names_the_cause(site):
    check, site.is_port_open = site.gateways[0].start_agent(), False
    site.advance(91)
    assert any("TCP port 7443" in each.detail for each in check())


def test_a_failure_from_before_the_boot_waits_for_the_next_attempt(site):
    site.is_port_open, gateway = False, site.gateways[0]
    for days in (1, 0.5):
        site.advance(days)
    site.now += 2 * MINUTE * DAY
    assert gateway.warnings(uptime_s=30) == []
    site.advance(MINUTE)
    assert len(gateway.warnings(uptime_s=90)) == 1


def test_failures_before_and_after_a_long_absence_raise_no_warning_at_boot(site):
    site.is_port_open, gateway = False, site.gateways[0]
    site.advance()
    site.advance(50)
    assert gateway.warnings(uptime_s=120) == []
    assert "TCP port 7443" in gateway.warnings(uptime_s=1000)[0].detail


def test_a_failure_is_an_error_only_if_a_certificate_is_due_or_the_timer_asks(site):
    site.is_port_open, gateway = False, site.gateways[0]
    renew_host(gateway.env, force=False)
    assert "a renewal would fail" in gateway.said[-1]
    for days, force, strict in ((0, True, False), (0, False, True), (46, False, False)):
        site.now = START + days * DAY
        with pytest.raises(BgplbError, match="7443"):
            renew_host(gateway.env, force, strict)


@pytest.mark.parametrize(("who", "due_days"), [(0, 412.5), (1, 45)])
def test_a_renewal_that_never_runs_is_reported_within_two_days(site, who, due_days):
    host = site.running()[who]
    site.now += (due_days + 1.1) * DAY
    assert host.warnings() == []
    site.now += 0.5 * DAY
    assert [(each.subject, each.urgent) for each in host.warnings()] == [("overdue", True)]


def test_a_gateways_own_status_blames_its_expired_certificate_for_etcds_silence(site, monkeypatch):
    gateway = site.gateways[0]
    monkeypatch.setattr(agent_socket, "wall_ms", gateway.wall_ms)
    for days, problem, is_blamed in ((89, "silence", False), (91, "silence", True), (91, "", False)):
        site.now = START + days * DAY
        assert ("expired" in agent_socket._with_cause(problem, gateway.config.etcd)) == is_blamed


def test_a_server_reports_its_own_failing_renewal(site):
    site.gateways.clear()
    (site.server.etc / "site/pki/ca.key").unlink()
    site.advance(413)
    site.advance(0.5)
    assert "ca.key is missing" in site.server.warnings()[0].detail


@pytest.mark.parametrize(
    ("name", "content"),
    [(FILE, b"\xff"), (FILE, b'{"clock_ahead_days": 99999999999}'), ("bgplb-node-gw-a.pem", b"\0" * 700)],
    ids=["state", "offset", "certificate"],
)
def test_a_damaged_file_is_replaced(site, name, content):
    (site.gateways[0].etc / name).write_bytes(content)
    site.gateways[0].warnings()
    site.advance()
    assert site.works() and site.gateways[0].warnings() == []


def test_etcds_restart_waits_for_its_turn_but_not_beyond_the_loaded_cas_end(site, monkeypatch):
    async def no_turn(_env):
        return False

    monkeypatch.setattr(ca_reload, "take_turn", no_turn)
    for days, restarts in ((5 * YEAR + 1, 0), (5 * YEAR - 40, 0), (10, 1), (1, 1)):
        site.advance(days)
        assert (site.works(), site.etcd_restarts) == (True, restarts)


@pytest.mark.parametrize("after_writing", [False, True])
def test_an_interrupted_extension_is_completed(site, monkeypatch, after_writing):
    def interrupt(*arguments):
        if after_writing:
            install.replace_files(*arguments)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr("orchestrator.site.renewal.replace_files", interrupt)
        site.advance(11 * YEAR)
    site.advance()
    assert site.works()


def test_a_host_takes_only_an_extension_of_its_own_ca(tmp_path):
    Folder(tmp_path).create_ca(START, 3650)
    old, other = (tmp_path / "ca.pem").read_text(), Authority("bgplb-ca", START, 9000, backdate=True).pem
    assert [extend_ca(tmp_path, START + days * DAY) for days in (1824, 1826, 1827)] == [False, True, False]
    new = (tmp_path / "ca.pem").read_text()
    leaf = Folder(tmp_path, backdate=True).authority(START, 9000).issue("bgplb-ca", "x")["x.pem"]
    assert (longer_ca(old, new + other), longer_ca(old + other, new)) == (new, new + other)
    assert {longer_ca(new, each) for each in (old, other, leaf, "", "text")} == {new}


def test_only_a_keys_own_certificate_lengthens_its_next():
    ca, foreign = Authority("ca", START, 900), Authority("ca", START, 900)
    key, other_key = (ec.generate_private_key(ec.SECP256R1()).public_key() for _ in "ab")
    renewing = Authority("ca", START, 90, (ca.pem.encode(), ca.key.encode()))
    previous = ca.certify("a", key), ca.certify("a", other_key), foreign.certify("a", key), "text"
    assert [(expiry_of(renewing.certify("a", key, each)) - START).days for each in previous] == [900, 90, 90, 90]


class Signer:
    """An API server that signs at once, and a clock on which each sleep takes half an hour, for eight days."""

    def __init__(self):
        self.authority, self.time_s, self.requests = Authority("ca", START, 90), 0, 0

    def in_group(self, name):
        return name

    async def call(self, _method, _path, body):
        self.requests += 1
        assert self.requests < 1000, "it does not pause"
        csr = x509.load_pem_x509_csr(base64.b64decode(body["spec"]["request"]))
        chain = self.authority.sign(csr, START + timedelta(seconds=self.time_s))
        return json.dumps(body | {"status": {"certificate": base64.b64encode(chain).decode()}})

    def now(self):
        return self.time_s

    async def sleep(self, _seconds):
        self.time_s += 1800
        if self.time_s == 8 * 86_400:
            raise TimeoutError


@pytest.mark.parametrize(("days", "requests"), [(0, 8), (-100, 8 * 24), (100, 8 * 24)])
async def test_a_node_renews_daily_and_under_a_wrong_clock_hourly(tmp_path, monkeypatch, days, requests):
    monkeypatch.setattr("os.fsync", lambda _: None)
    signer = Signer()
    with pytest.raises(TimeoutError):
        await Enrolment(signer, signer, "gw-a", tmp_path, lambda: START + timedelta(days, signer.time_s)).run()
    assert signer.requests == requests
