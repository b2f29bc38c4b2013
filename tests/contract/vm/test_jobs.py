"""pytest collects the guests' own test files only inside a guest, where a broken import would show late."""

import importlib

import pytest

from tests.contract.vm.inside import JOBS


@pytest.mark.parametrize(
    "file", [file for files in JOBS.values() for file in files if file.startswith("tests/contract/vm/")]
)
def test_a_guests_test_file_can_be_imported(file: str) -> None:
    module = importlib.import_module(file.removesuffix(".py").replace("/", "."))
    assert any(name.startswith("test_") for name in vars(module))
