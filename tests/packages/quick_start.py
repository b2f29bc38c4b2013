"""Plays the README's install section on a HomeSite."""

import json
import re
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from tests.docs.pages import read_page
from tests.packages.built import packages
from tests.packages.home_site import GATEWAYS, SERVER, HomeSite
from tests.trust.systemd_machine import COMMAND_S, SystemdMachine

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


class QuickStart(HomeSite):
    """A site that prints each command with its output and duration."""

    join, command_s = "", COMMAND_S

    def install_packages(self, folder: Path | None = None, names: Iterable[str] = ()) -> None:
        """Install the packages that `make packages` wrote to `folder`, by default this checkout's."""
        built = folder or packages()[0].parent

        def install(host: SystemdMachine) -> None:
            kind = "gateway" if host.name.startswith("gw-") else "server"
            host.run("rm", "-rf", f"/root/{kind}")
            host.receive((built / kind).glob("*.deb"), f"/root/{kind}")
            command = dict(INSTALL).get(host.name) or dict(INSTALL)[GATEWAYS[0] if kind == "gateway" else SERVER]
            done = host.ask("sh", "-ec", f"cd; {command}", timeout_s=self.command_s)
            assert done.returncode == 0, done.stdout + done.stderr

        self.in_parallel(install, names)

    def enter(self, host: str, command: str, exit_code: int = 0) -> str:
        """Run a command and return all its output. Either form of the join gets the token that `bgplb init` printed."""
        began = time.monotonic()
        start, _, token = self.join.rpartition(" ")
        script = command.replace(PRINTED_JOIN, self.join).replace(ASKING_JOIN, f"echo {token} | {start} -")
        done = self[host].ask("sh", "-ec", f"exec 2>&1; cd; {script}", timeout_s=self.command_s)
        print(f"{host}# {command}\n{done.stdout}[{time.monotonic() - began:.1f} s]", flush=True)
        assert done.returncode == exit_code, f"{command}\n{done.stdout}\n{self.diagnosis()}"
        if command.startswith("bgplb init") and exit_code == 0:
            self.join = join_command(done.stdout)
        return done.stdout

    def play(self, commands: list[tuple[str, str]] = COMMANDS) -> str:
        """Run the README's commands, and return the output of the last."""
        return [self.enter(host, command) for host, command in commands][-1]

    def status(self) -> dict[str, Any]:
        return json.loads(self[SERVER].ask("bgplb", "status", "-o", "json").stdout)

    def owner(self) -> str:
        return self.status()["pools"][0]["owner"]

    def served(self) -> bool:
        """Whether the client outside gets an answer from the service on the LAN."""
        return self.fetch()[:1] == ["service"]

    def wait_healthy(self) -> None:
        self.enter(SERVER, "bgplb status --wait 100")
