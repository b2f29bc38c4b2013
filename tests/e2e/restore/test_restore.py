"""A server from the packages is lost again and again, and rebuilt each time. The tests share one site, in order."""

import json
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from orchestrator.api import ExitCode
from tests.e2e.restore.replaceable_site import FILE, NAME, SECOND, THIRD, ReplaceableSite
from tests.support.host_step import HIDDEN
from tests.support.sites.home_site import GATEWAYS, PUBLIC, SERVER

pytestmark = [pytest.mark.early("packages"), pytest.mark.root, pytest.mark.timed, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ReplaceableSite]:
    with ReplaceableSite(tmp_path_factory.mktemp("restore"), installed=True) as made:
        made.init_and_join()
        made.enter(SERVER, f"bgplb expose 443/tcp --to 192.168.1.20:443 --address {PUBLIC}")
        made.wait_healthy()
        pool = made.status()["pools"][0]["name"]
        made.enter(SERVER, f"bgplb pool drain {pool} --reason before-the-backup")
        made[SERVER].type("echo 'log: {level: debug}' >> /etc/bgplb/orchestrator.yaml")
        made.enter(SERVER, f"bgplb backup {FILE}")
        made.download()
        made.wait_healthy()
        made.enter(SERVER, f"bgplb pool drain {pool} --reason after-the-backup")
        yield made


def test_server_is_restored_at_the_same_address(site: ReplaceableSite) -> None:
    backup, agents, epoch = site.folder / Path(FILE).name, site.agents(), site.epoch()
    assert "already belongs to a site" in site.enter(SERVER, f"bgplb restore {FILE}", ExitCode.REFUSED)
    site.replace_server(PUBLIC, backup)
    assert "truncated" in site.enter(SERVER, f"head -c -1 {FILE} | bgplb restore -", ExitCode.BAD_INPUT)
    assert site[SERVER].type("find /etc/bgplb -type f || true") == ""
    began = time.monotonic()
    site.enter(SERVER, f"bgplb restore {FILE} --open-firewall")
    site.served_in_time("same address", began)
    assert site.agents() == agents
    assert site.epoch() > epoch
    repeated = site.enter(SERVER, f"bgplb restore {FILE} -o json")
    assert "is already restored" in repeated and '"changed": false' in repeated
    site.check_history_and_failover()


def test_server_is_restored_at_a_new_address(site: ReplaceableSite) -> None:
    """From the same backup, which does not know the store that the gateways followed last."""
    epoch = site.epoch()
    site.replace_server(SECOND, site.folder / Path(FILE).name)
    began = time.monotonic()
    assert f"    bgplb join {SECOND}\n" in site.enter(SERVER, f"bgplb restore {FILE} --open-firewall")
    site.on_each(GATEWAYS, f"bgplb join {SECOND}")
    site.served_in_time("new address", began)
    assert site.epoch() > epoch
    assert "level: debug" in site[SERVER].read("/etc/bgplb/orchestrator.yaml")
    site.check_history_and_failover()


def test_init_moves_a_running_server_to_a_host_name(site: ReplaceableSite) -> None:
    site.point_name_at(site.public, SERVER, *GATEWAYS)
    assert f"    bgplb join {NAME}\n" in site.enter(SERVER, f"bgplb init --address {NAME}")
    site.on_each(GATEWAYS, f"bgplb join {NAME}")
    site.wait_healthy()
    assert site.served()


def test_server_is_restored_behind_a_host_name_without_agent_restarts(site: ReplaceableSite) -> None:
    site.enter(SERVER, f"bgplb backup - > {FILE}")
    agents = site.agents()
    site.replace_server(THIRD, site.download())
    site.point_name_at(THIRD, *GATEWAYS)
    began = time.monotonic()
    site.enter(SERVER, f"bgplb restore {FILE} --open-firewall")
    site.served_in_time("host name", began)
    assert site.agents() == agents
    site.check_history_and_failover()


def test_interrupted_forced_restore_can_be_repeated(site: ReplaceableSite) -> None:
    site.enter(SERVER, f"bgplb expose 444/tcp --to 192.168.1.20:443 {HIDDEN}")
    site[SERVER].type(f"""bgplb restore {FILE} --force &
        while kill -0 $! && ! grep -qs services /etc/bgplb/site/restore.json; do sleep 0.05; done
        while kill -0 $! && ! test -e /var/lib/bgplb-etcd/data; do sleep 0.05; done; kill -9 $!""")
    for command in ("bgplb init", f"bgplb backup {FILE}"):
        assert "a restore was interrupted" in site.enter(SERVER, command, ExitCode.REFUSED)
    assert "add the firewall rules" in site.enter(SERVER, f"bgplb restore {FILE}", ExitCode.CHECK_FAILED)
    site.enter(SERVER, f"bgplb restore {FILE} --open-firewall")
    site.wait(site.served, "an answer from the service")
    site.wait_healthy()
    assert len(json.loads(site[SERVER].run("bgplb", "expose", "list", "-o", "json"))["exposures"]) == 1


def test_init_rebuilds_a_server_from_a_copy_of_its_configuration(site: ReplaceableSite) -> None:
    site.enter(SERVER, "tar -cf /root/etc.tar -C / --numeric-owner etc/bgplb")
    keys = site[SERVER].type("find /etc/bgplb -name '*.key' | xargs cat").split()
    site.replace_server(SECOND, site.download("/root/etc.tar"))
    site.point_name_at(SECOND, *GATEWAYS)
    site.enter(SERVER, "tar -xf /root/etc.tar -C /")
    assert "--address" in site.enter(SERVER, "bgplb init", ExitCode.REFUSED)
    site.enter(SERVER, f"bgplb init --address {NAME} --open-firewall")
    site.wait(lambda: "store accept" in site[SERVER].ask("bgplb", "status").stdout, "the advice in status")
    site.enter(SERVER, "bgplb store accept")
    site.wait(site.served, "an answer from the service")
    site.wait_healthy()
    assert not any(line in site.printed for line in keys if len(line) > 40)


def test_kubernetes_clusters_server_is_restored(site: ReplaceableSite) -> None:
    """Without a cluster: it would have only the printed commands to run."""
    site.enter(SERVER, "bgplb reset --yes")
    site.enter(SERVER, "bgplb init --kubernetes")
    ca = site[SERVER].read("/etc/bgplb/ca.pem")
    site.enter(SERVER, f"bgplb backup {FILE}")
    output = site.enter(SERVER, f"bgplb restore {FILE} --force --address {NAME} --open-firewall")
    assert f"--set server={NAME}\n" in output
    assert site[SERVER].read("/etc/bgplb/ca.pem") == ca
    assert site[SERVER].property("bgplb-orchestrator", "ActiveState") == "inactive"
    assert [each["agent"] for each in site.status()["agents"] if each["role"] == "edge"] == ["fresh"]
