"""Daemons of two releases compare these hashes, or find kernel objects by them. The values are those of 0.7.0."""

from dataclasses import fields, replace

import pytest

from dataplane.nft.client_limits import limit_rules
from fsm.records.address_lists import ListRef
from fsm.records.forwarding import Forward, PortMapping, digest
from fsm.records.outbound import SourceNat
from orchestrator.dns import settings

MAPPING = PortMapping("", "tcp", 80, 81, "10.79.0.1")
FORWARD = Forward("10.79.0.1", "udp", 53, 54, "192.168.1.20", 5353)
SOURCE_NAT = SourceNat("10.79.0.1/32", "203.0.113.1", True, "node-1")
LISTS = (ListRef("spam", "ab" * 12, 7),)


@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        (MAPPING, "e5c899a806aed27f"),
        (replace(MAPPING, sources=("10.0.0.0/8",)), "8a374f1dd99550b1"),
        (replace(MAPPING, deny=("10.0.0.0/8",)), "bbef65a7de11af64"),
        (replace(MAPPING, allow_lists=LISTS), "735cdea43ea42d42"),
        (replace(MAPPING, deny_lists=LISTS), "22c6b95d8f485384"),
        (replace(MAPPING, client_connections=5), "3a9d8be6685dfd32"),
        (replace(MAPPING, client_rate=5, client_rate_period_s=60), "c22eb2f3379f37e2"),
        (FORWARD, "622661a9e91b3ced"),
        (replace(FORWARD, to="nas.lan"), "6866696ba5f59d92"),
        (replace(FORWARD, masquerade=False, check="Host", udp_request="00ff"), "617463c6b50ed0dc"),
        (replace(FORWARD, check_interval_s=5), "d0fb0fe19ecaa404"),
        (replace(FORWARD, backup="192.168.1.21", backup_port=53), "368cf530fb0eff0a"),
    ],
)
def test_a_port_rule_keeps_its_digest(rule, expected):
    assert digest((rule,)) == expected


def test_proxy_entries_and_source_nat_keep_their_digest():
    assert digest((MAPPING,), True, (SOURCE_NAT,)) == "5d2830e68d6ac891"


def changed(value):
    return not value if isinstance(value, bool) else value + 1 if isinstance(value, int) else value + value[-1:] or "x"


@pytest.mark.parametrize(
    "record",
    [
        replace(MAPPING, sources=("10.0.0.0/8",), deny=("10.1.0.0/16",), allow_lists=LISTS, deny_lists=LISTS),
        replace(FORWARD, backup="192.168.1.21", backup_port=53),
        SOURCE_NAT,
    ],
    ids=lambda record: type(record).__name__,
)
def test_every_field_is_hashed(record):
    """The hashed fields are written out, so a new one could be forgotten: agents would confirm it without using it."""
    hashed = [x for x in fields(record) if x.name != "refused"]  # of pods, which no edge gets as a source
    variants = [record, *(replace(record, **{x.name: changed(getattr(record, x.name))}) for x in hashed)]
    digests = {digest((), False, (each,)) if record is SOURCE_NAT else digest((each,)) for each in variants}
    assert len(digests) == len(variants)


def test_the_sets_of_a_limit_keep_their_names_and_so_their_counts():
    rules = limit_rules("web", [replace(MAPPING, client_connections=5, client_rate=5)])
    assert sorted(rules.sets) == ["c07ef98e0e6c7_5", "c07ef98e0e6c7_5_1", "c07ef98e0e6c7_over"]


@pytest.mark.parametrize(("ports", "expected"), [([], "fc47a6b0717e"), (["443/tcp"], "072d07f7272e")])
def test_dns_settings_keep_their_digest(ports, expected):
    stated = {"name": "example.net", "hook": "update", "ttl_s": 30, "group": "home", "addresses": {"a": ["192.0.2.1"]}}
    assert settings.digest([settings.DnsName.model_validate(stated | {"ports": ports})]) == expected
