"""A context manager that creates and removes a lab."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from bgplb_lab.errors import MissingPrerequisite
from bgplb_lab.faults import clocks as fault_clocks
from bgplb_lab.lab import Lab, check_prerequisites, existing_labs


@contextmanager
def or_skip() -> Iterator[None]:
    """Skip, by name, where this machine lacks what the block asks for."""
    try:
        yield
    except MissingPrerequisite as missing:
        pytest.skip(f"needs {missing}")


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
        pytest.skip(f"needs the machine for itself to count packets: lab {', '.join(others)} is running too")


def need_movable_clocks() -> None:
    """Skip where daemons' clocks can't be moved."""
    with or_skip():
        fault_clocks.library()


@contextmanager
def running_lab(lab: Lab) -> Iterator[Lab]:
    """Up, and down again whatever happened."""
    need_prerequisites()
    try:
        lab.up()
        yield lab
    finally:
        if lab.exists():
            lab.down()
