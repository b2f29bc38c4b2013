"""Three servers from the packages extend their CA, before and after its end. The tests share one site, in order."""

import pytest

from tests.support.sites.aging import AgingServers
from tests.support.sites.home_site import GATEWAYS, SERVER
from tests.support.sites.several_servers import SECOND, THIRD

pytestmark = [pytest.mark.root, pytest.mark.chaos, pytest.mark.timeout(900)]
SERVERS = SERVER, SECOND, THIRD
HOSTS = *SERVERS, *GATEWAYS


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with AgingServers(tmp_path_factory.mktemp("extension"), installed=True) as made:
        made.boot(SECOND, THIRD)
        made.set_up_first()
        made.add_server(SECOND)
        made.add_server(THIRD)
        yield made


def test_servers_extend_the_ca_at_once_but_only_one_restarts_etcd(site):
    def etcd_runs():
        return {site[name].property("bgplb-etcd", "InvocationID") for name in SERVERS}

    before, owner = etcd_runs(), site.owner()
    site.age(HOSTS, 1800, ca=True)
    with site.no_loss(*SERVERS):
        site.on_each(SERVERS, "systemctl start bgplb-renew; journalctl -u bgplb-renew -o cat -n 8")
        site.wait(lambda: etcd_runs() != before, "a restart of etcd")
        site.wait_healthy()
        site.on_each(GATEWAYS, "systemctl restart bgplb-renew")
    assert min(map(site.ca_days_left, HOSTS)) > 3600
    assert (len(etcd_runs() - before), site.owner()) == (1, owner)


def test_a_site_that_boots_after_the_end_of_its_ca_and_all_certificates_needs_no_command(site):
    site.age(HOSTS, -100)
    site.age(HOSTS, -1, ca=True)
    for name in HOSTS:
        site.power_off(name)
    for name in HOSTS:
        site.power_on(name)
    site.wait(lambda: min(map(site.ca_days_left, HOSTS)) > 3600, "the timers", 500)
    site.enter(SERVER, "bgplb status --wait 120")
    site.wait_served(*SERVERS)
    assert site.members(SERVER) == (3, 0)
