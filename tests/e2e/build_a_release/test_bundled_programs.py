"""The programs that the packages bring, run by hand on a host with ufw and with libraries of its own."""

import re
from contextlib import closing

import pytest

from tests.support.sites.built import debian, packages
from tests.support.sites.home_site import download
from tests.support.sites.systemd_machine import SystemdMachine

pytestmark = [pytest.mark.early("packages"), pytest.mark.root, pytest.mark.timeout(600)]

BIN = "/usr/lib/bgplb/bin"
COMMANDS = (
    "nft list ruleset",
    "nft --json list ruleset",
    "ip -details address",
    "ip link add name test type veth",
    "ip route show table all",
    "bird -p -c /root/bird.conf",
    "birdc -s /root/bird.ctl show status",
    "python3 -c 'import hashlib, ssl, cryptography.x509; ssl.create_default_context(); hashlib.new(\"sha256\")'",
    "bgplb version",
)


@pytest.fixture(scope="module")
def host(tmp_path_factory):
    folder = tmp_path_factory.mktemp("bundled")
    with closing(SystemdMachine(folder, "host", debian())) as machine:
        machine.receive(download(debian(), folder / "archives", "ufw", "netbase"), "/var/cache/apt/archives")
        machine.receive([each for each in packages() if each.name.startswith("bgplb_")], "/root/packages")
        machine.type("DEBIAN_FRONTEND=noninteractive apt-get install --no-install-recommends ufw netbase")
        machine.type(
            "ufw allow 22/tcp; ufw limit 2222/tcp; ufw --force enable; apt-get install ./*.deb", "/root/packages"
        )
        machine.write("/root/bird.conf", "router id 192.0.2.1; protocol device {}")
        machine.type(f"systemd-run {BIN}/bird -f -c /root/bird.conf -s /root/bird.ctl")
        machine.wait(lambda: machine.ask("test", "-S", "/root/bird.ctl").returncode == 0, "BIRD")
        yield machine


def test_nft_lists_every_chain_and_match_of_ufw(host):
    listed = host.run(f"{BIN}/nft", "list", "ruleset")
    chains = re.findall(r"(?m)^:(\S+)", host.run("iptables-save") + host.run("ip6tables-save"))
    assert set(chains) <= set(re.findall(r"chain (\S+) ", listed))
    assert "ct state related,established" in listed and "fib daddr type local" in listed


@pytest.mark.parametrize("command", COMMANDS)
def test_no_program_loads_code_of_the_host_but_for_its_name_services(host, command):
    done = host.ask("sh", "-c", f"LD_DEBUG=files {BIN}/{command}")
    loaded = re.findall(r"calling init: (\S+)", done.stderr)
    assert done.returncode == 0 and loaded, done.stderr[-2000:]
    assert [path for path in loaded if not re.match(r"/+usr/lib/bgplb/|.*/libnss_", path)] == []
