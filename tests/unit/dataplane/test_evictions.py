"""Which conntrack entries a host deletes to make room, and when a source NAT changes. The kernel is a list."""

import errno
from ipaddress import ip_address
from types import SimpleNamespace

import pytest

from dataplane.conntrack import census, stale, wire
from dataplane.conntrack.wire import TCP, UDP, PrefixSet
from dataplane.netlink.transport import NETLINK_NETFILTER
from dataplane.netlink.wire import ACK, attribute
from dataplane.sync import translations
from fsm.budgets import OTHERS, Holder
from fsm.records.outbound import SourceNat
from tests.support.agents.flow_table import flow, flow_table

POOL, FLOOD, FRIEND, EDGE, HOST = "10.79.0.1", "198.51.100.9", "198.51.100.10", "192.0.2.1", "192.168.1.20"
ORIGINAL, REPLY, STATUS, ID, ZONE, STATUS_MASK = 1, 2, 3, 12, 18, 26
SYN_SENT = 1


def kernel(monkeypatch, module, entries, namespace=None, code=0, lacking=0):
    """Let `module` read `entries`, and return the requests that it sends.

    It must ask for those `lacking` a status bit, but gets all, as on older kernels.
    """

    def batch(requests, stamp):
        assert stamp is wire.with_sequence
        sent.extend(requests)
        return [code] * len(requests)

    def stream(request):
        only = attribute(STATUS, bytes(4)) + attribute(STATUS_MASK, lacking.to_bytes(4))
        assert request == wire.dumping(only if lacking else b"")
        return entries

    def connect(protocol, where=None):
        assert (protocol, where) == (NETLINK_NETFILTER, namespace)
        return SimpleNamespace(stream=stream, batch=batch, close=list)

    sent = []
    monkeypatch.setattr(module, "NetlinkSocket", connect)
    return sent


def client(address, port, *, assured=False, protocol=TCP, state=wire.ESTABLISHED, timeout_s=0, target=POOL):
    entry = flow(f"{address}:{port}", f"{target}:80", protocol=protocol)
    return entry._replace(status=entry.status | wire.ASSURED * assured, state=state, timeout_s=timeout_s)


def pool_flows(monkeypatch, *entries, lacking=0):
    def sysctls(namespace):
        assert namespace == "gw"
        return SimpleNamespace(read=lambda names: dict.fromkeys([*names][:2], "30"))

    kernel(monkeypatch, census, entries, "gw", lacking=lacking)
    monkeypatch.setattr(wire, "decode", lambda entry: entry)
    monkeypatch.setattr(census, "Sysctls", sysctls)
    flows = census.PoolFlows([("web", [f"{POOL}/32"])], [EDGE], on_edge=False, namespace="gw")
    return flows, flow_table(monkeypatch, *entries, namespace="gw")


@pytest.mark.parametrize(("holder", "loser"), [(FLOOD, FLOOD), (OTHERS, FRIEND)])
def test_an_eviction_takes_just_that_many_established_entries_of_one_holder(monkeypatch, holder, loser):
    spared = client(loser, 1), client(EDGE, 1, assured=True), client(loser, 1, assured=True, target=HOST)
    entries = [*spared, *(client(each, port, assured=True) for each in (FLOOD, FRIEND) for port in (2, 3, 4))]
    flows, table = pool_flows(monkeypatch, *entries)
    flows.evict({Holder("web", holder): 2}, [Holder("web", FLOOD)])
    assert set(entries) - table == {client(loser, port, assured=True) for port in (2, 3)}


def test_only_a_named_clients_abandoned_attempts_are_deleted(monkeypatch):
    old = client(FLOOD, 1, state=SYN_SENT, timeout_s=26), client(FRIEND, 1, protocol=UDP, state=0, timeout_s=26)
    others = {
        client(FLOOD, 2, state=SYN_SENT, timeout_s=27),
        client(FLOOD, 3, protocol=UDP, state=0),
        client(FLOOD, 4, state=2),  # this kernel does not tell the lifetime of that state
        client(FRIEND, 2, state=SYN_SENT),
        client(EDGE, 1, state=SYN_SENT),
        client(FRIEND, 3, protocol=UDP, state=0, assured=True),
    }
    flows, table = pool_flows(monkeypatch, *old, *others, lacking=wire.ASSURED)
    flows.delete_unanswered([Holder("web", FLOOD)], [Holder("web", FRIEND)])
    assert table == others


def tuple_of(kind, source, target):
    return wire._tuple(kind, TCP, ip_address(source).packed, b"\0\1", ip_address(target).packed, b"\0\2")


def message(source, translated, *, status=0, more=b"", target=FRIEND):
    """An entry as the kernel lists it."""
    family = bytes((10 if ":" in source else 2, 0, 0, 0))
    tuples = tuple_of(ORIGINAL, source, target) + tuple_of(REPLY, target, translated)
    return family + tuples + attribute(STATUS, status.to_bytes(4)) + attribute(ID, b"1234") + more


FOREIGN = message("172.17.0.2", "192.0.2.2"), message(HOST, HOST, more=attribute(ZONE, b"\0\7"))


def test_a_new_source_nat_ends_only_its_sources_unanswered_flows_that_lack_it(monkeypatch):
    others = message(HOST, EDGE), message(HOST, HOST, status=wire.SEEN_REPLY), message(POOL, POOL)
    sent = kernel(monkeypatch, stale, [*FOREIGN, *others, message(HOST, "192.0.2.2")], lacking=wire.SEEN_REPLY)
    stale.delete_mistranslated([SourceNat(f"{HOST}/32", EDGE), SourceNat(f"{POOL}/32", "")])
    assert sent == [wire.message(wire.DELETE, ACK, 4, tuple_of(REPLY, FRIEND, "192.0.2.2"))]


@pytest.mark.parametrize("code", [0, errno.ENOENT, b"a reply"])
def test_only_outdated_translations_of_these_addresses_are_deleted_and_by_their_id(monkeypatch, code):
    ended = (HOST, "192.0.2.2", FRIEND), (POOL, HOST, FRIEND), ("fd00::2", "2001:db8::2", "2001:db8::9")
    entries = [b"\7", *FOREIGN, message(HOST, EDGE), *(message(x, y, target=target) for x, y, target in ended)]
    sent = kernel(monkeypatch, translations, entries, "gw", code)
    monkeypatch.setattr(translations, "_BATCH", 2)
    addresses, current = PrefixSet([f"{HOST}/32", "fd00::/64"]), ip_address(EDGE).packed
    assert translations.delete_translations(addresses, lambda entry: entry.answered != current, "gw") == 3
    bodies = ((ip_address(x).version, tuple_of(ORIGINAL, x, target) + attribute(ID, b"1234")) for x, _, target in ended)
    assert sent == [wire.message(wire.DELETE, ACK, *each) for each in bodies]


def test_a_deletion_that_the_kernel_refuses_is_an_error(monkeypatch):
    kernel(monkeypatch, translations, [message(HOST, EDGE)], code=errno.EPERM)
    with pytest.raises(PermissionError, match="conntrack entry: EPERM"):
        translations.delete_translations(PrefixSet([f"{HOST}/32"]), bool)
