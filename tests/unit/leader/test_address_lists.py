"""When the leader writes and deletes the edges' copies of a long address list."""

from dataclasses import replace

from fsm.keys import DesiredKey
from fsm.pool.effects import Write
from fsm.records import EdgeSpec
from fsm.records.address_lists import ListRef
from fsm.records.forwarding import PortMapping
from orchestrator.leader.address_lists import ListDistributor
from orchestrator.manifests.list_files import parse_ranges
from tests.unit.leader.intent import GROUP, MAIL, WEB, put, store

SPAM = parse_ranges("203.0.113.0/24")
LISTS = {SPAM.digest: SPAM}
MAPPING = PortMapping("", "tcp", 80, 80, "192.0.2.1", deny_lists=(ListRef("spam", SPAM.digest, 1),))
USERS = [put(replace(pool, port_mappings=(MAPPING,))) for pool in (WEB, MAIL)]
COPY = Write(DesiredKey("edge", "edge-1", "list", SPAM.digest), SPAM.packed)


def writes(stored, intended=(), lists=LISTS, may_delete=True):
    return ListDistributor(store(*stored)).with_lists(intended, lists, may_delete=may_delete)


def test_a_list_is_written_once_and_before_its_users():
    assert writes([GROUP], USERS) == [COPY]
    assert writes([GROUP, COPY], USERS) == USERS
    assert writes([GROUP, COPY, *USERS]) == []


def test_a_list_is_deleted_with_its_last_user():
    assert writes([GROUP, COPY, USERS[0]], [put(WEB)], {}) == [put(WEB)]
    assert writes([GROUP, COPY, WEB], may_delete=False) == []
    assert writes([GROUP, COPY, WEB]) == [Write(COPY.key, None)]


def test_a_new_edge_gets_the_list_even_without_valid_manifests():
    group = replace(GROUP, edges=(*GROUP.edges, EdgeSpec("edge-2", "203.0.113.2", 64512)))
    assert writes([group, COPY, *USERS], lists={}) == [Write(replace(COPY.key, agent="edge-2"), SPAM.packed)]
