"""The shared fixtures that this folder uses."""

from tests.support.cli.fixtures import bgplb, cli_site

__all__ = ["bgplb", "cli_site"]
