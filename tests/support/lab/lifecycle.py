"""Creates and removes the labs of tests. A lab that cannot start skips its tests, or fails them under CI=true."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress

from bgplb_lab.errors import MissingPrerequisite, Unreachable
from bgplb_lab.faults import clocks as fault_clocks
from bgplb_lab.lab import Lab, check_prerequisites, existing_labs
from bgplb_lab.standard import Options

from tests.support import speed
from tests.support.pinned import unavailable


def lab_options(**options) -> Options:
    """Options for a lab whose subject is not detection time: a pause of the machine must not move its pools."""
    return Options(profile=speed.PROFILE, **options)


def stop_measurements(lab: Lab) -> None:
    """End the probers and route monitors that a test left running, whose packets the next test would count."""
    for host in lab.pids():
        with suppress(Unreachable):  # a host with systemd, or one that is frozen
            for service in lab.command(host, {"cmd": "status"})["services"]:
                if service["pid"] and service["name"].startswith(("prober-", "floor-")):
                    lab.command(host, {"cmd": "kill", "name": service["name"], "hold": True})


@contextmanager
def or_skip() -> Iterator[None]:
    """Skip the test if the block fails for lack of a prerequisite."""
    try:
        yield
    except MissingPrerequisite as missing:
        unavailable(f"needs {missing}")


def need_prerequisites() -> None:
    """Skip where this machine lacks what a lab needs."""
    with or_skip():
        check_prerequisites()


def need_machine() -> None:
    """Skip unless a lab can run here and no other one does."""
    need_prerequisites()
    others = [name for name in existing_labs() if Lab(name, print).pids()]
    if others:
        # Measured: with three labs on two cores an idle one loses packets and moves pools without any fault.
        unavailable(f"needs the machine for itself to count packets: lab {', '.join(others)} is running too")


def need_movable_clocks() -> None:
    """Skip where daemons' clocks can't be moved."""
    with or_skip():
        fault_clocks.library()


@contextmanager
def running_lab(lab: Lab) -> Iterator[Lab]:
    """Start a lab, and always remove it when the block ends."""
    need_prerequisites()
    try:
        lab.up()
        yield lab
    finally:
        if lab.exists():
            lab.down()
