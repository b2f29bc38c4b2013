"""The `--rewrite` option, which replaces the expected output with the actual one. Review the diff before committing."""

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--rewrite", action="store_true", help="rewrite the expected output of tests/sim/scripts/*.txt")
