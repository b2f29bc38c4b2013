"""Plays random sequences of `bgplb expose` commands against a model that knows only the manual.

A command is refused with nothing saved, or leaves the exposure that one command with all its options would create.
Other exposures stay as they are, and what it prints about who may connect is true.
"""

import random
import shutil
from dataclasses import dataclass, field, replace
from functools import cache
from ipaddress import ip_address, ip_network
from typing import NamedTuple

import pytest
import typer.main
import typer.testing

from orchestrator.cli.main import app
from orchestrator.intent.folder import read_folder
from orchestrator.site.expose import workflow
from orchestrator.site.expose.progress import Outcome, State
from tests.cli.test_expose import environment, folder
from tests.cli.test_expose_lan import run
from tests.shares import first_in_check

__all__ = ["folder"]

STEPS = 40
HOSTS = {4: ("gateway", "192.168.1.20", "192.168.1.21"), 6: ("gateway", "[fd00::20]")}
CLIENTS = {
    4: ("198.51.100.7", "198.51.100.8", "198.51.100.200", "192.0.2.99"),
    6: ("2001:db8:a::7", "2001:db8:a::8", "2001:db8:a:1::1", "2001:db8:b::1"),
}
RANGES = {
    4: ("198.51.100.7", "198.51.100.0/25", "198.51.100.0/24"),
    6: ("2001:db8:a::7", "2001:db8:a::/64", "2001:db8:a::/48"),
}
"""Each range adds one of CLIENTS, so these clients tell any two sets of ranges apart."""


class Public(NamedTuple):
    port: int
    version: int = 4
    address: str = ""

    def words(self):
        return f"{self.port}/tcp" + " --ipv6" * (self.version == 6) + f" --address {self.address}" * bool(self.address)


PUBLICS = Public(7000), Public(7000, 6), Public(7000, 4, "203.0.113.77"), Public(7001)


def covered(ranges, version):
    return {x for x in CLIENTS[version] if any(ip_address(x) in ip_network(each) for each in ranges)}


@dataclass(frozen=True)
class Wanted:
    """The options of one exposure."""

    options: dict = field(default_factory=dict)

    @property
    def can_keep_connections(self):
        return not self.options["to"].startswith("gateway") and self.options.get("spread", 1) == 1

    def after(self, given):
        options = dict(self.options)
        if given.get("keep-client-address"):
            options.pop("keep-connections", None)
        result = Wanted(options | given)
        if not result.can_keep_connections:
            result.options.pop("keep-connections", None)
        return result

    def admitted(self, version):
        allow = self.options.get("allow", "any")
        return set(CLIENTS[version]) if allow == "any" else covered(allow.split(","), version)


def words_of(options):
    return " ".join(
        f"--{name}" if value is True else f"--no-{name}" if value is False else f"--{name} {value}"
        for name, value in options.items()
    )


def random_options(rng, public):
    choices = {
        "keep-client-address": (True, True, False),
        "keep-connections": (True, False),
        "spread": (1, 2),
        "allow": ("any", *RANGES[public.version]),
        "check": ("every-port", "connect", "host"),
        "check-interval": (2, 5),
        "http-path": ("/a", "/b"),
        "label": ("a", "b"),
    }
    options = {name: rng.choice(values) for name, values in choices.items() if rng.random() < 0.25}
    return options | {"to": f"{rng.choice(HOSTS[public.version])}:{rng.choice((80, 80, 80, 81))}"}


def invoke(folder, words):
    runner = typer.testing.CliRunner()
    return runner.invoke(app, ["expose", *words.split()], obj=environment(folder), catch_exceptions=False)


def saved(folder):
    return {file: file.read_bytes() for file in folder.rglob("*") if file.is_file()}


def exposed(folder):
    intent = read_folder(folder)
    assert intent.ok, intent.problems
    return {Public(x.port, x.version, x.address): pool for pool in intent.pools for x in pool.port_mappings}


def behaviour(pool):
    """Return a pool without the addresses that depend on the order of commands."""
    text = repr(replace(pool, aggregate="", session_addresses=("session",) * len(pool.session_addresses)))
    return text.replace(pool.port_mappings[0].to, "pool")


@pytest.fixture
def served(monkeypatch):
    outcome = Outcome(State.SERVED, owner="gw-a")
    monkeypatch.setattr(workflow, "await_outcomes", lambda _env, _config, specs, _wait: [outcome] * len(specs))
    monkeypatch.setattr(typer.testing, "_get_command", cache(typer.main.get_command))


def created_directly(folder, public, wanted):
    fresh = folder.parent / "fresh"
    shutil.rmtree(fresh, ignore_errors=True)
    fresh.mkdir()
    shutil.copy(folder / "site.yaml", fresh)
    result = invoke(folder, f"{public.words()} {words_of(wanted.options)} --manifests {fresh}")
    assert result.exit_code == 0, f"a change saved what a new exposure may not have: {result.output}"
    return exposed(fresh)[public]


@pytest.mark.parametrize("seed", first_in_check(2, range(20)))
def test_changes_behave_like_one_command_and_print_the_truth(folder, served, seed):
    rng = random.Random(seed)
    if seed % 4 != 3:
        run(folder, "range 192.168.1.240-250 fd00::f0-fd00::ff")
    model = {}
    for _ in range(STEPS):
        public = rng.choice(PUBLICS)
        given = random_options(rng, public)
        before = saved(folder)
        print(words := f"{public.words()} {words_of(given)}")
        result = invoke(folder, words)
        if result.exit_code:
            assert saved(folder) == before
            continue
        model[public] = model.get(public, Wanted()).after(given)
        assert behaviour(exposed(folder)[public]) == behaviour(created_directly(folder, public, model[public]))
