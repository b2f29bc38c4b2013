"""Runs the commands of docs/guides/install-hosts.md on six minimal Debian hosts."""

import array
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from tests.support.repository.pages import REPOSITORY, read_page
from tests.support.sites.built import debian, packages
from tests.support.sites.small_internet import SmallInternet
from tests.support.sites.systemd_machine import SystemdMachine
from tests.support.waiting import until

ORCHESTRATORS, GATEWAYS, EDGE = ("orch-1", "orch-2", "orch-3"), ("gw-a", "gw-b"), "edge-1"
ARRIVED = "/root/arrived"
SERVICE, PORT = "192.0.2.10", "7"
LAB = REPOSITORY / "deploy" / "lab"


def blocks(section: str, language: str) -> list[str]:
    """The code blocks of one section of the installation guides. Only those for separate hosts have numbers."""
    page = "docs/guides/install-hosts.md" if section[0].isdigit() else "docs/guides/install-manual.md"
    return read_page(page).section(section).blocks(language)


class Installation:
    """The hosts and their network. `install` follows the guide up to section 4."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.net = SmallInternet()
        self.machines: dict[str, SystemdMachine] = {}
        self.typed: list[str] = []
        """Each command of the page, with its machine."""
        try:
            for name in (*ORCHESTRATORS, EDGE, *GATEWAYS):
                self.machines[name] = SystemdMachine(folder, name, debian())
                self.net.connect(self.machines[name])
        except BaseException:
            self.close()
            raise

    def __getitem__(self, name: str) -> SystemdMachine:
        return self.machines[name]

    def close(self) -> None:
        for machine in self.machines.values():
            machine.close()
        self.net.close()

    def install(self, released: Path | None = None) -> None:
        """Follow the page until the pool is served."""
        self.programs(released)
        self._describe()
        for name in self.machines:  # in the order that the page says
            (join, _) = blocks("3. Join each host", "sh")
            self[name].write(f"{ARRIVED}/{name}.yaml", self["orch-1"].read(f"/root/machines/{name}.yaml"), 0o600)
            self.type(name, join.replace("orch-1", name), ARRIVED)
        self.serve()
        assert "OK: 1 of 1 pools served" in self.type("orch-1", blocks("3. Join each host", "sh")[1])

    def verify(self) -> str:
        """Run the page's failover check, and return its report."""
        (failover,) = blocks("4. Test a failover", "sh")
        return self.type("orch-1", failover.replace("\n", " --yes\n"))

    def type(self, name: str, script: str, folder: str = "/root") -> str:
        """Run commands from the guide on a host, and count them."""
        self.typed += [f"{name}: {line}" for line in script.splitlines()]
        return self[name].type(script, folder)

    def programs(self, released: Path | None = None) -> None:
        """Install this checkout's packages, or those in the folder `released`, on all machines at a time."""
        deciding, edge, gateway = blocks("1. Install the packages", "sh")
        files = sorted(released.glob("*.deb")) if released else packages()
        if released:
            deciding = f"{deciding.rstrip()} etcd-server etcd-client"

        def install(name: str) -> None:
            self[name].type(f"rm -f {ARRIVED}/*.deb")
            self[name].receive(files, ARRIVED)
            self.type(name, deciding if name in ORCHESTRATORS else edge if name == EDGE else gateway, ARRIVED)

        with ThreadPoolExecutor(os.cpu_count()) as pool:
            list(pool.map(install, self.machines))

    def serve(self) -> None:
        """Start what the page leaves to its reader: a service behind each gateway."""
        for name in GATEWAYS:
            for how, port in (("udp", PORT), ("tcp", "443")):
                self[name].start("/usr/lib/bgplb/bin/python3", "-I", "-m", "bgplb_lab.guest.echo", how, port, SERVICE)

    def _describe(self) -> None:
        """Write the guide's two files, and generate the hosts' bundles."""
        site, self._manifests = blocks("2. Describe the site", "yaml")
        # The LAN has no other hosts, so each gateway pings the other.
        for number in (1, 2):
            own = f"address: 10.10.0.1{number}, targets: "
            site = site.replace(f"{own}[10.10.0.21]", f"{own}[10.10.0.1{3 - number}]")
        self["orch-1"].write("/root/site.yaml", site)
        self["orch-1"].write("/root/manifests/web.yaml", self._manifests)
        self.type("orch-1", blocks("2. Describe the site", "sh")[0])

    def change_pool(self, fields: str) -> None:
        """Roll out the page's manifests with these lines added to the pool's spec."""
        self["orch-1"].write("/root/manifests/web.yaml", self._manifests + fields)
        self["orch-1"].type("bgplb site apply site.yaml")
        for name in ORCHESTRATORS:
            self[name].write(f"{ARRIVED}/{name}.yaml", self["orch-1"].read(f"/root/machines/{name}.yaml"), 0o600)
            self[name].run("bgplb", "site", "join", f"{ARRIVED}/{name}.yaml")

    def unplug(self, gateway: str) -> None:
        """Disconnect the host's uplink."""
        self[gateway].run("ip", "link", "set", "eth0", "down")

    def plug_in(self, gateway: str) -> None:
        """Reconnect the host and restore the default route, which was lost with the link."""
        self[gateway].run("ip", "link", "set", "eth0", "up")
        self[gateway].run("ip", "route", "add", "default", "via", f"10.0.{GATEWAYS.index(gateway) + 1}.1")

    def leader(self) -> str | None:
        """The leader, or None if there is none or the status is unavailable."""
        found = self.status().get("leader")
        return str(found["name"]) if found else None

    def steered(self, gateway: str) -> bool:
        """Whether the edge's route of the pool leads to this gateway's tunnel."""
        route = self[EDGE].run("ip", "route", "show", "192.0.2.0/26").split()
        if "dev" not in route:
            return False
        return f"bgplb:{gateway}" in self[EDGE].run("ip", "link", "show", route[route.index("dev") + 1])

    def status(self) -> dict[str, Any]:
        """`bgplb status` as alice sees it; empty while it is unavailable."""
        done = self["orch-1"].ask("bgplb", "status", "-o", "json")
        return dict(json.loads(done.stdout)) if done.stdout else {}

    def pool(self) -> dict[str, Any]:
        """The pool of the page, empty while there is none."""
        pools = self.status().get("pools", [])
        return dict(pools[0]) if pools else {}

    def settled(self, owner: str | None = None) -> bool:
        """Whether the pool is healthy and has a ready standby and, if given, this owner."""
        status = self.status()
        ready = [gateway["name"] for gateway in status.get("gateways", []) if gateway["ready"]]
        pools = status.get("pools", [])
        good = bool(pools) and pools[0]["state"] == "ActiveHealthy" and sorted(ready) == sorted(GATEWAYS)
        return good and owner in (None, pools[0]["owner"])

    def wait(self, condition: Callable[[], object], what: str, within_s: float = 40.0) -> None:
        """Poll until the condition holds. Raises AssertionError with the current state on timeout."""
        until(condition, what, within_s, 0.2, explain=lambda: json.dumps(self.status()))


class Probes:
    """A probe each 5 ms from beyond the edge to the service, from now until `lost`."""

    def __init__(self, installation: Installation) -> None:
        self.out = installation.folder / f"probes-{time.monotonic_ns()}"
        words = (PORT, "5000", "0", str(self.out), SERVICE)
        enter = ["nsenter", f"--target={installation.net.provider.pid}", "--net", "--"]
        self.process = subprocess.Popen([*enter, sys.executable, "-I", "-S", str(LAB / "guest/prober.py"), *words])
        until(Path(f"{self.out}.start").exists, "the prober starts", 10, 0.01)

    def lost(self) -> tuple[int, int]:
        """Stop probing, and return the numbers of lost and sent probes."""
        os.kill(self.process.pid, signal.SIGTERM)
        self.process.wait(10)
        sent, answers = array.array("q"), array.array("q")
        sent.frombytes(Path(f"{self.out}.sent").read_bytes())
        answers.frombytes(Path(f"{self.out}.answers").read_bytes())
        return len(sent) - len(set(answers[1::3])), len(sent)
