"""Plays random sequences of `bgplb expose` commands against a model that knows only the manual.

A command is refused with nothing saved, or leaves the exposure that one command with all its options would create.
Other exposures stay as they are, except that no port admits a client that another of its service keeps out. What it
prints about who may connect is true.
"""

import random
import shutil
from dataclasses import dataclass, field, replace
from functools import cache
from ipaddress import ip_address, ip_network
from itertools import permutations
from typing import NamedTuple

import pytest
import typer.main
import typer.testing

from fsm.access import has_allow_list
from fsm.same_service import Surroundings, unsettled
from orchestrator.expose import workflow
from orchestrator.expose.progress import Outcome, State
from orchestrator.manifests.folder import read_folder
from tests.support.cli.exposing import folder, invoke, run
from tests.support.shares import first_in_check

__all__ = ["folder"]

STEPS = 40
SERVER = "203.0.113.1"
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
FILES = {f"list{n}.txt": ",".join(pair) for n, pair in enumerate(zip(*RANGES.values(), strict=True))}


class Public(NamedTuple):
    port: int
    version: int = 4
    address: str = ""

    def words(self):
        return f"{self.port}/tcp" + " --ipv6" * (self.version == 6) + f" --address {self.address}" * bool(self.address)

    def selects(self, other):
        """Whether these words, without --to, also mean the exposure `other`."""
        return other == self or self == Public(other.port)


PUBLICS = Public(7000), Public(7000, 6), Public(7000, 4, SERVER), Public(7001)


def covered(value, version):
    """Return the clients that the value of an option names."""
    ranges = () if value in (None, "any", "none") else FILES.get(value, value).split(",")
    return {x for x in CLIENTS[version] if any(ip_address(x) in ip_network(each) for each in ranges)}


@dataclass(frozen=True)
class Wanted:
    """One exposure: the options that a later command replaces, and those that add up."""

    version: int
    options: dict = field(default_factory=dict)
    denied: frozenset = frozenset()
    limits: tuple = ()
    deny_files: frozenset = frozenset()

    def after(self, given):
        options = dict(self.options)
        if given.get("keep-client-address"):
            options.pop("keep-connections", None)
        if given.keys() & {"allow", "allow-file"}:
            options = {name: value for name, value in options.items() if not name.startswith("allow")}
        options |= given
        is_on_lan = not options["to"].startswith("gateway")
        if is_on_lan:
            options.setdefault("keep-client-address", True)
        if not is_on_lan or options.get("spread", 1) > 1 or options["keep-client-address"]:
            options.pop("keep-connections", None)
        denied = frozenset() if given.get("deny") == "none" else self.denied
        denied |= covered(options.pop("deny", None), self.version)
        denied -= covered(options.pop("undeny", None), self.version)
        limits = self.limits
        if limit := options.pop("limit", None):
            limits = () if limit == "none" else (limit, *(x for x in limits if ("/" in x) != ("/" in limit)))
        files = set() if given.get("deny-file") == "none" else self.deny_files - {options.get("undeny-file")}
        files |= {options.get("deny-file")} & FILES.keys()
        options = {name: value for name, value in options.items() if not name.endswith("deny-file")}
        return Wanted(self.version, options, denied, limits, frozenset(files))

    def words(self):
        added = [*(f"--deny {each}" for each in sorted(self.denied)), *(f"--limit {each}" for each in self.limits)]
        added += (f"--deny-file {each}" for each in sorted(self.deny_files))
        return " ".join([words_of(self.options), *added])

    @property
    def has_allow_list(self):
        return "allow-file" in self.options or self.options.get("allow", "any") != "any"

    @property
    def admitted(self):
        listed = {x: covered(self.options.get(x), self.version) for x in ("allow", "allow-file")}
        allowed = listed["allow"] | listed["allow-file"] if self.has_allow_list else set(CLIENTS[self.version])
        return (allowed - self.denied).difference(*(covered(each, self.version) for each in self.deny_files))


def same_service(model):
    """Yield the pairs of exposures in which the lists of the first hold for the second too."""
    for (public, wanted), (other, second) in permutations(model.items(), 2):
        stands_in = public.port == other.port and (other.address or public.version != other.version)
        if stands_in or wanted.options["to"] == second.options["to"]:
            yield public, other


def check_no_way_around(model, actual):
    for public, other in same_service(model):
        if not model[other].options.keys() & {"allow", "allow-file"}:
            if public.version == other.version and model[public].has_allow_list:
                assert actual[other].admitted <= actual[public].admitted
            assert actual[other].has_allow_list or not model[public].has_allow_list
        if public.version == other.version and all(model[x].options.get("allow") != "any" for x in (public, other)):
            assert not actual[other].admitted & actual[public].denied
    around = unsettled([each.pool for each in actual.values()], Surroundings({SERVER})).values()
    assert not [source.name for source in around if source and not source.inherits], "unless the original has left"


def words_of(options):
    return " ".join(
        f"--{name}" if value is True else f"--no-{name}" if value is False else f"--{name} {value}"
        for name, value in options.items()
    )


def random_options(rng, public):
    ranges = (*RANGES[public.version], *FILES.values())
    choices = {
        "keep-client-address": (True, True, False),
        "keep-connections": (True, False),
        "spread": (1, 2),
        "allow": ("any", "any", *ranges),
        "allow-file": tuple(FILES),
        "deny": ("none", *ranges),
        "undeny": ranges,
        "deny-file": ("none", "none", *FILES),
        "undeny-file": tuple(FILES),
        "limit": ("none", "5", "100", "20/s", "3/m"),
        "check": ("every-port", "connect", "host"),
        "check-interval": (2, 5),
        "http-path": ("/a", "/b"),
        "label": ("a", "b"),
    }
    options = {name: rng.choice(values) for name, values in choices.items() if rng.random() < 0.2}
    if rng.random() < 0.7:
        options["to"] = f"{rng.choice(HOSTS[public.version])}:{rng.choice((80, 80, 80, 81))}"
    return options


def saved(folder):
    return {file: file.read_bytes() for file in folder.rglob("*") if file.is_file()}


class Exposed(NamedTuple):
    pool: object
    admitted: set
    denied: set

    @property
    def has_allow_list(self):
        return has_allow_list(self.pool.port_mappings[0])

    def behaviour(self):
        """Leave out the lists, and the allocated addresses, which depend on the order of commands."""
        mapping = replace(self.pool.port_mappings[0], sources=(), allow_lists=(), deny=(), deny_lists=())
        sessions = ("session",) * len(self.pool.session_addresses)
        pool = replace(self.pool, aggregate="", session_addresses=sessions, port_mappings=(mapping,))
        return repr(replace(pool, inheriting_ports=())).replace(mapping.to, "pool")


def exposed(folder):
    intent = read_folder(folder)
    assert intent.ok, intent.problems
    lists = {each.digest: each for each in intent.address_lists.values()}
    mappings = [(pool, each) for pool in intent.pools for each in pool.port_mappings]
    assert {ref.name for _, each in mappings for ref in each.lists} == set(intent.address_lists)

    def clients(mapping, **fields):
        return {each for each in CLIENTS[mapping.version] if replace(mapping, **fields).allows(each, lists)}

    return {
        Public(x.port, x.version, x.address): Exposed(
            pool, clients(x), {*CLIENTS[x.version]} - clients(x, sources=(), allow_lists=())
        )
        for pool, x in mappings
    }


@pytest.fixture
def served(monkeypatch):
    outcome = Outcome(State.SERVED, owner="gw-a")
    monkeypatch.setattr(workflow, "await_outcomes", lambda _env, _config, latest, _wait: [outcome] * len(latest()))
    monkeypatch.setattr(typer.testing, "_get_command", cache(typer.main.get_command))


def created_directly(folder, public, wanted):
    fresh = folder.parent / "fresh"
    shutil.rmtree(fresh, ignore_errors=True)
    fresh.mkdir()
    shutil.copy(folder / "site.yaml", fresh)
    result = invoke(folder, f"{public.words()} {wanted.words()} --manifests {fresh}")
    assert result.exit_code == 0, f"a change saved what a new exposure may not have: {result.output}"
    return exposed(fresh)[public]


def check_messages(output, model, changed, actual):
    assert output.count("Only these clients may connect") == sum(actual[each].has_allow_list for each in changed)
    mappings = [actual[each].pool.port_mappings[0] for each in changed]
    assert output.count("These clients are blocked") == sum(bool(x.deny or x.deny_lists) for x in mappings)
    assert output.count("Each client may") == sum(len(model[each].limits) for each in changed)
    closed = [x for x in changed if not actual[x].admitted and not actual[x].pool.inheriting_ports]
    assert "no client may connect" in output or not closed


@pytest.mark.parametrize("seed", first_in_check(2, range(20)))
def test_changes_behave_like_one_command_and_print_the_truth(folder, served, seed, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.chdir(folder.parent)
    for name, ranges in FILES.items():
        (folder.parent / name).write_text(ranges.replace(",", "\r\n") + " # a comment\r\n")
    if seed % 4 != 3:
        run(folder, "range 192.168.1.240-250 fd00::f0-fd00::ff")
    model = {}
    actual = {}
    sharing = set()
    accepted = 0
    for _ in range(STEPS):
        public = rng.choice(PUBLICS)
        if public in model and rng.random() < 0.1:
            print(words := f"remove {actual.pop(public).pool.name} --wait 0")
            assert invoke(folder, words).exit_code == 0
            assert exposed(folder) == actual
            del model[public]
            sharing.discard(public)
        given = random_options(rng, public)
        if any(each.options["to"] == given.get("to") for other, each in model.items() if other != public):
            given["keep-client-address"] = False  # or they would share a pool, and with it their options
        files = saved(folder)
        print(words := f"{public.words()} {words_of(given)}")
        result = invoke(folder, words)
        if result.exit_code:
            assert saved(folder) == files
            continue
        accepted += 1
        changed = {public} if "to" in given else set(filter(public.selects, model))
        before, actual = actual, exposed(folder)
        for each in changed:
            model[each] = model.get(each, Wanted(each.version)).after(given)
            assert actual[each].behaviour() == created_directly(folder, each, model[each]).behaviour()
        sharing |= {each for _, each in same_service(model)}
        followers = {each for each in actual.keys() - changed if actual[each] != before[each]}
        assert followers <= sharing
        assert all(actual[each].behaviour() == before[each].behaviour() for each in followers)
        for each in changed - sharing:
            assert actual[each].admitted == model[each].admitted
        check_no_way_around(model, actual)
        check_messages(result.output, model, changed | followers, actual)
    assert accepted > STEPS / 3
