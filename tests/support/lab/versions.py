"""Rolling upgrades of a lab's daemons to another bgplb version, under probe traffic."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import yaml
from bgplb_lab import control, observe
from bgplb_lab.demo import MOVE_TIMEOUT_S, READY_TIMEOUT_S, move_pool
from bgplb_lab.errors import LabError
from bgplb_lab.faults.services import is_stopped
from bgplb_lab.lab import Lab
from bgplb_lab.topology import LOCAL_PROGRAMS, Auth, Host, Role, Service, Topology

from tests.support.pinned import outside_time_limit
from tests.support.releases import PREVIOUS, install
from tests.support.waiting import until

END_S = 20.0


def other_version(folder: Path, release: str = PREVIOUS) -> str:
    """Install a release in a folder, and return its command."""
    with outside_time_limit():
        return install(release, folder)


def registrations(lab: Lab, machine: str) -> int:
    """How often the machine's daemon has registered. Its keys in etcd outlive it, so they do not show a restart."""
    return sum(log.read_bytes().count(b'"registered"') for log in lab.log_folder(machine).glob("*.log"))


def _daemon(lab: Lab, machine: str) -> Service:
    daemons = [each for each in lab.topology.machines[machine].services if not each.blocking]
    (service,) = [each for each in daemons if Path(each.argv[0]).name == "bgplb"]
    return service


def stop_daemon(lab: Lab, machine: str) -> None:
    """Stop our daemon as `systemctl stop` does."""
    name = _daemon(lab, machine).name
    lab.command(machine, {"cmd": "stop", "name": name})
    control.wait_for(f"{name} on {machine} to end", partial(is_stopped, lab, machine, name), END_S)


def _fitted(text: str, is_current: bool) -> str:
    """Take the manual's steps for an etcd without TLS: only this version knows `etcd.allow_plaintext`."""
    if not isinstance(config := yaml.safe_load(text), dict) or "etcd" not in config:
        return text
    config["etcd"].pop("allow_plaintext", None)
    config["etcd"] |= {"allow_plaintext": True} if is_current else {}
    return yaml.safe_dump(config)


def for_other_version(topology: Topology) -> Topology:
    """Return a topology whose daemons can start as an earlier release."""

    def fitted(host: Host) -> Host:
        files = {path: _fitted(text, False) if path.endswith(".yaml") else text for path, text in host.files.items()}
        return replace(host, files=files)

    return replace(topology, machines={name: fitted(host) for name, host in topology.machines.items()})


def start_daemon(lab: Lab, machine: str, bgplb: str) -> None:
    """Start that version of our daemon, and wait until it has registered."""
    service, before = _daemon(lab, machine), registrations(lab, machine)
    if lab.topology.auth is Auth.NONE:
        for file in lab.path_in(machine, "/etc/bgplb").glob("*.yaml"):
            file.write_text(_fitted(file.read_text(), is_current=bgplb == LOCAL_PROGRAMS.bgplb))
    argv = [bgplb if Path(word).name == "bgplb" else word for word in service.command]
    lab.command(machine, {"cmd": "add", "service": {"name": service.name, "argv": argv, "restart_after_s": 1.0}})
    until(lambda: registrations(lab, machine) > before, f"{machine} to register", 2 * END_S)


def replace_daemon(lab: Lab, machine: str, bgplb: str) -> None:
    """Stop our daemon as an operator's `systemctl restart` does, and start that version of it."""
    stop_daemon(lab, machine)
    start_daemon(lab, machine, bgplb)
    observe.wait_settled(lab, 2 * MOVE_TIMEOUT_S)


@contextmanager
def uninstalled(lab: Lab, *machines: str) -> Iterator[None]:
    """Stop the agents and remove all that they have made. They start afresh when the block ends."""
    for machine in machines:
        stop_daemon(lab, machine)
        lab.run_on(machine, *_daemon(lab, machine).argv, "cleanup")
    try:
        yield
    finally:
        for machine in machines:
            start_daemon(lab, machine, LOCAL_PROGRAMS.bgplb)


def moved(lab: Lab) -> bool | None:
    """Move the pool to the other gateway; None while that is not ready: an edge that was just started is probing."""
    owner = observe.pool(lab)["owner"]
    try:
        move_pool(lab, next(name for name in lab.topology.gateways if name != owner), "two versions side by side")
    except LabError as error:
        if "is not ready" not in str(error):
            raise
        return None
    return True


def in_order(lab: Lab) -> list[str]:
    """The documented upgrade order: orchestrators (leader last), edges, gateways (owner last), compute nodes."""
    owner = observe.pool(lab)["owner"]
    gateways = sorted(lab.topology.gateways, key=lambda name: name == owner)
    leader = (observe.query_orchestrator(lab, {"cmd": "status"})["leader"] or {}).get("name")
    orchestrators = sorted(lab.topology.orchestrators, key=lambda name: name == leader)
    return [*orchestrators, *lab.topology.edges, *gateways, *lab.topology.with_role(Role.COMPUTE)]


def change_all(lab: Lab, bgplb: str, machines: list[str]) -> None:
    """Give every daemon that version, one machine after the other, and move the pool while both are there."""
    for machine in machines:
        print(f"{time.strftime('%T')} {machine} gets {bgplb}", flush=True)
        replace_daemon(lab, machine, bgplb)
        if machine in lab.topology.edges:
            control.wait_for("a move between two versions", partial(moved, lab), READY_TIMEOUT_S)
            observe.wait_settled(lab, READY_TIMEOUT_S)
