"""Fetches the old kernel."""

import platform

import pytest
from bgplb_lab.errors import MissingPrerequisite
from bgplb_lab.old_kernel import machine

from tests.support.pinned import outside_time_limit, unavailable


@pytest.fixture(scope="session")
def kernel():
    if platform.machine() != "x86_64":
        pytest.skip("the old kernel needs an x86_64 machine")
    try:
        with outside_time_limit():
            machine.prepare(print)
    except MissingPrerequisite as missing:
        unavailable(str(missing))
