"""A gateway's BIRD and a fabric's router, in namespaces."""

import asyncio
import subprocess
from dataclasses import dataclass
from ipaddress import IPv4Address, ip_address, ip_network
from pathlib import Path

from bgplb_lab.egress.tenants import LOCATOR, ROUTER_ASN

from birdctl.render import (
    Announcements,
    BgpSession,
    Fabric,
    GatewayConfig,
    PoolAnnouncement,
    announcements_text,
    gateway_text,
)
from tests.contract.bird.pair import POOL_4, PROBES, START_S

ROUTER = "2001:db8:f0::1"
HOSTS = {"gw-a": "a", "gw-b": "b"}
"""The router would take the first one, by its router id, where nothing else tells them apart."""


@dataclass(frozen=True)
class FabricNetwork:
    """A router and two gateways on one wire, each with its BIRD."""

    run: str
    folder: Path

    def netns(self, name: str) -> str:
        return f"bgplb-{self.run}-{name}"

    def ip(self, name: str, *arguments: str) -> str:
        command = ["ip", "-n", self.netns(name), *arguments]
        return subprocess.run(command, check=True, capture_output=True, text=True, timeout=START_S).stdout

    def wire(self) -> None:
        for name in ("router", *HOSTS):
            subprocess.run(["ip", "netns", "add", self.netns(name)], check=True, timeout=START_S)
        self.ip("router", "link", "add", "fab0", "type", "bridge", "forward_delay", "0")
        for name in HOSTS:
            peer = ("peer", "name", "fab0", "netns", self.netns(name))
            self.ip("router", "link", "add", name, "master", "fab0", "type", "veth", *peer)
            self.ip("router", "link", "set", name, "up")
        for name, host in {"router": "1", **HOSTS}.items():
            self.ip(name, "address", "add", f"2001:db8:f0::{host}/64", "dev", "fab0", "nodad")
            self.ip(name, "link", "set", "fab0", "up")

    def write(self, name: str) -> None:
        """Write a gateway's configuration. Its edge does not exist."""
        number = int(HOSTS[name], 16)
        local, far = ip_address(f"2001:db8:f0::{HOSTS[name]}"), ip_address(ROUTER)
        own = ip_network(f"fcbb:bb00:e{HOSTS[name]}::/48")
        edge = BgpSession("edge-1", "absent0", ip_address("10.77.0.1"), ip_address("10.77.0.0"), 64512)
        config = GatewayConfig(
            IPv4Address(f"10.77.{number}.1"), 64513, (edge,), PROBES, self.folder / f"{name}.announce",
            fabric=Fabric("fab0", local, far, ROUTER_ASN, own),
        )  # fmt: skip
        (self.folder / f"{name}.conf").write_text(gateway_text(config))

    def announce(self, name: str, turn: int, serves: int) -> None:
        """Set a gateway's announcements. A running BIRD applies them at once."""
        pool = PoolAnnouncement("egress-1", (POOL_4,), serves > 0, ip_network(LOCATOR), turn, serves)
        (self.folder / f"{name}.announce").write_text(announcements_text(Announcements((pool,))))
        if (self.folder / f"{name}.ctl").exists():
            command = ["birdc", "-s", str(self.folder / f"{name}.ctl"), "configure", "soft"]
            subprocess.run(command, check=True, capture_output=True, timeout=START_S)

    def start(self, name: str) -> subprocess.Popen[bytes]:
        path = self.folder / name
        command = ["ip", "netns", "exec", self.netns(name), "bird", "-f", "-c", f"{path}.conf", "-s", f"{path}.ctl"]
        return subprocess.Popen(command, stderr=subprocess.DEVNULL)

    async def until_sent_to(self, name: str) -> None:
        """Wait until the router's kernel sends the pool's segments there. Raises TimeoutError."""
        async with asyncio.timeout(START_S):
            while f"via 2001:db8:f0::{HOSTS[name]} " not in self.ip("router", "-6", "route", "show", LOCATOR):
                await asyncio.sleep(0.05)
