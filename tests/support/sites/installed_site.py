"""A site that was installed as the manual says, and a check that its clients lose no packet."""

import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.support.daemons.box import need
from tests.support.sites.installation import Installation, Probes

AFTERWARDS_S = 2.0
"""How long packets are still counted after the status is healthy."""


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Installation]:
    """A site that is installed once from the guide. Each test leaves it healthy."""
    need("nft", "sysctl")
    made = Installation(tmp_path_factory.mktemp("installation"))
    try:
        made.install()
        yield made
    finally:
        made.close()


@contextmanager
def no_packet_lost(installed: Installation) -> Iterator[None]:
    probes = Probes(installed)
    try:
        yield
        time.sleep(AFTERWARDS_S)
    finally:
        lost, sent = probes.lost()
    assert sent > 100
    assert lost == 0, f"{lost} of {sent} lost"
