"""Plays the README's install section on a HomeSite."""

import json
import re
import shutil
import subprocess
import time
from collections.abc import Iterable
from contextlib import closing
from functools import cache, partial
from http.client import HTTPConnection
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from orchestrator.client.errors import ExitCode
from tests.support.host_step import with_steps
from tests.support.notify.receivers import HttpReceiver, inside
from tests.support.repository.pages import read_page
from tests.support.repository.sources import REPOSITORY
from tests.support.sites.built import debian, once_per_run, packages
from tests.support.sites.home_site import CLIENT, GATEWAYS, SERVER, HomeSite, download, install_tools
from tests.support.sites.systemd_machine import COMMAND_S, SystemdMachine

INSTALL, AS_WRITTEN = (
    re.findall(r"^([\w-]+)# +(.*?)(?: +# .*)?$", block, re.MULTILINE)
    for block in read_page("README.md").section("Install").blocks("console")
)
"""Pairs of host and command."""
PRINTED_JOIN = "bgplb join SERVER --token TOKEN"
ASKING_JOIN = "bgplb join SERVER --token -"
COMMANDS = [(host, command.replace(ASKING_JOIN, PRINTED_JOIN)) for host, command in AS_WRITTEN]
"""The README's commands with the join that `bgplb init` prints, which earlier releases take too."""


def join_command(output: str) -> str:
    """The command that `bgplb init` or `bgplb token create` printed."""
    (command,) = re.findall(r"^\s*(bgplb join \S+ --token \S+)", output, re.MULTILINE)
    return command


def _kind(host: str) -> str:
    return "gateway" if host.startswith("gw-") else "server"


def _install(host: SystemdMachine, built: Path, timeout_s: float = COMMAND_S) -> None:
    """Type the README's command that installs the packages, which `make packages` has written to `built`."""
    kind = _kind(host.name)
    host.run("rm", "-rf", f"/root/{kind}")
    host.receive((built / kind).glob("*.deb"), f"/root/{kind}")
    command = dict(INSTALL).get(host.name) or dict(INSTALL)[GATEWAYS[0] if kind == "gateway" else SERVER]
    done = host.ask("sh", "-ec", f"cd; {command}", timeout_s=timeout_s)
    assert done.returncode == 0, done.stdout + done.stderr


@cache
def _installed_system(kind: str, firewall: tuple[str, ...]) -> str:
    """The root file system of a server or gateway after that command. All sites of a test run share it."""
    root = REPOSITORY / "build/installed" / "-".join((kind, *firewall))

    def make() -> None:
        shutil.rmtree(root, ignore_errors=True)
        name = "gw-template" if kind == "gateway" else "server-template"
        with TemporaryDirectory() as folder, closing(SystemdMachine(Path(folder), name, debian())) as host:
            install_tools(host, firewall, download(debian(), Path(folder, "archives"), *firewall))
            _install(host, packages()[0].parent)
            subprocess.run(["cp", "--archive", "--one-file-system", f"/proc/{host.pid}/root/.", root], check=True)

    once_per_run(root, make)
    return str(root)


class QuickStart(HomeSite):
    """A site that prints each command with its output and duration.

    If it is `installed`, its servers and gateways boot with this checkout's packages, and have not joined a site.
    """

    join, command_s = "", COMMAND_S
    asked = SERVER
    """The server that answers for the site's status."""
    printed = ""
    """The output of all commands."""

    def __init__(self, *arguments, installed: bool = False, **options) -> None:
        self.is_installed = installed
        super().__init__(*arguments, **options)

    def system_of(self, name: str) -> str:
        if self.is_installed and name.startswith((SERVER, "gw-")):
            return _installed_system(_kind(name), self.firewall)
        return self.system

    def install_packages(self, folder: Path | None = None, names: Iterable[str] = ()) -> None:
        """Install the packages that `make packages` wrote to `folder`, by default this checkout's."""
        self.in_parallel(partial(_install, built=folder or packages()[0].parent, timeout_s=self.command_s), names)

    def enter(self, host: str, command: str, exit_code: int = 0) -> str:
        """Run a command and return all its output. Either form of the join gets the token that `bgplb init` printed.

        Unless that `exit_code` is expected, a step that `bgplb expose` asks for is taken, and the command repeated.
        """
        began = time.monotonic()
        start, _, token = self.join.rpartition(" ")
        script = command.replace(PRINTED_JOIN, self.join).replace(ASKING_JOIN, f"echo {token} | {start} -")
        run = partial(self[host].ask, "sh", "-ec", f"exec 2>&1; cd; {script}", timeout_s=self.command_s)
        done = run() if exit_code == ExitCode.PREREQUISITE else with_steps(run, self.type_on)
        print(f"{host}# {command}\n{done.stdout}[{time.monotonic() - began:.1f} s]", flush=True)
        assert done.returncode == exit_code, f"{command}\n{done.stdout}\n{self.diagnosis()}"
        if command.startswith("bgplb init") and exit_code == 0 and " --token " in done.stdout:
            self.join = join_command(done.stdout)
        self.printed += done.stdout
        return done.stdout

    def on_each(self, hosts: Iterable[str], command: str) -> None:
        self.in_parallel(lambda host: self.enter(host.name, command), hosts)

    def init_and_join(self) -> None:
        self.enter(SERVER, "bgplb init --open-firewall")
        self.on_each(GATEWAYS, f"{PRINTED_JOIN} --open-firewall")

    def init_and_join_in_turn(self, *options: str) -> None:
        self.enter(SERVER, "bgplb init --open-firewall")
        for gateway in GATEWAYS:
            self.enter(gateway, " ".join([PRINTED_JOIN, "--open-firewall", *options]))

    def start_receiver(self) -> None:
        """Start `web`, a receiver of notifications beside the client."""
        self.web = self.enter_context(inside(self.client.pid, HttpReceiver, None, CLIENT))

    def told(self, key: str) -> list[str]:
        """The problems that the messages to `web` at /hook list as "begun" or "ended"."""
        return [id_ for event in self.web.events("/hook") for item in event.get(key, ()) for id_ in item["ids"]]

    def play(self, commands: list[tuple[str, str]] = COMMANDS) -> str:
        """Run the README's commands, and return the output of the last."""
        return [self.enter(host, command) for host, command in commands][-1]

    def status(self) -> dict[str, Any]:
        return json.loads(self[self.asked].ask("bgplb", "status", "-o", "json").stdout)

    def history(self) -> dict[str, Any]:
        return json.loads(self[SERVER].run("bgplb", "history", "-n", "100", "-o", "json"))

    def moves(self) -> int:
        return sum(each["moved"] for each in self.history()["stories"])

    def pool(self, name: str) -> dict[str, Any]:
        return next(each for each in self.status()["pools"] if each["name"] == name)

    def owner(self) -> str:
        return self.status()["pools"][0]["owner"]

    def standby(self) -> str:
        return min(set(GATEWAYS) - {self.owner()})

    def epochs(self) -> list[tuple[str, int]]:
        """What a move of any pool would change."""
        return [(pool["owner"], pool["last_move"]["epoch"]) for pool in self.status()["pools"]]

    def served(self) -> bool:
        """Whether the client outside gets an answer from the service on the LAN."""
        return self.fetch()[:1] == ["service"]

    def wait_healthy(self) -> None:
        self.enter(SERVER, "bgplb status --wait 100")


def get_page(host: SystemdMachine, path: str) -> tuple[int, str]:
    """Ask the orchestrator on `host` over HTTP, and return the status code and the body."""
    with closing(HTTPConnection("127.0.0.1", 9177, timeout=10)) as connection:
        inside(host.pid, connection.request, "GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()
