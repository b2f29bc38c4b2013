"""Debian's own sshd, MariaDB, nginx and Podman behind `bgplb expose`, in the home network.

BGPLB_IDLE_S sets how long the services are left alone with their health checks.
"""

import json
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest
from bgplb_lab.home import ADDRESSES, PUBLIC, SERVICE_HOST
from bgplb_lab.topology import Service

from orchestrator.status.verdict import verdict
from tests import speed
from tests.lab.home import SERVICE, home_lab
from tests.lab.routed_hosts import expose
from tests.lab.status import read_status, seconds_to_verdict, wait_verdict
from tests.lab.test_lab_expose import CLIENT, SERVER, ask
from tests.unpacked import Podman, Unpacked
from tests.waiting import until_equal

IDLE_S = int(os.environ.get("BGPLB_IDLE_S", "30"))
GATEWAYS = ("gw-a", "gw-b")

pytestmark = [pytest.mark.lab, pytest.mark.chaos, pytest.mark.timeout(IDLE_S + 400)]

GET = "import sys, urllib.request as u; print(u.build_opener(u.ProxyHandler({})).open(sys.argv[1], timeout=9).read())"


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


def own_etc_file(lab, name, text):
    lab.run_on(SERVICE_HOST, "sh", "-ec", 'test -L "$1"; rm "$1"; printf %s "$2" >"$1"', "sh", f"/etc/{name}", text)


def start_sshd(lab, debian: Unpacked, folder: Path):
    """Start the server; return a command that logs in and prints "works". So do the next two."""
    subprocess.run([debian.program("usr/bin/ssh-keygen"), "-qN", "", "-ted25519", "-f", folder / "key"], check=True)
    own_etc_file(lab, "passwd", "root:*:0:0::/root:/bin/sh\nsshd:*:105:65534::/run/sshd:/usr/sbin/nologin\n")
    lab.run_on(SERVICE_HOST, "mkdir", "-p", "/run/sshd")
    settings = {"HostKey": folder / "key", "AuthorizedKeysFile": folder / "key.pub", "StrictModes": "no"}
    settings |= {f"Sshd{x.name[5:].title()}Path": x for x in debian.root.glob("usr/lib/openssh/sshd-*")}
    argv = debian.program("usr/sbin/sshd"), "-Df", os.devnull, "-E", str(folder / "sshd.log")
    lab.start(SERVICE_HOST, Service("sshd", (*argv, *(f"-o{key}={value}" for key, value in settings.items()))))
    options = "-oStrictHostKeyChecking=no", f"-oUserKnownHostsFile={os.devnull}", "-oBatchMode=yes", "-F", os.devnull
    return debian.program("usr/bin/ssh"), *options, "-i", str(folder / "key"), f"root@{PUBLIC}", "echo", "works"


def start_mariadb(lab, debian: Unpacked, folder: Path):
    """It counts errors only of clients whose address has a name. The limit is a tenth of the default."""
    own_etc_file(lab, "hosts", "".join(f"{ADDRESSES[name]} {name}\n" for name in GATEWAYS))
    (folder / "init.sql").write_text("create user app identified by 'example';\n")
    own = "--no-defaults", f"--basedir={debian.root}/usr", f"--datadir={folder}/db", "--user=root"
    own += ("--innodb-log-file-size=4M",)
    install = debian.program("usr/bin/mariadb-install-db"), *own, "--force", "--skip-test-db"
    subprocess.run(install, check=True, capture_output=True, timeout=200)
    more = f"--init-file={folder}/init.sql", f"--log-error={folder}/mariadb.log", "--max-connect-errors=10"
    argv = debian.program("usr/sbin/mariadbd"), *own, "--socket=/run/mariadb.sock", *more
    lab.start(SERVICE_HOST, Service("mariadb", argv))
    client = debian.program("usr/bin/mariadb"), "--no-defaults", "--connect-timeout=9"
    return *client, f"-h{PUBLIC}", "-uapp", "-pexample", "-Ne", "select 'works'"


def start_nginx(lab, debian: Unpacked, folder: Path):
    paths = " ".join(f"{x}_temp_path {folder}/{x};" for x in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (folder / "nginx.conf").write_text(
        f"daemon off; master_process off; user root; pid {folder}/nginx.pid; error_log {folder}/nginx.log info;"
        f"events {{}} http {{ {paths} access_log {folder}/access.log; "
        "server { listen 80; listen [::]:80; return 200 works; } }"
    )
    argv = debian.program("usr/sbin/nginx"), "-e", str(folder / "nginx.log"), "-c", str(folder / "nginx.conf")
    lab.start(SERVICE_HOST, Service("nginx", argv))
    return sys.executable, "-I", "-c", GET, f"http://{PUBLIC}/"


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
    assert "--keep-client-address prevents" in expose(lab, f"22,80,3306/tcp --to {SERVICE}")
    time.sleep(IDLE_S)
    assert logs() == before
    wait_verdict(lab, "OK", "3 of 3")
    use_all()
    assert all(logs()[name] != before[name] for name in ("sshd", "access")), "these are the logs in use"

    for name, served in (("sshd", "2 of 3"), ("nginx", "1 of 3"), ("mariadb", "0 of 3")):
        lab.command(SERVICE_HOST, {"cmd": "stop", "name": name})
        took_s = seconds_to_verdict(lab, "OUTAGE", served)
        speed.target(f"{name} stopped: seconds until OUTAGE", took_s, 15)

    assert "The service is not checked" in expose(lab, f"22,80,3306/tcp --to {SERVICE} --check none")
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
