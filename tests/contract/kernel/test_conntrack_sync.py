"""Conntrack sync between real processes and kernels: failover, faults, authentication and the rolling upgrade."""

import os
import signal
import socket
import ssl
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest

from dataplane.conntrack import wire
from dataplane.conntrack.table import Table
from dataplane.conntrack.wire import AGE_LIVE, pack
from dataplane.host.namespace import in_namespace
from dataplane.sync.control import CONFIG_FILE, STATUS_FILE
from dataplane.sync.control import PORT as SYNC_PORT
from dataplane.sync.mesh import TlsIdentity
from dataplane.sync.session import FRAME, Frame
from dataplane.wireguard.keys import PrivateKey
from fsm.records import SyncPeer
from tests.contract.kernel.sync_gateways import PORT, PUBLIC, Gateways, two_gateways
from tests.support import releases
from tests.support.kernel.connections import connection
from tests.support.kernel.namespaces import inside, ip
from tests.support.waiting import eventually, until

pytestmark = [pytest.mark.slow, pytest.mark.root]


@pytest.fixture
def gateways(make_namespace: Callable[[], str], tmp_path: Path) -> Iterator[Gateways]:
    yield from two_gateways(make_namespace, tmp_path)


def drop(*hooks: str) -> str:
    """An nft table that drops sync traffic."""
    rules = f"tcp dport {SYNC_PORT} drop; tcp sport {SYNC_PORT} drop;"
    chains = (f"chain {hook} {{ type filter hook {hook} priority 0; {rules} }}\n" for hook in hooks)
    return f"table inet cut {{\n{''.join(chains)}}}"


async def test_connections_survive_moves_although_ports_are_reused(gateways: Gateways) -> None:
    one, other = gateways.names
    for serving in (other, one, other, one):
        found = await gateways.run_workload(100, lambda serving=serving: gateways.serve(serving))  # type: ignore[misc]
        assert (found["connections"], found["reset"], found["hung"]) == (200, 0, 0), found


async def test_conntrack_sync_replicates_the_edge_mark(gateways: Gateways) -> None:
    """Else the first answer after a move leaves by the gateway's own provider, and the client resets the connection."""
    one, other = gateways.names
    marks = "table inet m {{\n chain in {{\n type filter hook prerouting priority mangle;\n ct mark set {}\n }}\n}}"
    assert inside(one, "nft", marks.format("0x02000005")).returncode == 0

    def marked(edge: int) -> bool:
        listed = inside(other, "conntrack", "-L", "-p", "tcp", "--orig-port-dst", str(PORT)).stdout.splitlines()
        return len(listed) == 10 and all(f"mark={edge << 24} " in line for line in listed)

    def change_edges() -> None:
        until(lambda: marked(2), "the edge is known", 10.0)
        assert inside(one, "nft", "delete table inet m").returncode == 0
        assert inside(one, "nft", marks.format("0x03000005")).returncode == 0
        until(lambda: marked(3), "the new edge is known", 10.0)

    found = await gateways.run_workload(5, change_edges)
    assert (found["reset"], found["hung"]) == (0, 0)


async def test_connections_break_on_a_move_without_conntrack_sync(gateways: Gateways) -> None:
    """This is the negative control for the test above."""
    _, other = gateways.names
    (gateways.folders[other] / CONFIG_FILE).unlink()
    await eventually(lambda: not (gateways.folders[other] / STATUS_FILE).exists(), "it ended", 30)
    found = await gateways.run_workload(10, lambda: gateways.serve(other), known=False)
    assert found["reset"] + found["hung"] == 20


async def test_blocked_conntrack_peer_is_reported_and_catches_up(gateways: Gateways) -> None:
    _, other = gateways.names
    assert inside(other, "nft", drop("input")).returncode == 0
    await gateways.run_workload(50, lambda: None, known=False)
    for name in gateways.names:
        gateways.wait_for_peer(name, state="silent")
        assert not gateways.status(name)["whole"]
    assert not gateways.tables_match()
    assert inside(other, "nft", "delete table inet cut").returncode == 0
    gateways.wait_in_sync(other)
    await eventually(gateways.tables_match, "both tables are equal", 30)


async def test_rebooted_gateway_receives_the_whole_conntrack_table(gateways: Gateways) -> None:
    one, other = gateways.names

    def kill() -> None:
        gateways.power_off(other)
        gateways.start(other)
        gateways.wait_in_sync(other)
        gateways.serve(other)

    found = await gateways.run_workload(50, kill)
    assert (found["reset"], found["hung"]) == (0, 0)
    assert gateways.status(one)["refused"] == {}


async def test_stalled_conntrack_sync_process_catches_up(gateways: Gateways) -> None:
    one, _ = gateways.names
    process = gateways.process(one)
    os.kill(process, signal.SIGSTOP)
    try:
        await gateways.run_workload(100, lambda: None, known=False)
    finally:
        os.kill(process, signal.SIGCONT)
    await eventually(gateways.tables_match, "both tables are equal", 30)


@pytest.mark.parametrize("how", ["cut off", "frozen"])
async def test_gateway_returning_with_a_stale_conntrack_table_breaks_no_connection(
    gateways: Gateways, how: str
) -> None:
    """Clients have reused their ports through the other gateway, which alone has the current NAT mappings."""
    one, other = gateways.names
    process = gateways.process(one)
    await gateways.run_workload(20, lambda: None)

    def leave() -> None:
        if how == "frozen":
            os.kill(process, signal.SIGSTOP)
        else:
            assert inside(one, "nft", drop("input", "output")).returncode == 0
        gateways.serve(other)

    def come_back() -> None:
        time.sleep(4)
        gateways.wait_for_peer(other, state="silent")
        if how == "frozen":
            os.kill(process, signal.SIGCONT)
        else:
            assert inside(one, "nft", "delete table inet cut").returncode == 0
        gateways.wait_in_sync(other)

    await gateways.run_workload(20, leave)
    found = await gateways.run_workload(20, come_back, known=False)
    assert (found["reset"], found["hung"]) == (0, 0)
    await eventually(gateways.tables_match, "both tables are equal", 30)


async def test_conntrack_flush_is_repaired_on_the_standby_and_replicated_from_the_owner(gateways: Gateways) -> None:
    one, other = gateways.names
    gateways.configure(one, active=(PUBLIC,))
    with in_namespace(one), closing(Table()) as table:
        table.put([(AGE_LIVE, connection(protocol=wire.TCP, timeout_s=432_000))], bool)
    gateways.wait_in_sync(other)
    await eventually(gateways.tables_match, "the entry is replicated", 30)
    assert inside(other, "conntrack", "-F").returncode == 0
    await eventually(gateways.tables_match, "the replica is restored", 30)
    assert inside(one, "conntrack", "-F").returncode == 0
    await eventually(lambda: not gateways.table(other), "the replica is deleted", 30)
    assert not gateways.table(one)


def test_only_own_writes_and_a_first_fin_raise_no_event(make_namespace):
    with in_namespace(make_namespace()), closing(Table()) as reader, closing(Table()) as writer:
        flows = [connection(protocol=wire.TCP)._replace(state=state) for state in range(1, wire.CLOSED + 1)]
        changed, destroyed = [], 0
        for flow in (connection(protocol=wire.UDP), *flows):
            writer.put([(AGE_LIVE, flow)], bool)
            changed += (each.state for each in reader.events().changed)
            writer.delete([flow])
            destroyed += len(reader.events().destroyed)
        assert (changed, destroyed) == ([0, 1, 2, 3, 5, 6, 7, 8], 9)
        assert not any(writer.events())


RECORD = pack(AGE_LIVE, connection(), 0)
ENTRY = FRAME.pack(Frame.ENTRIES, len(RECORD)) + RECORD


def connect(gateways: Gateways, source: str = "10.10.0.1") -> socket.socket:
    """A TCP connection from the first gateway's namespace to the second one's sync port."""
    with in_namespace(gateways.names[0]):
        return socket.create_connection(("10.10.0.2", SYNC_PORT), 30, (source, 0))


def send_over_tls(link: socket.socket, context: ssl.SSLContext, data: bytes) -> bytes:
    """Returns all bytes that went over the wire."""
    incoming, outgoing, sent = ssl.MemoryBIO(), ssl.MemoryBIO(), b""
    tls = context.wrap_bio(incoming, outgoing)
    while True:
        with suppress(ssl.SSLWantReadError):
            data = data[tls.write(data) :]
        link.sendall(chunk := outgoing.read())
        sent += chunk
        if not data:
            return sent
        if not incoming.write(link.recv(4096)):
            raise ConnectionError


def wait_for_close(link: socket.socket) -> None:
    with suppress(ConnectionError):
        while link.recv(4096):
            pass


async def test_unauthenticated_or_replayed_sync_messages_install_no_conntrack_entry(gateways: Gateways) -> None:
    one, other = gateways.names
    gateways.power_off(one)
    ip("-n", one, "address", "add", "10.10.0.9/24", "dev", "lan0")
    server = gateways.identity(other).certificate
    genuine = gateways.identity(one).context(server, server=False)
    with connect(gateways) as link:
        recorded = send_over_tls(link, genuine, ENTRY)
        await eventually(lambda: gateways.table(other), "with the peer's key, this entry is installed", 30)
    assert socket.inet_aton(PUBLIC) + bytes(12) not in recorded
    assert inside(other, "conntrack", "-F").returncode == 0

    for data in (recorded, ENTRY):
        with connect(gateways) as link:
            link.sendall(data)
            wait_for_close(link)
    anonymous = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    anonymous.check_hostname, anonymous.verify_mode = False, ssl.CERT_NONE
    wrong_key = TlsIdentity(PrivateKey.generate()).context(server, server=False)
    for source, context in (("10.10.0.1", anonymous), ("10.10.0.1", wrong_key), ("10.10.0.9", genuine)):
        with connect(gateways, source) as link, suppress(ConnectionError):
            send_over_tls(link, context, ENTRY)
            wait_for_close(link)
    with connect(gateways) as link:
        send_over_tls(link, genuine, ENTRY[: FRAME.size] + b"\xff" * len(RECORD))
        wait_for_close(link)
    await eventually(lambda: gateways.status(other)["strange"] >= 5, "every attempt is counted", 30)
    assert (gateways.table(other), gateways.status(other)["taken"]) == ({}, 1)
    assert str(SYNC_PORT) not in inside(other, "ss", "-Huln").stdout


async def test_conntrack_peer_with_the_wrong_key_receives_nothing(gateways: Gateways) -> None:
    one, other = gateways.names
    gateways.power_off(other)
    (gateways.folders[other] / "key").unlink()
    gateways.configure(other)
    gateways.start(other)
    await eventually(lambda: "certificate verify failed" in str(gateways.status(one)), "the new key is rejected", 30)
    gateways.configure(one)
    gateways.wait_for_peer(one, state="ok")


async def test_a_peer_without_a_certificate_gets_no_connection_and_opens_no_other_port(gateways: Gateways) -> None:
    _, other = gateways.names
    gateways.configure(other, peers=(SyncPeer("peer", "10.10.0.1", ""),))
    await eventually(lambda: "invalid address or certificate" in str(gateways.status(other)), "the refusal", 30)
    assert gateways.status(other)["others"] == []
    assert not inside(other, "ss", "-Huln").stdout


@pytest.mark.timeout(240)
async def test_connections_survive_a_rolling_upgrade_and_the_rollback(gateways: Gateways, tmp_path: Path) -> None:
    """Each gateway comes back with an empty table, so every step depends on sync between the two versions."""
    released = str(Path(releases.install(releases.PREVIOUS, tmp_path / "released")).with_name("python"))
    one, other = gateways.names

    def reboot_and_take_over(name: str, python: str) -> None:
        gateways.power_off(name)
        gateways.start(name, python)
        until(gateways.tables_match, "the table to arrive", 30.0)
        gateways.serve(name)
        for each in gateways.names:
            gateways.wait_for_peer(each, state="ok")
            assert str(SYNC_PORT) not in inside(each, "ss", "-Huln").stdout

    def there_and_back() -> None:
        for python in (released, sys.executable):
            reboot_and_take_over(other, python)
            reboot_and_take_over(one, python)

    found = await gateways.run_workload(50, there_and_back)
    assert (found["connections"], found["reset"], found["hung"]) == (100, 0, 0), found
