"""Conntrack sync without a kernel: encoding, the flow filter, identity and peer health."""

import socket
import ssl
import struct
from contextlib import suppress
from typing import Any, cast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dataplane.conntrack import wire
from dataplane.conntrack.wire import AGE_LIVE, AGE_REPLICA, TCP, UDP, Connection
from dataplane.sync.control import FlowFilter, SyncConfig
from dataplane.sync.mesh import TlsIdentity
from dataplane.sync.session import Frame, Session
from dataplane.wireguard.keys import PrivateKey
from tests.support.kernel.connections import connection

PORTS = st.binary(min_size=2, max_size=2)
MASK = 0xFF00_0000


@st.composite
def connections(draw: Any) -> Connection:
    address = st.binary(min_size=(size := draw(st.sampled_from([4, 16]))), max_size=size)
    ends = [draw(each) for _ in range(4) for each in (address, PORTS)]
    protocol = draw(st.sampled_from([TCP, UDP]))
    state = draw(st.integers(1, 9)) if protocol == TCP else 0
    status = draw(st.sampled_from([0, wire.SEEN_REPLY, wire.SEEN_REPLY | wire.ASSURED]))
    timeout_s, edge = draw(st.integers(0, 2**32 - 1)), draw(st.integers(0, 255))
    return Connection._make((protocol, *ends, state, status, timeout_s, edge << 24))


@given(st.lists(connections(), max_size=15), st.sampled_from([AGE_LIVE, AGE_REPLICA, 0, 17]))
def test_conntrack_records_round_trip(originals: list[Connection], age_s: int) -> None:
    records = b"".join(wire.pack(age_s, one, MASK) for one in originals)
    assert list(wire.unpack(records, MASK)) == [(age_s, one) for one in originals]


@given(connections())
def test_conntrack_create_request_encodes_the_entry(one: Connection) -> None:
    ((_, _, asked),) = wire.parse(wire.create_request(one))
    assert isinstance(asked, Connection)
    assert (asked.key, asked.state, asked.timeout_s, asked.mark) == (one.key, one.state, one.timeout_s, one.mark)
    assert asked.translated == (one.target, one.target_port, one.source, one.source_port), "its translation comes extra"


def test_conntrack_messages_of_equal_length_are_parsed_by_their_own_layout() -> None:
    marked = wire.create_request(connection()._replace(mark=7))
    zoned = marked[:-8] + struct.pack("=HHI", 6, 18, 7)  # CTA_ZONE in place of the mark
    labelled = marked[:-8] + struct.pack("=HHI", 8, 22, 7)
    found = [wire.event(each) for each in (marked, zoned, labelled) * 2]
    assert [one and one.mark for one in found] == [7, None, 0] * 2


def test_conntrack_marks_are_translated_between_mark_masks() -> None:
    third = connection()._replace(mark=0x0300_0000 | 0x17)
    record = wire.pack(AGE_LIVE, third, MASK)
    marks = {mask: [one.mark for _, one in wire.unpack(record, mask)] for mask in (MASK, 0xF0, 0x3000, 0)}
    assert marks == {MASK: [0x0300_0000], 0xF0: [0x30], 0x3000: [0x3000], 0: [0]}
    assert [one.mark for _, one in wire.unpack(wire.pack(AGE_LIVE, third, 0xFF), 0xF0)] == [0], "no room for the 23rd"


def test_tcp_conntrack_entry_without_a_state_is_skipped() -> None:
    """A record of it would spoil the datagram for the others."""
    ((_, _, asked),) = wire.parse(wire.create_request(connection(protocol=TCP)._replace(state=0)))
    assert asked is None


@given(st.binary(max_size=300), connections())
def test_malformed_conntrack_input_raises_only_value_error(data: bytes, one: Connection) -> None:
    list(wire.parse(data))
    wire.decode(data)
    whole = wire.create_request(one)
    list(wire.parse(whole[: len(data)] + data))
    for text in (data, wire.pack(AGE_LIVE, one, MASK)[: len(data)] + data):
        try:
            wire.unpack(text, MASK)
        except ValueError:
            continue


def test_conntrack_filter_selects_configured_prefixes() -> None:
    of_tenants = FlowFilter(SyncConfig("lan0", "10.10.0.1", blocks=("10.0.0.0/24", "fd00::/64")))
    assert connection() in of_tenants
    assert connection("10.0.1.2") not in of_tenants


def test_conntrack_sync_replicates_only_flows_whose_replies_can_reach_the_new_owner() -> None:
    wanted = FlowFilter(SyncConfig("lan0", "10.10.0.1", ignored=("10.10.0.1",), session_addresses=("192.0.2.200",)))
    flow = connection()
    assert flow in wanted
    assert flow._replace(answered=socket.inet_aton("10.244.0.0")) not in wanted, "masqueraded to an overlay address"
    assert flow._replace(answered=flow.source) not in wanted, "no source NAT"
    assert flow._replace(answering=socket.inet_aton("10.10.0.1")) in wanted, "a backend on this host"
    assert flow._replace(status=wire.SEQ_ADJUST) not in wanted, "sequence offsets are not replicated"


def test_conntrack_sync_certificate_depends_only_on_the_wireguard_key() -> None:
    key = PrivateKey.generate()
    assert TlsIdentity(key).certificate == TlsIdentity(key).certificate
    assert TlsIdentity(key).certificate != TlsIdentity(PrivateKey.generate()).certificate


def handshake(client: ssl.SSLContext, server: ssl.SSLContext) -> bytes:
    """Connect two TLS contexts in memory, and return what the server reads from the client. Raises SSLError."""
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = client.wrap_bio(down, up), server.wrap_bio(up, down, server_side=True)
    for end in ends * 2:
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
    ends[0].write(b"flow")
    return ends[1].read()


def test_conntrack_sync_tls_handshake_succeeds_only_between_the_expected_peers() -> None:
    one, other, stranger = (TlsIdentity(PrivateKey.generate()) for _ in range(3))
    client, server = one.context(other.certificate, server=False), other.context(one.certificate, server=True)
    assert handshake(client, server) == b"flow"
    anonymous = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    anonymous.check_hostname, anonymous.verify_mode = False, ssl.CERT_NONE
    for pair in (
        (anonymous, server),
        (stranger.context(other.certificate, server=False), server),
        (client, stranger.context(one.certificate, server=True)),
    ):
        with pytest.raises(ssl.SSLError, match=r"(?i)certificate"):
            handshake(*pair)


class Frames:
    """A channel whose received frames the test sets."""

    backlog = 0

    def __init__(self) -> None:
        self.incoming: list[tuple[int, bytes]] = []
        self.sent: dict[int, bytes] = {}
        self.queue = self.sent.__setitem__

    def receive(self) -> list[tuple[int, bytes]]:
        return self.incoming

    def flush(self) -> None:
        pass


def test_slow_conntrack_peer_is_marked_lagging_and_then_disconnected() -> None:
    channel = Frames()
    session = Session(cast("Any", channel), cast("Any", None), 100.0)

    def state_after(now: float, kind: int, payload: bytes = b"") -> str:
        channel.incoming = [(kind, payload)]
        session.exchange(now)
        return session.state(now)

    assert session.state(100.0) == "silent"
    assert state_after(100.0, 99) == "syncing", "unknown frames are skipped"
    assert state_after(100.0, Frame.RESYNC_DONE, channel.sent[Frame.RESYNC_REQUEST]) == "ok"
    session.keep_alive(101.0)
    assert state_after(104.0, Frame.PING) == "lagging"
    assert state_after(104.0, Frame.PONG) == "lagging"
    session.keep_alive(105.0)
    assert state_after(105.1, Frame.PONG) == "ok"
    session.keep_alive(106.0)
    assert state_after(120.0, Frame.PING) == "lagging"
    with pytest.raises(TimeoutError, match="behind"):
        session.keep_alive(120.0)
