"""A release that knows no allow-lists must not see a restricted port mapping, wherever it is stored."""

import json
from dataclasses import replace
from types import SimpleNamespace

import pytest

from fsm.fence import AcceptedCommand, FenceState
from fsm.records import EdgePool, PoolSpec
from fsm.records.forwarding import PortMapping, digest
from fsm.records.outbound import SourceNat
from orchestrator.intent.forwarding import PortMappingSpec
from orchestrator.leader.transactions import chunks
from orchestrator.store.schema.records import RecordError, decode, encode

OPEN = PortMapping("", "tcp", 80, 80, "10.79.0.1")
RESTRICTED = replace(OPEN, port=22, end_port=22, sources=("203.0.113.0/24",))
MIXED = (RESTRICTED, OPEN, replace(RESTRICTED, protocol="udp"))
COMMAND = EdgePool(("10.79.0.1/32",), "gw-a", 1, port_mappings=MIXED)


@pytest.mark.parametrize(
    ("record", "path"),
    [
        (COMMAND, ()),
        (PoolSpec("web", "", ("10.79.0.1/32",), "home", port_mappings=MIXED), ()),
        (FenceState({"web": AcceptedCommand(COMMAND, 1)}), ("pools", "web", "command")),
    ],
)
def test_restricted_mappings_are_stored_apart_and_read_back_in_order(record, path):
    stored = json.loads(encode(record))
    for step in path:
        stored = stored[step]
    assert [each["port"] for each in stored["port_mappings"]] == [80]
    assert decode(encode(record), type(record)) == record


@pytest.mark.parametrize("entry", [1, {}, {"index": "0", "sources": ["10.0.0.0/8"]}, {"index": 0, "sources": []}])
def test_malformed_restricted_mapping_is_an_invalid_record(entry):
    stored = json.loads(encode(COMMAND))
    stored["restricted_mappings"][0] = stored["port_mappings"][0] | entry if isinstance(entry, dict) else entry
    with pytest.raises(RecordError):
        decode(json.dumps(stored).encode(), EdgePool)


def test_digest_is_that_of_release_0_3_0_until_a_list_or_source_nat_is_added():
    assert digest((OPEN,)) == "bbeaeb37b8840621"
    listed, translated = (replace(OPEN, sources=("10.0.0.0/8",)),), (SourceNat("10.79.0.1/32", ""),)
    assert (
        len({"", digest((OPEN,)), digest(listed), digest((OPEN,), False, translated), digest((), False, translated)})
        == 5
    )


def test_manifest_normalises_its_list_and_rejects_a_null_one():
    stated = {"protocol": "TCP", "port": 22, "to": "fd79::1"}
    spec = PortMappingSpec.model_validate(stated | {"sources": ["2001:DB8::7", "2001:db8::7/128", "::/0"]})
    assert spec.record().sources == ("2001:db8::7/128", "::/0")
    with pytest.raises(ValueError, match="sources"):
        PortMappingSpec.model_validate(stated | {"sources": None})


def test_failover_of_many_pools_with_long_lists_is_split_to_fit_etcd():
    sources = tuple(f"2001:db8:1111:2222:3333:4444:5555:{0x1000 + n:x}/128" for n in range(1024))
    command = replace(COMMAND, port_mappings=(replace(OPEN, to="fd79::1", sources=sources),))
    batch = SimpleNamespace(writes=[SimpleNamespace(key=None, value=command)], unchanged=())
    assert max(map(len, chunks([batch] * 100))) * len(encode(command)) < 1.5 * 2**20
