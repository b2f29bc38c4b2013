"""Drives the home network lab as its owner would: exposes ports, reads the status and connects as a client."""

import json
import subprocess
import sys
from contextlib import contextmanager
from dataclasses import replace
from functools import partial

from bgplb_lab import control, standard
from bgplb_lab.demo import EDGE
from bgplb_lab.home import ADDRESSES, PUBLIC, SERVICE_HOST
from bgplb_lab.lab import Lab
from bgplb_lab.topology import Service

from tests.support.host_step import with_steps
from tests.support.lab.lifecycle import need_machine, running_lab

SERVICE = ADDRESSES[SERVICE_HOST]
ECHO = f"{SERVICE}:8080"
ASK = """
import contextlib, socket, sys
with contextlib.suppress(OSError), socket.create_connection((sys.argv[1], int(sys.argv[2])), 1.5) as sock:
    sock.sendall(b"hello\\n")
    print(sock.recv(99).decode())
"""


class HomeLab(Lab):
    def run(self, host, *argv, timeout_s=90):
        """Run a program on a host, whatever its exit code."""
        command = control.nsenter(self.pid(host), argv, all_namespaces=True)
        return subprocess.run(command, capture_output=True, text=True, timeout=timeout_s, check=False)

    def bgplb(self, *words, on="orch-1"):
        return self.run(on, self.programs.bgplb, *words)

    def expose(self, *words):
        return self.bgplb("expose", *words, "--manifests", str(self.disk_folder / "manifests"), on=EDGE)

    def expose_with_step(self, *words):
        """Expose ports of the service's host, and take the step there if the command asks for it."""
        return with_steps(partial(self.expose, *words), lambda _, line: self.run_on(SERVICE_HOST, "sh", stdin=line))

    def status(self):
        return json.loads(self.bgplb("status", "-o", "json").stdout)

    def wait_until_ok(self, seconds=60):
        done = self.bgplb("status", "--wait", str(seconds))
        assert done.returncode == 0, done.stdout + done.stderr

    def owner(self, pool="expose-tcp-443"):
        return next(each["owner"] for each in self.status()["pools"] if each["name"] == pool)

    def ask(self, port=443, address=PUBLIC):
        """Send "hello" on a new TCP connection from the client; return the reply, or "" if there is none."""
        return self.run_on("client", sys.executable, "-I", "-S", "-c", ASK, address, str(port)).strip()

    def start(self, host, service: Service):
        added = {"name": service.name, "argv": service.command, "restart_after_s": service.restart_after_s}
        self.command(host, {"cmd": "add", "service": added})

    def power_off(self, host):
        self.ip_batch(host, [f"link set {port.name} down" for port in self.host(host).ports])
        control.kill_host(host, self.pid(host))


@contextmanager
def home_lab(lab_id, adjust=lambda topology: topology, **options):
    """A running home lab whose status is OK. `adjust` changes its topology, `options` replace those of the preset."""
    need_machine()
    with running_lab(HomeLab(lab_id, print, adjust(standard.topology(replace(standard.HOME, **options))))) as lab:
        lab.wait_until_ok()
        yield lab
