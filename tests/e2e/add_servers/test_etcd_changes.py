"""Forms, migrates and grows a site's etcd on systemd hosts, with the documented commands and under traffic."""

import json
import re
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import yaml

from orchestrator.api import ExitCode
from tests.support import releases
from tests.support.daemons.box import need
from tests.support.pinned import pinned
from tests.support.repository.pages import read_page
from tests.support.sites.installation import EDGE, GATEWAYS, ORCHESTRATORS, PORT, SERVICE, Installation, blocks
from tests.support.sites.installed_site import no_packet_lost
from tests.support.sites.small_internet import SmallInternet
from tests.support.sites.systemd_machine import SystemdMachine

pytestmark = [pytest.mark.root, pytest.mark.chaos, pytest.mark.timeout(600)]
WARNINGS = ("access control is off", "the peer port accepts clients")
SITE, MANIFESTS = blocks("2. Describe the site", "yaml")
# doctor rejects a state directory directly on tmpfs, so /var/lib becomes an overlay, as on the hosts with packages.
INSTALL_UNITS = """mkdir /var/upper /var/scratch
mount -t overlay -o lowerdir=/var/lib,upperdir=/var/upper,workdir=/var/scratch state /var/lib
cp -r /opt/bgplb/deploy/systemd/* /etc/systemd/system; systemctl daemon-reload
systemd-sysusers --inline 'u bgplb -'; install -d /etc/bgplb; install -d -o etcd /var/lib/etcd"""


class Hosts(Installation):
    """The installation guide's network, with hosts that run this checkout instead of the packages."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.net, self.machines = folder, SmallInternet(), {}

    def boot(self, *names: str) -> None:
        for name in names:
            self.machines[name] = SystemdMachine(self.folder, name)
            self.net.connect(self[name])
            self[name].type(INSTALL_UNITS)
            self[name].use_fixed_etcd()
            if name in GATEWAYS:
                echo = "/opt/bgplb/deploy/lab/guest/echo.py"
                self[name].start("/opt/python/bin/python3", "-I", echo, "udp", PORT, SERVICE)

    def enter(self, name: str, script: str) -> str:
        """Run commands on a host, and print and return their output."""
        began = time.monotonic()
        done = self[name].ask("sh", "-ec", f"exec 2>&1; cd; {script}")
        print(f"{name}# {script}\n{done.stdout}[{time.monotonic() - began:.1f} s]", flush=True)
        assert done.returncode == 0, self[name].type("journalctl -n 60 -o cat | cut -c -250")
        return done.stdout

    def status(self) -> dict[str, Any]:
        operator = self["orch-1" if "orch-1" in self.machines else EDGE]
        return dict(json.loads(operator.ask("bgplb", "status", "-o", "json").stdout or "{}"))

    def describe(self) -> None:
        """Write the guide's files on orch-1. Each gateway's ping target is the other one."""
        site = SITE.replace("10.10.0.21", "10.10.0.12", 1).replace("10.10.0.21", "10.10.0.11")
        self["orch-1"].write("/root/site.yaml", site)
        self["orch-1"].write("/root/manifests/web.yaml", MANIFESTS)

    def join(self, name: str, source: str = "orch-1", folder: str = "/root") -> str:
        self[name].write(f"/root/{name}.yaml", self[source].read(f"{folder}/machines/{name}.yaml"), 0o600)
        return self.enter(name, f"bgplb site join {name}.yaml")

    def warnings(self, name: str) -> list[bool]:
        """Return, for each of WARNINGS, whether doctor prints it on a host."""
        output = self[name].ask("bgplb", "doctor").stdout
        assert "etcd peers:" in output, output
        return [text in output for text in WARNINGS]


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    need("nft", "sysctl")
    with closing(Hosts(tmp_path)) as made:
        yield made


def test_new_sites_etcd_is_secured_without_a_second_site_apply(hosts: Hosts) -> None:
    hosts.boot(*ORCHESTRATORS, EDGE)
    hosts.describe()
    hosts.enter("orch-1", "bgplb site apply site.yaml")
    assert "etcd needs 2 of 3 members" in hosts.join("orch-1")
    assert ":2379 " not in hosts["orch-1"].run("ss", "-Hltn")
    for name in ("orch-2", "orch-3", EDGE):
        assert f"{name} is healthy" in hosts.join(name)
    assert hosts.warnings(EDGE) == [False, False]


def test_etcd_security_migration_loses_no_packet(hosts: Hosts, tmp_path: Path) -> None:
    old_bgplb = releases.install("0.2.0", tmp_path / "release")
    hosts.boot(*ORCHESTRATORS, EDGE, *GATEWAYS)
    hosts.describe()
    pid = hosts["orch-1"].pid
    apply = [old_bgplb, "site", "apply", f"/proc/{pid}/root/root/site.yaml"]
    subprocess.run(["nsenter", f"--target={pid}", "--net", *apply], check=True)
    for name in hosts.machines:
        hosts.join(name)
    hosts.wait(hosts.settled, "a healthy pool with a ready standby", 60)
    hosts.wait(lambda: "etcd-access/" in str(hosts.status()["verdict"]), "the problem")
    assert hosts.warnings("gw-a") == [True, True]
    with no_packet_lost(hosts):
        for step, left in (("round 1 of 2", [False, True]), ("last round", [False, False])):
            assert step in hosts.enter("orch-1", "bgplb site apply site.yaml")
            for name in ORCHESTRATORS:
                hosts.join(name)
            assert hosts.warnings("gw-a") == left
    hosts.enter("orch-1", "bgplb status --wait 60")


def refuse_an_etcd_that_skips_a_version(host: SystemdMachine, join_file: str) -> None:
    host.write("/root/join.yaml", join_file, 0o600)
    host.receive([newer := Path(pinned("etcd"))], "/root")
    script = f"mount --bind /root/{newer.name} /usr/bin/etcd; bgplb site join /root/join.yaml"
    done = host.ask("unshare", "--mount", "sh", "-ec", script)
    assert (done.returncode, "not 3.7" in done.stderr) == (ExitCode.REFUSED, True), done.stderr
    host.run("test", "!", "-e", "/etc/bgplb/etcd.env")


def test_growing_etcd_to_three_members_loses_no_packet(hosts: Hosts) -> None:
    page, folder = read_page("docs/guides/etcd-members.md").section("Growing to three members"), "/etc/bgplb/site"
    prepare, _, finish = page.blocks("sh")
    hosts.boot(EDGE, *GATEWAYS, "orch-2", "orch-3")
    server = hosts[EDGE]
    output = hosts.enter(EDGE, "bgplb init --name server --address 203.0.113.1")
    for name in GATEWAYS:
        hosts.enter(name, re.findall(r"bgplb join \S+ --token \S+", output)[0])
    server.write("/etc/bgplb/manifests/web.yaml", MANIFESTS.split("---")[1].replace("edge-gateway", "default"))
    server.wait(lambda: "OK: 1 of 1" in server.ask("bgplb", "status").stdout, "a served pool", 90)
    assert re.findall(r"(\S+):2380 ", server.run("ss", "-Hltn")) == ["127.0.0.1"]
    agents = [hosts[name].main_pid("bgplb-node-agent") for name in GATEWAYS]
    site = yaml.safe_load(server.read(f"{folder}/site.yaml"))
    site["orchestrators"] += yaml.safe_load(SITE)["orchestrators"][1:]
    server.write(f"{folder}/site.yaml", yaml.safe_dump(site))

    with no_packet_lost(hosts):
        hosts.enter(EDGE, prepare)
        refuse_an_etcd_that_skips_a_version(hosts["orch-2"], server.read(f"{folder}/machines/orch-2.yaml"))
        for name in ("orch-2", "orch-3"):
            hosts.join(name, EDGE, folder)
        assert "etcd: 3 voting members" in hosts.enter(EDGE, finish)
        server.wait(
            lambda: all("10.99.0.13" in hosts[name].journal("bgplb-node-agent") for name in GATEWAYS),
            "the gateways to learn the new members",
            60,
        )
        assert hosts.warnings("gw-a") == [False, False]
        hosts.enter(EDGE, "systemctl stop bgplb-orchestrator etcd")
        assert ":2379 " not in server.run("ss", "-Hltn")
        # A planned move needs a leader, and both gateways connected to the remaining members.
        hosts.wait(lambda: hosts.leader() in ORCHESTRATORS and hosts.settled(), "a new leader and a ready standby")
        owner = hosts.pool()["owner"]
        hosts.enter(EDGE, f"bgplb gateway drain {owner} --reason test")
        assert hosts.pool()["owner"] != owner
    assert [hosts[name].main_pid("bgplb-node-agent") for name in GATEWAYS] == agents
