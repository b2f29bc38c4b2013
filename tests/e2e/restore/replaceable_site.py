"""A site from the packages whose server can be destroyed and rebuilt."""

import time
from pathlib import Path

from tests.support import speed
from tests.support.sites.built import packages
from tests.support.sites.home_site import GATEWAYS, SERVER
from tests.support.sites.quick_start import INSTALL, QuickStart

SECOND, THIRD, NAME = "203.0.113.20", "203.0.113.30", "edge.example.net"
FILE = "/root/bgplb.tar.gz"
SERVED_WITHIN_S = 60


class ReplaceableSite(QuickStart):
    """A site whose server can be replaced."""

    servers = 1

    def download(self, path: str = FILE) -> Path:
        target = self.folder / Path(path).name
        target.write_bytes(Path(f"/proc/{self[SERVER].pid}/root{path}").read_bytes())
        return target

    def replace_server(self, address: str, *files: Path) -> None:
        """Cut the server's power, and install another with a different host name and different user IDs."""
        self.power_off(self[SERVER].name)
        self.servers += 1
        name = f"server-{self.servers}"
        self.add_hosts({name: address})
        self.hosts[SERVER] = host = self[name]
        self.public = address
        host.type(f"for n in $(seq {self.servers}); do useradd --system other$n; done")
        host.receive((packages()[0].parent / "server").glob("*.deb"), "/root/server")
        host.type(dict(INSTALL)[SERVER])
        host.receive(files, "/root")
        self.point_name_at(address, SERVER)
        assert not self.served()

    def point_name_at(self, address: str, *hosts: str) -> None:
        for name in hosts:
            # gRPC also asks DNS for an IPv6 address. This refuses at once, where an unreachable server times out.
            self[name].write("/etc/resolv.conf", "nameserver 127.0.0.1\n")
            self[name].write("/etc/hosts", f"127.0.0.1 localhost {self[name].name}\n{address} {NAME}\n")

    def agents(self) -> list[int]:
        return [self[name].main_pid("bgplb-node-agent") for name in GATEWAYS]

    def served_in_time(self, case: str, began: float) -> None:
        self.wait(self.served, "an answer from the service", 2 * SERVED_WITHIN_S)
        speed.target(f"{case}: seconds until clients are served", time.monotonic() - began, SERVED_WITHIN_S)
        self.wait_healthy()

    def epoch(self) -> int:
        return self.status()["pools"][0]["epoch"]

    def check_history_and_failover(self) -> None:
        print(history := self.enter(SERVER, "bgplb history"))
        before, restored, after = history.rpartition("restored from a backup of this time")
        assert restored and "before-the-backup" in before, history
        assert "AVAILABLE" in before and not any(text in after for text in ("unfit", "is dead", "no gateway")), history
        owner = self.owner()
        self.power_off(owner)
        self.wait(lambda: self.owner() != owner and self.served(), "a failover")
        self.power_on(owner)
        self.wait_healthy()
