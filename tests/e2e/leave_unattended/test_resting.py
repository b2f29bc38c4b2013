"""A site from the packages rests with its standby off, and notices the next fault. The tests run in order."""

import time

import pytest

from tests.support.host_step import HIDDEN
from tests.support.sites.home_site import GATEWAYS, SERVER, SERVICE
from tests.support.sites.several_servers import SeveralServers

pytestmark = [pytest.mark.chaos, pytest.mark.root, pytest.mark.timeout(900)]

NOTICED_S = 20
"""Well below the audits' minute."""
FAULTS = {
    "rule": ("ip rule add priority 5 to 10.79.0.0/16 blackhole", "ip rule del priority 5", "are discarded"),
    "bird": ("systemctl stop bgplb-bird", "systemctl start bgplb-bird", "BIRD is not responding"),
    "etcd": ("systemctl kill -s STOP bgplb-etcd", "systemctl kill -s CONT bgplb-etcd", "etcd does not answer"),
}


class IdleSite(SeveralServers):
    def says(self, text):
        return text in self[SERVER].ask("bgplb", "status").stdout

    def revision(self):
        return self.etcdctl(SERVER, "get /")["header"]["revision"]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with IdleSite(tmp_path_factory.mktemp("resting"), installed=True) as made:
        made.set_up_first()
        made.active, made.off = sorted(GATEWAYS, key=made.owner().__ne__)
        made.power_off(made.off)
        yield made


def test_it_writes_little_and_its_status_stays_true(site):
    site.wait_until_idle(3, 150)
    before, began_s = site.revision(), time.monotonic()
    while (elapsed_s := time.monotonic() - began_s) < 30:
        assert site.says("DEGRADED") and site.served()
    assert site.revision() - before < elapsed_s


@pytest.mark.parametrize("fault", FAULTS)
def test_it_notices(site, fault):
    begin, end, text = FAULTS[fault]
    site.wait_until_idle(3, 150)
    assert not site.says(text)
    site[SERVER].type(begin)
    try:
        print(f"{fault}: in the status after {site.wait(lambda: site.says(text), text, NOTICED_S):.1f} s")
    finally:
        site[SERVER].type(end)
    site.wait(lambda: site.served() and not site.says(text), "the recovery")
    assert site.owner() == site.active


def test_it_applies_a_new_manifest(site):
    site.listen(site.service, 80)
    site.wait_until_idle(3, 150)
    site.enter(SERVER, f"bgplb expose 80/tcp --to {SERVICE} {HIDDEN}")
    site.wait_served(SERVER, port=80)


def test_with_all_gateways_off_it_rests_and_uses_the_first_to_return(site):
    site.power_off(site.active)
    site.wait(lambda: site.says("OUTAGE"), "the outage")
    site.wait_until_idle(2, 150)
    site.power_on(site.off)
    site.wait(site.served, "an answer")
