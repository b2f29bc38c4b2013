"""With the releases' own code: 0.7.0 and this version read each other's records, and older orchestrators keep out."""

import json
import subprocess
import sys
from dataclasses import replace

import pytest

from fsm.fence import AcceptedCommand, FenceState
from fsm.records import EdgePool, Identity, PoolSpec
from fsm.records.address_lists import ListRef
from fsm.records.forwarding import Forward, PortMapping
from orchestrator.migrations.records import migrated
from orchestrator.migrations.releases import BARRIER, OLDEST_SUPPORTED, is_too_old
from orchestrator.store.schema.keys import Keys
from orchestrator.store.schema.records import RecordError, decode, encode
from orchestrator.version import build_version
from tests.migrations.stored import SITES, restricted
from tests.support.releases import RELEASES, unpack

KEYS = Keys()
OPEN = PortMapping("", "tcp", 80, 80, "10.79.0.1")
MAPPINGS = (
    replace(OPEN, port=21, allow_lists=(ListRef("friends", "ab" * 12, 7),), sources=("198.51.100.0/24",)),
    replace(OPEN, port=22, sources=("203.0.113.0/24",)),
    OPEN,
    replace(OPEN, port=23, deny=("192.0.2.0/24",), client_connections=5),
    replace(OPEN, port=24, sources=("203.0.113.0/24",)),
)
FORWARDS = Forward("10.79.0.1", "tcp", 80, 80, "nas.lan", 80), Forward("10.79.0.1", "tcp", 22, 22, "192.168.1.20", 22)
SPEC = PoolSpec("web", "", ("10.79.0.1/32",), "home", port_mappings=MAPPINGS, forwards=FORWARDS, gateways=("gw-a",))
COMMAND = EdgePool(SPEC.addresses, "gw-a", 1, port_mappings=MAPPINGS)
RECORDS = [
    SPEC,
    replace(SPEC, hold=True),
    replace(SPEC, gateways=(), lan="gw-a"),
    COMMAND,
    FenceState({"web": AcceptedCommand(COMMAND, 1)}),
]

REWRITE = """
import importlib, json, sys
import msgspec
from orchestrator.store.schema.records import decode, encode

for module, name, text in json.load(sys.stdin):
    record = decode(text.encode(), getattr(importlib.import_module(module), name))
    print(json.dumps([msgspec.to_builtins(record), encode(record).decode()]))
"""
JUDGE_BARRIER = """
import sys
try:
    from orchestrator.store.schema.records import UnsupportedFormat, require_supported
except ImportError:
    from orchestrator.store.records import UnsupportedFormat, require_supported
try:
    require_supported(sys.stdin.buffer.read(), sys.argv[1])
except UnsupportedFormat as error:
    print(error)
"""


def run_release(release, folder, script, *arguments, stdin):
    """The working directory comes first in the module search path."""
    unpack(release, folder, "fsm", "orchestrator", "dataplane", "birdctl")
    command = [sys.executable, "-c", f"import fsm; assert fsm.__file__.startswith({str(folder)!r})\n{script}"]
    return subprocess.run([*command, *arguments], input=stdin, cwd=folder, stdout=subprocess.PIPE, check=True).stdout


@pytest.fixture(scope="module")
def rewritten(tmp_path_factory):
    """How 0.7.0 understands each of our records, and how it stores them."""
    records = [*RECORDS, Identity("edge", "edge-1", "key", version=build_version())]
    request = json.dumps([(type(each).__module__, type(each).__name__, encode(each).decode()) for each in records])
    output = run_release("0.7.0", tmp_path_factory.mktemp("release"), REWRITE, stdin=request.encode())
    return [(shown, text.encode()) for shown, text in map(json.loads, output.splitlines())]


def test_0_7_0_understands_our_records(rewritten):
    """`to_builtins` shows each field as it is in memory there, without the disguises."""
    for record, (understood, _) in zip(RECORDS, rewritten[:-1], strict=True):
        assert restricted(json.loads(encode(record)), understood) == understood
    assert decode(rewritten[-1][1], Identity) == Identity("edge", "edge-1", "key")


def test_the_disguises_of_0_7_0_open_whole_and_are_no_longer_written(rewritten):
    theirs = [text for _, text in rewritten[:-1]]
    assert [decode(text, type(record)) for text, record in zip(theirs, RECORDS, strict=True)] == RECORDS
    for disguise in (b"restricted_mappings", b"listed_mappings", b"to_name", b"held_for_older"):
        assert disguise in theirs[0] and disguise not in encode(SPEC)


@pytest.mark.parametrize("record", [*RECORDS, replace(SPEC, label='"to_name": "held_for_older":true')])
def test_a_current_record_is_not_even_parsed(record):
    assert migrated(data := encode(record)) is data


@pytest.mark.parametrize("entry", [1, {}, {"index": "0", "sources": ["10.0.0.0/8"]}, {"index": 0, "sources": []}])
def test_a_malformed_restricted_mapping_is_an_invalid_record(entry):
    stored = json.loads(encode(replace(COMMAND, port_mappings=(OPEN,))))
    stored["restricted_mappings"] = [stored["port_mappings"][0] | entry if isinstance(entry, dict) else entry]
    with pytest.raises(RecordError):
        decode(json.dumps(stored).encode(), EdgePool)


@pytest.mark.parametrize("site", SITES)
def test_each_release_is_judged_by_the_version_with_which_it_registered(site):
    registrations = (text for key, text in SITES[site].store.items() if key.startswith(KEYS.agents_prefix))
    older = list(RELEASES)[: list(RELEASES).index(OLDEST_SUPPORTED)]
    assert {is_too_old(json.loads(each)["version"]) for each in registrations} == {site.partition("-")[0] in older}


@pytest.mark.parametrize("version", ["0.7.0.dev0+s52fa1e70f9", "0.7.1", build_version(), "0.10.0", "1.0.0"])
def test_later_versions_are_supported(version):
    assert not is_too_old(version)


@pytest.mark.parametrize("release", list(RELEASES)[list(RELEASES).index("0.3.0") :])
def test_the_barrier_stops_exactly_the_unsupported_orchestrators(release, tmp_path):
    refusal = run_release(release, tmp_path, JUDGE_BARRIER, KEYS.barrier, stdin=BARRIER).decode()
    assert (f"needs-bgplb-{OLDEST_SUPPORTED}-or-later" in refusal) == is_too_old(release)


async def test_no_leader_writes_anything_before_the_barrier(plane):
    plane.server.commit(SITES["0.6.0"].puts())
    await plane.start()
    await plane.run(2)
    barrier, leader = (plane.server.items[key] for key in (KEYS.barrier, KEYS.leader))
    assert (barrier.value, barrier.lease, barrier.mod_revision) == (BARRIER, 0, leader.create_revision)
    assert not plane.lives.current.store_identity.refusal and not plane.lives.current.cache.problems
