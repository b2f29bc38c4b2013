"""Debian's own sshd, MariaDB, nginx and Podman behind `bgplb expose`, in the home network.

BGPLB_IDLE_S sets how long the services are left alone with their health checks.
"""

import json
import os
import time

import pytest
from bgplb_lab.addresses import CLIENT
from bgplb_lab.home import PUBLIC, SERVICE_HOST

from tests.e2e.expose_services.exposing_lab import SERVER, ask
from tests.support import speed
from tests.support.host_step import HIDDEN
from tests.support.internals import verdict
from tests.support.lab.home import SERVICE, home_lab
from tests.support.lab.real_services import GATEWAYS, start_mariadb, start_nginx, start_sshd
from tests.support.lab.routed_hosts import expose
from tests.support.lab.status import read_status, seconds_to_verdict, wait_verdict
from tests.support.unpacked import Podman, Unpacked
from tests.support.waiting import until_equal

IDLE_S = int(os.environ.get("BGPLB_IDLE_S", "30"))

pytestmark = [pytest.mark.alone, pytest.mark.lab, pytest.mark.chaos, pytest.mark.timeout(IDLE_S + 400)]


@pytest.fixture(scope="module")
def standing_lab():
    with home_lab("services") as running:
        yield running


@pytest.fixture
def lab(standing_lab):
    yield standing_lab
    for file in (standing_lab.disk_folder / "manifests").glob("expose-*"):
        file.unlink()
    until_equal(lambda: read_status(standing_lab)["pools"], [])


@pytest.mark.timed
def test_health_checks_leave_real_services_unharmed_and_detect_a_stopped_one(lab, tmp_path):
    packages = "openssh-server", "openssh-client", "mariadb-server-core", "mariadb-client-core", "nginx"
    debian = Unpacked(tmp_path / "debian", *packages)
    clients = [start(lab, debian, tmp_path) for start in (start_mariadb, start_sshd, start_nginx)]
    until_equal(lambda: "ready for connections" in "".join(x.read_text() for x in tmp_path.glob("mariadb.log")), True)

    def use_all():
        for client in clients:
            done = lab.run("client", *client)
            assert "works" in done.stdout, done.stderr

    def logs():
        return {name: (tmp_path / f"{name}.log").read_text() for name in ("sshd", "mariadb", "nginx", "access")}

    before = logs()
    expose(lab, f"22,80,3306/tcp --to {SERVICE} {HIDDEN}")
    time.sleep(IDLE_S)
    after = logs()
    assert after | {"access": ""} == before | {"access": ""}
    assert all('"HEAD / HTTP/1.1" 200' in line for line in after["access"].splitlines())
    wait_verdict(lab, "OK", "3 of 3")
    use_all()
    assert logs()["sshd"] != before["sshd"] and "GET /" in logs()["access"], "these are the logs in use"

    for name, served in (("sshd", "2 of 3"), ("nginx", "1 of 3"), ("mariadb", "0 of 3")):
        lab.command(SERVICE_HOST, {"cmd": "stop", "name": name})
        took_s = seconds_to_verdict(lab, "OUTAGE", served)
        speed.target(f"{name} stopped: seconds until OUTAGE", took_s, 15)

    assert "The service is not checked" in expose(lab, f"22,80,3306/tcp --to {SERVICE} {HIDDEN} --check none")
    wait_verdict(lab, "OK", "3 of 3", "the service is not checked")


def test_expose_serves_ports_published_by_podman(lab, tmp_path):
    podman = Podman(tmp_path)

    def start(name):
        for host in GATEWAYS:
            lab.run_on(host, *podman.command("rm", "--force", "--time=0", "--all"))
            published = "-p 8090:80 -p 5353:80/udp -p 9000:90 -p 9001:91"
            lab.run_on(host, *podman.python(name, published, SERVER, name, "80", "90", "91"))

    def served_by(name):
        for port, protocol in ((8443, "tcp"), (53, "udp")):
            until_equal(lambda: ask(lab, PUBLIC, port, protocol), f"{name} 80 {CLIENT}")  # noqa: B023

    start("first")
    expose(lab, "53/udp --to gateway:5353 --wait 0")
    expose(lab, "8443,9001/tcp --to gateway:8090,9001")
    served_by("first")
    assert ask(lab, PUBLIC, 9001) == f"first 91 {CLIENT}"

    start("second")  # with a new address, while the UDP client keeps its port
    served_by("second")

    assert "published as part of a port range" in expose(lab, "81/tcp --to gateway:9000", code=1)
    assert "second" not in ask(lab, PUBLIC, 81)
    expose(lab, "remove 81/tcp --wait 0")

    for host in GATEWAYS:  # as after a firewall reload: only the socket that reserves the port is left
        lab.run_on(host, "iptables", "-t", "nat", "-F", "PREROUTING")
    assert ask(lab, PUBLIC, 8443) == "TimeoutError"
    until_equal(lambda: "accepts no connection" in json.dumps(verdict(read_status(lab))), True)
    for host in GATEWAYS:
        lab.run_on(host, *podman.command("network", "reload", "--all"))

    def results():
        served_by("second")  # the UDP service ignores the check, so only a recent client proves it
        return {pool.get("health_check") for pool in read_status(lab)["pools"]}

    until_equal(results, {"passing"})
    assert "accepts no connection" not in json.dumps(verdict(read_status(lab)))
