"""Servers from the packages change receivers while they are cut off, and lose etcd's data. The tests run in order."""

import pytest
import yaml

from orchestrator.api import ExitCode
from tests.support.host_step import HIDDEN
from tests.support.sites.home_site import SERVER, SERVICE
from tests.support.sites.several_servers import ADDRESSES, SECOND, THIRD, SeveralServers

pytestmark = [pytest.mark.early("packages"), pytest.mark.root, pytest.mark.timeout(900)]

DATA = "/var/lib/bgplb-etcd/data"
RECEIVERS = "/etc/bgplb/notifications.yaml"
RECOVER = "bgplb etcd recover"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with SeveralServers(tmp_path_factory.mktemp("lost"), installed=True) as made:
        made.start_receiver()
        made.command_s = 300  # five hosts unpack their packages at once
        made.boot(SECOND, THIRD)
        made.set_up_first()
        made.add_server(SECOND)
        yield made


def test_the_token_for_a_server_came_with_a_warning(site):
    assert "warning: whoever has this token can get the key of the site's CA" in site.printed


def receivers(site, server):
    text = site[server].ask("cat", RECEIVERS).stdout or "receivers: []"
    return {each["name"]: each["url"] for each in yaml.safe_load(text)["receivers"]}


def test_receivers_that_are_added_while_the_servers_are_cut_off_all_survive(site):
    def add(server, name):
        site.enter(server, f"bgplb notify add --name {name} {site.web.url}/{name}/{server}")

    def are_merged():
        found = receivers(site, SERVER)
        return found.keys() == {"pager", "mail", "both"} and found == receivers(site, SECOND)

    with site.no_loss(SERVER, SECOND):
        cut = f"blackhole {ADDRESSES[SECOND]}"
        site.enter(SERVER, f"ip route add {cut}")
        for server, name in ((SERVER, "pager"), (SECOND, "mail"), (SERVER, "both"), (SECOND, "both")):
            add(server, name)
        assert "mail" not in receivers(site, SERVER)
        site.enter(SERVER, f"ip route del {cut}")
        site.wait(are_merged, "the merge")
        site.wait(lambda: "notifications.yaml.conflict-" in str(site.status()["verdict"]), "the report")
        loser = SERVER if receivers(site, SERVER)["both"].endswith(SECOND) else SECOND
        assert site.enter(loser, f"stat -c '%U %a' {RECEIVERS}.*.orig") == "root 600\n"
        assert site[loser].ask("bgplb", "status").returncode
        site.enter(loser, f"grep 'both/{loser}$' {RECEIVERS}.*.orig; rm {RECEIVERS}.*.orig")
        site.wait_healthy()


def lose(site, server, path=DATA):
    site.enter(server, f"systemctl stop bgplb-etcd; rm -r {path}; systemctl start --no-block bgplb-etcd")


def journal(site, server, unit):
    return site[server].ask("journalctl", "-u", unit, "-o", "cat").stdout


def wait_rejoined(site, server, voter, members):
    site.wait(lambda: site[server].property("bgplb-etcd", "ActiveState").strip() == "active", "the new member", 120)
    site.wait(lambda: site.members(voter) == members, "its role")
    site.wait_healthy()
    assert "panic" not in journal(site, server, "bgplb-etcd")


def test_a_learner_rejoins(site):
    with site.no_loss(SERVER, SECOND):
        lose(site, SECOND)
        wait_rejoined(site, SECOND, SERVER, (1, 1))


def test_the_only_voter_waits_for_the_command_that_recovers_from_the_learner(site):
    site.run_etcdctl(SERVER, "put /witness kept")
    with site.no_loss(SERVER, SECOND):
        assert "nothing was changed" in site.enter(SECOND, RECOVER)
        lose(site, SERVER)
        site.wait(lambda: RECOVER in journal(site, SERVER, "bgplb-etcd"), "the advice on the voter")
        site.wait(lambda: RECOVER in journal(site, SECOND, "bgplb-server"), "the advice on the learner")
        assert f"{SECOND} may have etcd's data; run this there" in site.enter(SERVER, RECOVER, ExitCode.REFUSED)
        site.enter(SERVER, f"test ! -e {DATA}/member")
        site.enter(SECOND, RECOVER)
        site.asked = SECOND
        wait_rejoined(site, SERVER, SECOND, (1, 1))
    assert "kept" in site.run_etcdctl(SECOND, "get /witness")
    site.listen(site.service, 8080)
    site.enter(SERVER, f"bgplb expose 8080/tcp --to {SERVICE} {HIDDEN}")
    site.wait_served(SERVER, SECOND, port=8080)


def test_a_voter_of_three_rejoins_after_the_loss_of_its_log(site):
    site.add_server(THIRD)
    site.asked = THIRD
    with site.no_loss(*ADDRESSES):
        lose(site, SECOND, f"{DATA}/member/wal")
        wait_rejoined(site, SECOND, THIRD, (3, 0))
    assert receivers(site, THIRD).keys() == {"pager", "mail", "both"}
