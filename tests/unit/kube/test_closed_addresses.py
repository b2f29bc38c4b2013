"""Which claimed addresses the edges are told to close, and when they open again."""

from dataclasses import replace
from datetime import UTC, datetime
from ipaddress import ip_network
from itertools import islice
from math import inf

import pytest

from fsm.keys import MachineId
from fsm.pool.core import new_record
from fsm.pool.desired import edge_pool
from fsm.records import EdgePool, PoolSpec
from fsm.records.claims import MAX_CLOSED
from fsm.records.cluster import PoolServices
from fsm.records.forwarding import Forward, PortMapping
from fsm.records.outbound import Outbound, SourceNat
from fsm.types import Instant
from orchestrator.agent.validation import valid_parts
from orchestrator.kube.inputs import vanished
from orchestrator.kube.inputs.vanished import PROXY_SYNC_S, ClosedAddresses
from orchestrator.kube.services.in_use import AddressesInUse
from orchestrator.site.backup.archive import FORMAT, Backup, EtcdContent, Header
from orchestrator.site.backup.restore import KEYS, _restored_keys
from orchestrator.store.schema.records import decode, encode
from tests.support.kubernetes.pool_services import WEB, Leader

CLOSED = WEB.with_services(PoolServices(closed=("10.79.0.2/31",)))


def test_an_address_opens_once_kube_proxy_has_had_time():
    claimed = {"10.79.0.2": ("Service/ns/a",), "10.79.0.3": ("Service/ns/b",)}
    closed = ClosedAddresses(lambda _: claimed.items())
    assert closed.update([WEB], 0) == {"web": ("10.79.0.2/31",)}
    del claimed["10.79.0.2"]
    assert closed.update([WEB], 100) == closed.update([WEB], 101) == {"web": ("10.79.0.2/31",)}
    assert closed.due_s == 100 + PROXY_SYNC_S
    assert (closed.update([WEB], closed.due_s), closed.due_s) == ({"web": ("10.79.0.3/32",)}, inf)


def test_addresses_that_carry_other_traffic_stay_open():
    claimed = {"10.79.0.1": ("NetworkGateway/a",), "10.79.0.2": ("Service/ns/a",), "10.79.0.3": ("Service/ns/b",)}
    forward, host = Forward("10.79.0.2", "tcp", 22, 22, "10.0.0.9", 22), SourceNat("10.0.0.9/32", "10.79.0.3")
    pool = replace(WEB, forwards=(forward,), outbound=Outbound((host,)))
    assert ClosedAddresses(lambda _: claimed.items()).update([pool], 0) == {}


def close_scattered(pool, claimed, in_use=()):
    """Return the addresses that an edge closes, and how many are reported as open."""
    used = AddressesInUse()
    used.update("ns/other", frozenset(), frozenset(in_use))
    claims = [(address, ("Service/ns/a",)) for address in claimed]
    closed = ClosedAddresses(lambda _: claims, lambda block: used.count(block) > 0)
    prefixes = closed.update([pool], 0)["web"]
    assert valid_parts(prefixes, pool.addresses) == prefixes
    return {str(address) for prefix in prefixes for address in ip_network(prefix)}, closed.left_open


@pytest.mark.parametrize("prefix", ["10.79.0.0/16", "2001:db8::/64"])
def test_unused_addresses_are_closed_too_where_the_claimed_ones_need_too_many_prefixes(prefix):
    addresses = [str(each) for each in islice(ip_network(prefix), 12_000)]
    claimed, in_use = addresses[::2], addresses[1:1000:2]
    forwarded, mapped, excluded = addresses[1001], addresses[1005], addresses[1009]
    pool = replace(
        WEB,
        addresses=(prefix,),
        forwards=(Forward(forwarded, "tcp", 22, 22, "10.0.0.9", 22),),
        port_mappings=(PortMapping("", "tcp", 80, 80, mapped),),
        excluded=(excluded,),
    )
    closed, left_open = close_scattered(pool, claimed, in_use)
    assert (closed.issuperset(claimed), left_open) == (True, {})
    assert closed.isdisjoint((*in_use, forwarded, mapped, excluded))
    assert len(closed) == len(claimed) + 2 * (len(claimed) - MAX_CLOSED), "no more than is needed"


def test_addresses_outside_the_pool_are_never_closed(monkeypatch):
    monkeypatch.setattr(vanished, "MAX_CLOSED", 1)
    pool = replace(WEB, addresses=("10.79.0.0/32", "10.79.0.2/32"))
    assert close_scattered(pool, ["10.79.0.0", "10.79.0.2"]) == ({"10.79.0.0"}, {"web": 1})


def test_what_stays_open_between_addresses_in_use_is_counted():
    addresses = [str(each) for each in islice(ip_network("10.79.0.0/16"), 2 * (MAX_CLOSED + 9))]
    closed, left_open = close_scattered(replace(WEB, addresses=("10.79.0.0/16",)), addresses[::2], addresses[1::2])
    assert (closed, left_open) == (set(addresses[::2][:MAX_CLOSED]), {"web": 9})


def test_a_new_leader_opens_nothing_before_it_knows_the_claims():
    leader = Leader(WEB)
    leader.stored = {"web": CLOSED}
    assert leader.apply(None) == leader.observe() == CLOSED
    assert leader.tracker.apply(leader.intent, leader.stored, {}, None, 0, closed={}).pools == (WEB,)


def test_the_edges_command_has_the_closed_prefixes():
    record = new_record(MachineId("pool", "web"), Instant(0, 0), "orch-1", 1)
    assert edge_pool(record, CLOSED).closed == CLOSED.services.closed


def test_a_closed_prefix_may_span_several_of_the_pools_entries():
    assert valid_parts(CLOSED.closed, ("10.79.0.2/32", "10.79.0.3/32")) == CLOSED.closed


def test_a_backup_closes_nothing():
    spec, command = KEYS.spec("EIPPool", "web"), KEYS.desired("edge", "edge-1", "pool", "web")
    opened = EdgePool(WEB.addresses, "gw-a", 1)
    content = EtcdContent({spec: encode(CLOSED), command: encode(replace(opened, closed=CLOSED.closed))}, {}, {})
    restored = _restored_keys(Backup(Header(FORMAT, "0.7.0", datetime.now(UTC)), content, {}))
    assert decode(restored[spec], PoolSpec) == replace(WEB, services=PoolServices())
    assert decode(restored[command], EdgePool) == opened
