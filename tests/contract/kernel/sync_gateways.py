"""Two NAT gateways with real conntrack sync processes, between a client and a server, in namespaces."""

import asyncio
import fcntl
import json
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
from bgplb_lab.guest import echo, sessions

from dataplane.conntrack.table import Table
from dataplane.host import atomic_file
from dataplane.host.namespace import in_namespace
from dataplane.sync.control import CONFIG_FILE, STATUS_FILE, SyncConfig
from dataplane.sync.mesh import TlsIdentity
from dataplane.wireguard.keys import ensure_private_key
from fsm.records import SyncPeer
from tests.support.kernel.namespaces import inside, ip, need
from tests.support.waiting import until

PUBLIC, PUBLIC_IPV6 = "192.0.2.200", "2001:db8:2:ff::1"
SERVER, SERVER_IPV6, PORT = "198.51.100.10", "2001:db8:51::10", 9000
RULES = f"""table inet t {{
  chain out {{
    type nat hook postrouting priority srcnat;
    oifname "out0" ip saddr 10.0.0.0/24 meta l4proto {{ tcp, udp }} snat ip to {PUBLIC}:1024-65535 random
    oifname "out0" ip6 saddr fd00::/64 meta l4proto {{ tcp, udp }} snat ip6 to [{PUBLIC_IPV6}]:1024-65535 random
  }}
}}"""
"""Random ports: a gateway without the entry picks another port, which breaks the connection."""


@dataclass
class Gateways:
    """A client and a server, and between them two gateways that know of each other's connections."""

    client: str
    server: str
    names: tuple[str, str]
    folders: dict[str, Path]
    server_processes: list[subprocess.Popen[bytes]]

    def serve(self, name: str) -> None:
        """Have both ends use this gateway."""
        host = self.names.index(name) + 1
        ip("-n", self.client, "route", "replace", "default", "via", f"10.0.0.{host}")
        ip("-n", self.client, "-6", "route", "replace", "default", "via", f"fd00::{host}")
        ip("-n", self.server, "route", "replace", PUBLIC, "via", f"198.51.100.{host}")
        ip("-n", self.server, "-6", "route", "replace", PUBLIC_IPV6, "via", f"2001:db8:51::{host}")

    def status(self, name: str) -> dict[str, Any]:
        file = self.folders[name] / STATUS_FILE
        found: dict[str, Any] = json.loads(file.read_text()) if file.exists() else {"others": [], "taken": 0}
        return found

    def table(self, name: str) -> dict[object, tuple[object, int]]:
        """Connections to the server in a gateway's table, with reply tuple and TCP state."""
        with in_namespace(name):
            table = Table()
        table.begin_dump()
        found: dict[object, tuple[object, int]] = {}
        complete = False
        while not complete:
            select.select([table.dump_socket], [], [], 10)
            entries, complete = table.read_dump()
            found |= {
                one.key: (one.translated, one.state) for one in entries if int.from_bytes(one.target_port) == PORT
            }
        table.close()
        return found

    def identity(self, name: str) -> TlsIdentity:
        return TlsIdentity(ensure_private_key(self.folders[name] / "key"))

    def configure(self, name: str, **changes: Any) -> None:
        """Write the configuration, as an agent would."""
        index, folder = self.names.index(name), self.folders[name]
        certificate = self.identity(self.names[1 - index]).certificate
        wanted = SyncConfig(
            "lan0",
            f"10.10.0.{index + 1}",
            ("10.0.0.0/24", "fd00::/64"),
            mask=0xFF00_0000,
            peers=(SyncPeer("peer", f"10.10.0.{2 - index}", certificate),),
            key_file=str(folder / "key"),
            certificate=self.identity(name).certificate,
        )
        atomic_file.write(folder / CONFIG_FILE, msgspec.json.encode(replace(wanted, **changes)), durable=False)

    def wait_for_peer(self, name: str, **expected: object) -> None:
        """Wait until the gateway's status of its peer has these values."""
        status = partial(self.status, name)
        until(lambda: expected.items() <= status().get("peers", {}).get("peer", {}).items(), explain=status)

    def kill(self, name: str) -> None:
        """Kill the sync process, and wait until it has ended."""
        os.kill(self.process(name), signal.SIGKILL)
        with (self.folders[name] / "lock").open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)

    def power_off(self, name: str) -> None:
        """Kill the sync process and empty the table."""
        self.kill(name)
        assert inside(name, "conntrack", "-F").returncode == 0

    def start(self, name: str, python: str = sys.executable) -> None:
        module = "orchestrator.process.sharing" if python == sys.executable else "orchestrator.daemon.sharing"
        done = inside(name, python, "-I", "-m", module, str(self.folders[name]))
        assert done.returncode == 0, done.stderr

    def tables_match(self) -> bool:
        """Whether both tables are equal and not empty."""
        one, other = map(self.table, self.names)
        return one == other and len(one) > 0

    def differences(self) -> object:
        """A sample of differing entries, and both statuses."""
        one, other = map(self.table, self.names)
        unlike = [(one.get(key), other.get(key)) for key in one.keys() | other.keys() if one.get(key) != other.get(key)]
        return len(unlike), unlike[:3], [self.status(name) for name in self.names]

    def wait_in_sync(self, name: str) -> None:
        """Wait until a gateway reports that it is in sync."""
        until(lambda: self.status(name).get("whole"), f"{name} is in sync", 20, 0.1, explain=lambda: self.status(name))

    def process(self, name: str) -> int:
        """The PID of a gateway's sync process."""
        found = subprocess.run(["pgrep", "-f", f"[.]sharing {self.folders[name]}"], capture_output=True, check=True)
        return int(found.stdout)

    async def run_workload(self, count: int, happen: Callable[[], object], known: bool = True) -> dict[str, Any]:
        """The outcome of `count` connections per family across an event. `known`: wait for their replicas first."""
        return await asyncio.to_thread(self._run_workload, count, happen, known)

    def _run_workload(self, count: int, happen: Callable[[], object], known: bool) -> dict[str, Any]:
        command = [sys.executable, "-I", "-S", sessions.__file__, *map(str, (count, 50, 20_000, PORT))]
        process = subprocess.Popen(
            ["ip", "netns", "exec", self.client, *command, SERVER, SERVER_IPV6],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
        )  # fmt: skip
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == "ready\n"
            until(lambda: not known or self.tables_match(), "the tables match", 30, 0.1, explain=self.differences)
            happen()
            time.sleep(1.0)
            found: dict[str, Any] = json.loads(process.communicate("")[0])
        finally:
            process.kill()
            process.wait()
        return found


def two_gateways(
    make_namespace: Callable[[], str], tmp_path: Path, configure: Callable[[Gateways, str], None] = Gateways.configure
) -> Iterator[Gateways]:
    need("nft")
    client, server, one, other, hub = (make_namespace() for _ in range(5))
    for lan in ("in0", "out0", "lan0"):
        ip("-n", hub, "link", "add", lan, "type", "bridge", "mcast_snooping", "0")
        ip("-n", hub, "link", "set", lan, "up")
    addresses: dict[tuple[str, str], tuple[str, ...]] = {
        (client, "in0"): ("10.0.0.10/24", "fd00::10/64"),
        (server, "out0"): (f"{SERVER}/24", f"{SERVER_IPV6}/64"),
    }
    for host, gateway in enumerate((one, other), 1):
        addresses[gateway, "in0"] = (f"10.0.0.{host}/24", f"fd00::{host}/64")
        addresses[gateway, "out0"] = (f"198.51.100.{host}/24", f"2001:db8:51::{host}/64")
        addresses[gateway, "lan0"] = (f"10.10.0.{host}/24",)
    for number, ((name, device), own) in enumerate(addresses.items()):
        ip("-n", hub, "link", "add", f"p{number}", "type", "veth", "peer", "name", device, "netns", name)
        ip("-n", hub, "link", "set", f"p{number}", "master", device, "up")
        ip("-n", name, "link", "set", device, "up")
        for address in own:
            ip("-n", name, "address", "add", address, "dev", device, *(["nodad"] if ":" in address else []))
    folders = {}
    for gateway in (one, other):
        for key in ("ipv4.ip_forward", "ipv6.conf.all.forwarding", "netfilter.nf_conntrack_tcp_be_liberal"):
            assert inside(gateway, "sysctl", "-qw", f"net.{key}=1").returncode == 0
        assert inside(gateway, "nft", RULES).returncode == 0
        folders[gateway] = tmp_path / gateway
        folders[gateway].mkdir()
    words = [sys.executable, "-I", "-S", echo.__file__]
    servers = [
        subprocess.Popen(["ip", "netns", "exec", server, *words, kind, str(PORT), SERVER, SERVER_IPV6])
        for kind in ("tcp", "udp")
    ]
    made = Gateways(client, server, (one, other), folders, servers)
    made.serve(one)
    try:
        for gateway in reversed(made.names):  # the listener first
            configure(made, gateway)
            made.start(gateway)
        until(
            lambda: all(len(made.status(gateway)["others"]) == 1 for gateway in made.names), "the gateways connect", 10
        )
        yield made
    finally:
        for folder in folders.values():
            (folder / CONFIG_FILE).unlink(missing_ok=True)
        for process in servers:
            process.kill()
            process.wait()
