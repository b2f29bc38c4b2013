"""Fixtures that give a test its own isolated host (see `box`), or its own etcd."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.daemons.box import Box
from tests.support.etcd.cluster import EtcdCluster, running


@pytest.fixture
def box(tmp_path: Path) -> Iterator[Box]:
    made = Box(tmp_path)
    yield made
    made.close()


@pytest.fixture
def other(tmp_path: Path) -> Iterator[Box]:
    """A second machine."""
    made = Box(tmp_path)
    yield made
    made.close()


@pytest.fixture
def etcd() -> Iterator[EtcdCluster]:
    with running(1) as cluster:
        yield cluster
