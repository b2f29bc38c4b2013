"""A configuration tool repeats `init`, `join` and `apply`, and learns whether they changed anything. Run in order."""

import json

import pytest

from tests.support.sites.home_site import SERVER
from tests.support.sites.quick_start import QuickStart

pytestmark = [pytest.mark.early("packages"), pytest.mark.root, pytest.mark.lab, pytest.mark.timeout(900)]

GATEWAY = "gw-a"
EVIDENCE = "find /etc/bgplb -type f | sort | xargs sha256sum; systemctl show -p MainPID bgplb-bird bgplb-*-agent"
SERVICES = "{range: 192.168.1.240-250, services: [{ports: 2222/tcp, to: gateway:22, allow: 198.51.100.0/24}]}"


class Site(QuickStart):
    def add_hosts(self, addresses):
        super().add_hosts({name: addresses[name] for name in (SERVER, GATEWAY)})

    def result(self, host, command):
        done = self[host].ask("sh", "-ec", f"{command} -o json", timeout_s=self.command_s)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    def play_setup(self):
        first = self.result(SERVER, "bgplb init --open-firewall")
        self.join = self.join or self.result(SERVER, "bgplb token create --uses 1")["command"]
        joined = self.result(GATEWAY, f"{self.join} --open-firewall")
        apply = f"echo '{SERVICES}' >/root/services.yaml; bgplb apply -f /root/services.yaml --prune --wait 0"
        return first, joined, self.result(SERVER, apply)

    def evidence(self):
        return [host.run("sh", "-ec", EVIDENCE) for host in (self[SERVER], self[GATEWAY])]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("repeated")) as site:
        site.install_packages()
        site.join = ""
        yield site


def test_the_first_run_changes_both_hosts_and_the_second_nothing(site):
    assert [each["changed"] for each in site.play_setup()] == [True] * 3
    before = site.evidence()
    assert [(each["changed"], each["changes"]) for each in site.play_setup()] == [(False, [])] * 3
    assert site.evidence() == before


def test_a_repair_counts_as_a_change(site):
    site[SERVER].run("systemctl", "stop", "bgplb-edge-agent")
    site[GATEWAY].run("rm", "/etc/bgplb/bgplb-node-gw-a.pem")
    server, gateway, _ = site.play_setup()
    assert "bgplb-edge-agent" in server["changes"]
    assert "/etc/bgplb/bgplb-node-gw-a.pem" in gateway["changes"]
