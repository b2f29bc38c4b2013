"""The replication rules on two real conntrack tables, with the test as the transport."""

import socket
from collections.abc import Callable, Iterator
from dataclasses import replace

import pytest

from dataplane.conntrack import wire
from dataplane.conntrack.table import Table
from dataplane.conntrack.wire import AGE_LIVE, AGE_REPLICA, TCP, Connection
from dataplane.host.namespace import in_namespace
from dataplane.sync.control import SyncConfig, SyncStatus
from dataplane.sync.replication import Replicator
from orchestrator.process.clock import BootClock
from tests.support.kernel.connections import connection
from tests.support.kernel.namespaces import inside
from tests.support.waiting import eventually

pytestmark = pytest.mark.root

STANDBY = SyncConfig("lan0", "10.10.0.1", ("10.0.0.0/24",))
OWNER = replace(STANDBY, active=("192.0.2.200",))
DAY_S = 86_400
FLOW = connection(protocol=TCP, timeout_s=DAY_S)


class Gateway:
    def __init__(self, namespace: str, wanted: SyncConfig) -> None:
        self.namespace, self.status = namespace, SyncStatus()
        with in_namespace(namespace):
            self.table, self.outside = Table(), Table()
        self.set_established_timeout(DAY_S)
        self.replicator = Replicator(self.table, wanted, self.status, BootClock())

    def set_established_timeout(self, seconds: int) -> None:
        setting = f"net.netfilter.nf_conntrack_tcp_timeout_established={seconds}"
        assert inside(self.namespace, "sysctl", "-qw", setting).returncode == 0
        with in_namespace(self.namespace):
            self.table.read_timeouts()

    def packet(self, one: Connection, event: bool = True) -> None:
        """Change the table as a packet would. One that only extends the timeout raises no event."""
        (self.outside if event else self.table).put([(AGE_LIVE, one)], bool)

    def timeout_s(self, one: Connection = FLOW) -> int | None:
        (found,) = self.table.get([one])
        return found.timeout_s if found else None

    def send_events(self, peer: Gateway) -> None:
        entries, deletions = self.replicator.on_events(self.table.events())
        peer.replicator.delete(one for _, one in decoded(deletions))
        peer.replicator.install(decoded(entries))

    def scan(self, peer: Gateway, full: bool = False) -> list[tuple[int, Connection]]:
        self.replicator.begin_scan(full=full)
        return self.finish_scan(peer)

    def finish_scan(self, peer: Gateway) -> list[tuple[int, Connection]]:
        sent = []
        while self.replicator.scanning:
            sent += decoded(self.replicator.continue_scan())
        self.replicator.delete(one for _, one in decoded(peer.replicator.install(sent)))
        return sent


def decoded(records: list[bytes]) -> list[tuple[int, Connection]]:
    return list(wire.unpack(b"".join(records), 0))


def approx_timeout(seconds: int) -> object:
    return pytest.approx(seconds - 10, abs=10)


Pair = tuple[Gateway, Gateway]


@pytest.fixture
def pair(make_namespace: Callable[[], str]) -> Iterator[Pair]:
    """An owner with one established connection, and a standby with its replica."""
    owner, standby = made = Gateway(make_namespace(), OWNER), Gateway(make_namespace(), STANDBY)
    owner.packet(FLOW)
    owner.send_events(standby)
    assert standby.timeout_s() == approx_timeout(DAY_S)
    yield made
    for each in made:
        each.table.close()
        each.outside.close()


async def test_conntrack_replicas_expire_with_their_originals(pair: Pair) -> None:
    owner, standby = pair
    flows = [connection(port=1, protocol=TCP, timeout_s=3), connection(port=2, timeout_s=3)]
    for gateway in pair:
        gateway.set_established_timeout(3)
    for one in flows:
        owner.packet(one)
    owner.send_events(standby)
    assert all(standby.table.get(flows))
    await eventually(lambda: not any(standby.table.get(flows) + owner.table.get(flows)), "all have expired", 15)
    standby.scan(owner, full=True)
    assert not any(owner.table.get(flows))


def test_conntrack_replica_timeout_follows_an_original_with_unacknowledged_data(pair: Pair) -> None:
    owner, standby = pair
    for original_s, replica_s in ((300, DAY_S), (280, 280), (DAY_S, DAY_S)):
        owner.packet(FLOW._replace(timeout_s=original_s), event=False)
        owner.scan(standby)
        assert standby.timeout_s() == approx_timeout(replica_s)


def test_conntrack_scan_sends_only_changed_entries(pair: Pair) -> None:
    owner, standby = pair
    stream = connection(timeout_s=50)
    owner.packet(stream)
    owner.send_events(standby)
    assert owner.scan(standby) == standby.scan(owner) == []
    owner.packet(stream._replace(timeout_s=120), event=False)
    assert len(owner.scan(standby)) == 1
    assert standby.timeout_s(stream) == approx_timeout(120)
    assert [age_s for age_s, _ in standby.scan(owner, full=True)] == [AGE_REPLICA, AGE_REPLICA]


@pytest.mark.parametrize("age_s", [AGE_REPLICA, 0, 500])
def test_conntrack_sync_does_not_recreate_an_entry_that_the_owner_deleted(pair: Pair, age_s: int) -> None:
    owner, standby = pair
    owner.outside.delete([FLOW])
    owner.replicator.on_events(owner.table.events())  # the deletion does not reach the standby
    owner.replicator.install([(age_s, FLOW)])
    standby.scan(owner, full=True)
    assert (owner.timeout_s(), standby.timeout_s()) == (None, None)


@pytest.mark.parametrize("move_known_to", ["former owner", "new owner", "nobody"])
def test_conntrack_flush_on_the_former_owner_keeps_the_entries_on_the_new_owner(pair: Pair, move_known_to: str) -> None:
    former, new = pair
    if move_known_to == "former owner":
        former.replicator.configure(STANDBY)
    elif move_known_to == "new owner":
        new.replicator.configure(OWNER)
    else:
        new.packet(FLOW._replace(timeout_s=300), event=False)
    former.outside.delete([FLOW])
    former.send_events(new)
    assert new.timeout_s()


def test_new_owner_replicates_an_idle_conntrack_entry_to_the_rebooted_former_owner(pair: Pair) -> None:
    former, new = pair
    former.replicator.configure(STANDBY)
    new.replicator.configure(OWNER)
    former.table.delete([FLOW])
    new.scan(former, full=True)
    assert former.timeout_s() == approx_timeout(DAY_S)


def test_conntrack_dump_does_not_undo_a_later_event(pair: Pair) -> None:
    owner, standby = pair
    owner.replicator.begin_scan(full=True)
    owner.outside.delete([FLOW])
    owner.send_events(standby)
    assert (owner.finish_scan(standby), standby.timeout_s()) == ([], None)


def test_received_conntrack_entries_are_filtered_and_their_timeouts_capped(pair: Pair) -> None:
    _, standby = pair
    foreign, untranslated = connection("10.1.0.3"), connection()._replace(answered=socket.inet_aton("10.0.0.2"))
    standby.replicator.install(
        [(AGE_LIVE, foreign), (AGE_LIVE, untranslated), (50, FLOW._replace(timeout_s=5 * DAY_S))]
    )
    assert not any(standby.table.get([foreign, untranslated]))
    assert standby.timeout_s() == approx_timeout(DAY_S)


def test_conntrack_scan_counts_flows_per_tenant_and_snat_ports_per_destination(pair: Pair) -> None:
    owner, standby = pair
    for one in (*(connection("10.0.0.3", port) for port in (1, 2, 3)), connection("10.1.0.3")):
        owner.packet(one)
    owner.scan(standby)
    assert owner.status.tenants == {"10.0.0.2": 1, "10.0.0.3": 3}
    assert (owner.status.ports, owner.status.busiest) == (3, "192.0.2.200 towards 198.51.100.10 port 9000 (UDP)")


@pytest.mark.parametrize("change", ["state", "translation", "status", "replica gone"])
def test_changed_conntrack_replica_is_updated_completely(pair: Pair, change: str) -> None:
    _, standby = pair
    flow = FLOW._replace(state=wire.ESTABLISHED + 1, timeout_s=120)
    if change == "translation":
        flow = flow._replace(answered_port=b"\x12\x34")
    elif change == "status":  # a new flow with the same tuple
        flow = flow._replace(state=1, status=0)
    elif change == "replica gone":
        standby.outside.delete([FLOW])
    standby.replicator.install([(AGE_LIVE, flow)])
    (found,) = standby.table.get([flow])
    assert found is not None
    assert (found.translated, found.state) == (flow.translated, flow.state)
    assert (found.status & wire.ASSURED, standby.table.refused) == (flow.status & wire.ASSURED, {})


def test_rewritten_conntrack_replica_is_not_counted_as_lost(pair: Pair) -> None:
    """The event of the old entry's end arrives after the new one was written, and that write raises none."""
    _, standby = pair
    standby.outside.delete([FLOW])
    standby.replicator.install([(AGE_LIVE, FLOW)])
    assert standby.replicator.on_events(standby.table.events()) == ([], [])
    assert not standby.replicator.lost_replicas
    standby.outside.delete([FLOW])
    standby.replicator.on_events(standby.table.events())
    assert standby.replicator.lost_replicas


def test_restarted_conntrack_standby_gets_the_new_nat_mapping_of_a_reused_client_port(pair: Pair) -> None:
    """Both entries have had a packet within a second, and the new process does not know its own for a replica."""
    owner, standby = pair
    reused = FLOW._replace(answered_port=b"\x12\x34")
    owner.packet(reused)
    owner.replicator.on_events(owner.table.events())  # they do not reach the standby
    standby.replicator = Replicator(standby.table, STANDBY, standby.status, BootClock())
    owner.scan(standby, full=True)
    standby.scan(owner, full=True)
    assert [each.table.get([FLOW])[0].translated for each in pair] == [reused.translated] * 2
