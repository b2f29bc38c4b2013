"""A server and gateways under systemd, for `init` and `join`."""

import re
import shlex
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.support.kernel.refusing_nft import wrapper_script
from tests.support.sites.small_internet import NetworkNamespace
from tests.support.sites.systemd_machine import SystemdMachine

ADDRESSES = {"server": "10.0.0.4", "gw-a": "192.168.1.11", "gw-b": "192.168.1.12"}
PUBLIC, NAME = "203.0.113.10", "edge.example.net"
NAT = f"""table ip nat {{
  chain in {{ type nat hook prerouting priority -100; iifname "lan" ip daddr {PUBLIC} dnat to 10.0.0.4; }}
}}"""


class Host(SystemdMachine):
    """A host that keeps the output of its bgplb commands."""

    output = ""

    def bgplb(self, line: str, code: int = 0) -> str:
        done = self.ask("bgplb", *shlex.split(line))
        text = done.stdout + done.stderr
        self.output += text
        print(f"{self.name}$ bgplb {line}\n{text}", flush=True)
        assert done.returncode == code, text + self.type("journalctl -o cat | grep -vi bird | tail -n 40")
        return text

    def lose_modules(self, expressions: str) -> None:
        """Make nft refuse the scripts that match a regular expression, as a kernel without their modules does."""
        self.write("/usr/local/bin/refusing-nft", wrapper_script("/usr/local/bin/real-nft", expressions), 0o755)
        self.type(
            "test -e real-nft || { cp /usr/sbin/nft real-nft; mount --bind refusing-nft /usr/sbin/nft; }",
            "/usr/local/bin",
        )

    def kill_at(self, line: str, file: str) -> None:
        """Run a command, and kill it as soon as it has created `file`."""
        self.type(f"bgplb {line} & while kill -0 $! && ! test -e {file}; do sleep 0.01; done; kill -9 $!")


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[dict[str, Host]]:
    """A server that is behind 1:1 NAT and has a DNS name, and two hosts on a LAN."""
    with ExitStack() as stack:
        router = stack.enter_context(closing(NetworkNamespace("router")))
        router.run("sysctl", "-qw", "net.ipv4.ip_forward=1")
        router.run("nft", NAT)
        for bridge, address in (("cloud", "10.0.0.1"), ("lan", "192.168.1.1")):
            router.run("sh", "-ec", f"ip link add {bridge} up type bridge; ip address add {address}/24 dev {bridge}")
        found = {name: stack.enter_context(closing(Host(tmp_path, name))) for name in ADDRESSES}
        for name, host in found.items():
            bridge, address = "cloud" if name == "server" else "lan", ADDRESSES[name]
            router.run(*f"ip link add {name} up master {bridge} type veth peer name eth0 netns {host.pid}".split())
            host.type(f"""ip link set lo up; ip link set eth0 up; ip address add {address}/24 dev eth0
                ip route add default via {address.rpartition(".")[0]}.1; echo {PUBLIC} {NAME} >> /etc/hosts
                mkdir /var/upper /var/scratch  # doctor rejects state on a tmpfs
                mount -t overlay -o lowerdir=/var/lib,upperdir=/var/upper,workdir=/var/scratch disk /var/lib
                install -d -o etcd /var/lib/etcd""")
            host.use_fixed_etcd()
        yield found


def join_line(output: str) -> str:
    (line,) = re.findall(r"(?m)^ *bgplb (join \S+ --token \S+)", output)
    return str(line)
