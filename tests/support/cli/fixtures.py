"""Fixtures for the CLI tests."""

from collections.abc import Callable
from pathlib import Path

import pytest
from typer.testing import CliRunner, Result

from orchestrator.cli.main import app
from tests.support.cli.fakes import FakeSite, make_site

Run = Callable[..., Result]


@pytest.fixture
def cli_site(tmp_path: Path) -> FakeSite:
    """A store with one pool, and a leader that grants every request."""
    return make_site(tmp_path)


@pytest.fixture
def bgplb(cli_site: FakeSite, monkeypatch: pytest.MonkeyPatch) -> Run:
    """A function that runs a `bgplb` command on the fake site."""
    monkeypatch.delenv("BGPLB_CONFIG", raising=False)

    def run(*args: str) -> Result:
        result = CliRunner().invoke(app, list(args), obj=cli_site.environment, prog_name="bgplb")
        if result.exception is not None and not isinstance(result.exception, SystemExit):
            raise result.exception
        return result

    return run
