"""Fixtures for the image from `make image`: the archive, and its unpacked root file system."""

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.run_in_containers.archive import IMAGE, Archive


@pytest.fixture(scope="session")
def archive() -> Archive:
    assert IMAGE.exists(), "`make containers` builds the image before these tests"
    return Archive(IMAGE)


@pytest.fixture(scope="session")
def unpacked(archive: Archive, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    root = tmp_path_factory.mktemp("image")
    for layer in archive.layers:
        subprocess.run(["tar", "-xz", "--numeric-owner", "-C", root], input=layer.read(), check=True)
    yield root
    shutil.rmtree(root)
