"""A site from the packages grows to three servers, and loses the first for good. The tests run in order."""

import json

import pytest

from orchestrator.api import ExitCode
from tests.support.host_step import HIDDEN
from tests.support.sites.home_site import SERVER, SERVICE
from tests.support.sites.quick_start import join_command
from tests.support.sites.several_servers import SECOND, THIRD, SeveralServers

MANIFESTS = "/etc/bgplb/manifests"
KEPT_PORT, SESSION_ADDRESS = 7001, "192.168.1.240"

pytestmark = [pytest.mark.early("packages"), pytest.mark.root, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with SeveralServers(tmp_path_factory.mktemp("three"), installed=True) as made:
        made.boot(SECOND, THIRD)
        made.set_up_first()
        yield made


def test_the_site_grows_under_traffic(site):
    with site.no_loss(SERVER):
        site.add_server(SECOND)
    site.asked = SECOND
    with site.no_loss(SERVER, SECOND):
        site.add_server(THIRD)
    assert site.members(THIRD) == (3, 0)
    assert site.status()["verdict"]["survival"]["survives"] == "everything"
    assert "nothing was changed" in site.enter(SECOND, "bgplb etcd recover")
    site.enter(THIRD, "bgplb doctor")


def same_manifests(site) -> bool:
    digests = (site[name].ask("sh", "-c", f"sha256sum {MANIFESTS}/*.yaml").stdout for name in (SERVER, SECOND, THIRD))
    return len(set(digests)) == 1


def test_a_leader_with_an_outdated_folder_applies_the_others_changes(site):
    leader = site.status()["leader"]["name"]
    ports = dict(zip(sorted({SERVER, SECOND, THIRD} - {leader}), (8001, 8002), strict=True))
    for port in ports.values():
        site.listen(site.service, port)
    site.enter(leader, f"systemctl stop bgplb-sync; echo '# late' >> {MANIFESTS}/gateways.yaml")
    site.in_parallel(
        lambda host: site.enter(host.name, f"bgplb expose {ports[host.name]}/tcp --to {SERVICE} {HIDDEN}"), ports
    )
    site.wait_served(SERVER, SECOND, THIRD, port=8002)
    site.enter(min(ports), f"bgplb expose remove 8002/tcp && cd {MANIFESTS} && echo '# early' >> gateways.yaml")
    site.enter(min(ports), f"rm {MANIFESTS}/*8001*")
    site.wait(lambda: not any("8001" in pool["name"] for pool in site.status()["pools"]), "the deletion")
    site.enter(leader, "systemctl start bgplb-sync")
    site.wait(lambda: "gateways.yaml.conflict-" in str(site.status()["verdict"]), "the report of the conflict")
    assert same_manifests(site)
    site.enter(leader, f"grep '# late' {MANIFESTS}/*.orig && rm {MANIFESTS}/*.orig")
    site.wait_healthy()


def test_a_deleted_manifest_folder_is_filled_again(site):
    with site.no_loss(SECOND):
        site.enter(SECOND, f"rm -r {MANIFESTS} && install -d -m 775 -g bgplb-join {MANIFESTS}")
        site.wait(lambda: same_manifests(site), "the manifests")
        site.wait_healthy()
    for name in (SERVER, SECOND, THIRD):
        log = site.enter(name, "journalctl -u bgplb-sync -u bgplb-join")
        assert "Traceback" not in log and "PRIVATE KEY" not in log


def seen_as(connection) -> str:
    connection.sendall(b"?")
    return connection.recv(100).decode()


def test_every_server_serves_an_exposure_with_a_session_address(site):
    site.tell_sources(KEPT_PORT)
    site.enter(SERVER, f"bgplb expose range {SESSION_ADDRESS}-241")
    site.enter(SECOND, f"bgplb expose {KEPT_PORT}/tcp --to {SERVICE} {HIDDEN} --keep-connections")
    site.wait_healthy()
    for name in (SERVER, SECOND, THIRD):
        with site.connect(name, KEPT_PORT) as connection:
            assert seen_as(connection) == SESSION_ADDRESS


def test_a_revocation_reaches_every_member(site):
    assert "its access revoked" in site.enter(THIRD, "bgplb gateway remove gw-b")
    site.enter("gw-b", "bgplb reset --yes")


def test_the_others_lose_nothing_with_the_first_server(site):
    with site.no_loss(SECOND, THIRD):
        site.power_off(SERVER)
        site.wait(lambda: (site.status().get("leader") or {}).get("name") in (SECOND, THIRD), "a leader")
        site.enter("gw-b", f"{join_command(site.enter(THIRD, 'bgplb token create'))} --open-firewall")
        site.enter("gw-a", "bgplb renew --force")


def keeps_connections(site) -> tuple[str, bool]:
    rows = json.loads(site[THIRD].run("bgplb", "expose", "list", "-o", "json"))["exposures"]
    return next((row["gateway"], row["keeps_connections"]) for row in rows if str(KEPT_PORT) in row["pool"])


def test_expose_failover_and_kept_connections_work_without_the_first_server(site):
    site.listen(site.service, 8080)
    site.enter(THIRD, f"bgplb expose 8080/tcp --to {SERVICE} {HIDDEN}")
    site.wait_served(SECOND, THIRD, port=8080)
    with site.connect(SECOND, KEPT_PORT) as second, site.connect(THIRD, KEPT_PORT) as third:
        site.wait(lambda: keeps_connections(site) == ("gw-a", True), "conntrack sync")
        assert [seen_as(second), seen_as(third)] == [SESSION_ADDRESS] * 2
        site.power_off("gw-a")
        site.wait_served(SECOND, THIRD)
        assert [seen_as(second), seen_as(third)] == [SESSION_ADDRESS] * 2
    site.power_on("gw-a")  # its configuration names only the first server


def test_the_dead_server_is_removed_before_a_running_one(site):
    assert f"down on {SERVER}" in site.enter(SECOND, f"bgplb server remove {THIRD}", ExitCode.REFUSED)
    with site.no_loss(SECOND, THIRD):
        site.enter(SECOND, f"bgplb server remove {SERVER}")
        site.wait_healthy()
    (voter,) = (row.split()[0] for row in site.enter(SECOND, "bgplb server list").splitlines() if "voter" in row)
    assert site.members(voter) == (1, 1)
    site.asked = THIRD
    with site.no_loss(THIRD):
        site.enter(THIRD, f"bgplb server remove {SECOND}")
        site.wait_healthy()
    assert site.members(THIRD) == (1, 0)


def test_no_command_or_service_printed_a_private_key(site):
    site.enter(THIRD, "bgplb upgrade")
    keys = site[THIRD].type("grep -hv '^---' ca.key root.key", "/etc/bgplb/site/pki").split()
    output = site.printed + "".join(host.type("journalctl -o cat") for host in site.hosts.values() if host.pid)
    assert keys and "etcd members:" in output
    assert [line for line in keys if len(line) > 20 and line in output] == []
