"""Deletes conntrack entries that contradict the current NAT rules. The functions block, and raise OSError.

NAT is decided by a flow's first packet. A UDP client that keeps sending would keep that decision forever.
"""

from collections.abc import Collection, Iterable, Sequence
from contextlib import closing
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network

from dataplane.conntrack import query, wire
from dataplane.conntrack.wire import Connection
from dataplane.netlink.transport import NETLINK_NETFILTER, NetlinkSocket
from dataplane.netlink.wire import ACK, attribute, attributes
from fsm.records.forwarding import Forward, PortRule
from fsm.records.outbound import SourceNat

PROTOCOL_NUMBERS = {"tcp": wire.TCP, "udp": wire.UDP}


def delete_outdated(before: Sequence[PortRule], now: Sequence[PortRule], own: Collection[str] = ()) -> None:
    """Delete the conntrack entries outdated by changing the DNAT rules from `before` to `now`, or older than them.

    If only a port's target changed, its TCP connections are kept so they can finish. `own` lists this host's addresses.
    """

    def outdated(flow: Connection) -> bool:
        actual, former = _actual_target(flow), _target(before, flow, own)
        # A forward owns its address, so the flow is ours even if a container's rule gave it another destination.
        if former is None or (former != actual and not isinstance(before[0], Forward)):
            return False
        desired = _target(now, flow, own)
        return desired is None or (desired not in (former, actual) and flow.protocol == wire.UDP)

    if set(before) - set(now):
        query.delete(list(filter(outdated, query.entries(query.DESTINATION_NAT, query.DESTINATION_NAT))))
    delete_untranslated(now, own)


def delete_untranslated(rules: Sequence[PortRule], own: Collection[str]) -> None:
    """Delete the conntrack entries of unanswered flows that match a DNAT rule but were not translated.

    Such flows began before the rule existed, for example during boot. Their retransmissions would keep the entry
    alive. `own` lists this host's addresses.
    """
    if rules:
        unanswered = query.entries(0, query.DESTINATION_NAT | wire.SEEN_REPLY)
        query.delete([flow for flow in unanswered if _target(rules, flow, own)])


def delete_unanswered(former: Sequence[Forward]) -> None:
    """Delete the entries of flows that these rules have sent to a dead host, so that a retransmission gets further."""
    if former:
        unanswered = query.entries(query.DESTINATION_NAT, query.DESTINATION_NAT | wire.SEEN_REPLY)
        query.delete([flow for flow in unanswered if _target(former, flow, ()) == _actual_target(flow)])


def _actual_target(flow: Connection) -> tuple[str, int]:
    return str(ip_address(flow.answering)), int.from_bytes(flow.answering_port)


def _target(rules: Iterable[PortRule], flow: Connection, own_addresses: Collection[str]) -> tuple[str, int] | None:
    rule = matching_rule(rules, flow, own_addresses)
    return (rule.to, rule.translated(int.from_bytes(flow.target_port))) if rule else None


def matching_rule[R: PortRule](rules: Iterable[R], flow: Connection, own_addresses: Collection[str]) -> R | None:
    """Return the first DNAT rule that matches the flow's original destination."""
    port = int.from_bytes(flow.target_port)
    for rule in rules:
        if rule.port <= port <= rule.end_port and PROTOCOL_NUMBERS[rule.protocol] == flow.protocol:
            address = ip_address(flow.target)
            if address.version == rule.version and str(address) in ((rule.address,) if rule.address else own_addresses):
                return rule
    return None


_ORIGINAL, _REPLY, _STATUS, _ZONE, _STATUS_MASK, _NESTED = 1, 2, 3, 18, 26, 0x8000
_TUPLE_IP, _NFGENMSG_BYTES = 1, 4


def delete_mistranslated(rules: Sequence[SourceNat]) -> None:
    """Delete the default zone's unanswered flows from the sources of `rules` that lack their address.

    Blocks, and raises OSError.

    These outbound flows, of any protocol, began while an edge's source NAT was missing. They have no source NAT or
    another program's, and a sender that retries would keep them alive.
    """
    public = {ip_network(each.source): ip_address(each.to) for each in rules if each.to}
    if not public:
        return
    unanswered = attribute(_STATUS, bytes(4)) + attribute(_STATUS_MASK, wire.SEEN_REPLY.to_bytes(4))
    requests = []
    with closing(NetlinkSocket(NETLINK_NETFILTER)) as sock:
        for body in sock.stream(wire.dumping(unanswered)):
            fields = dict(attributes(body, _NFGENMSG_BYTES))
            if _ZONE in fields or int.from_bytes(fields[_STATUS]) & wire.SEEN_REPLY:  # older kernels ignore the filter
                continue
            source, translated = _ends(fields[_ORIGINAL])[0], _ends(fields[_REPLY])[1]
            if any(source in prefix and translated != to for prefix, to in public.items()):
                by_reply = attribute(_NESTED | _REPLY, fields[_REPLY])
                requests.append(wire.message(wire.DELETE, ACK, source.version, by_reply))
        for request in requests:
            sock.batch([request], wire.with_sequence)


def _ends(conntrack_tuple: bytes) -> list[IPv4Address | IPv6Address]:
    """Return a tuple's source and destination address."""
    addresses = dict(attributes(conntrack_tuple, 0))[_TUPLE_IP]
    return [ip_address(packed) for _, packed in sorted(attributes(addresses, 0))]
