"""The main loop of conntrack sync: connects the kernel's table to the peers, schedules scans and writes the status."""

import math
import select
import socket
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

import msgspec

from dataplane.conntrack.table import Table
from dataplane.host import atomic_file
from dataplane.sync.control import STATUS_FILE, SyncConfig, SyncStatus, read
from dataplane.sync.fence import AddressFence
from dataplane.sync.log_recorder import OVERRUN, STALLED, Recorder
from dataplane.sync.mesh import Mesh
from dataplane.sync.replication import FULL_RESYNC_INTERVAL_S, SCAN_INTERVAL_S, Replicator
from dataplane.sync.session import LAGGING_S, Frame, PollEntry
from fsm.ports import Clock
from fsm.types import SyncState

STALL_S = 2.0
"""After a stall of this length, queued updates are discarded: the pool may have moved meanwhile."""
_TICK_S, _TIMEOUTS_INTERVAL_S = 1.0, 5.0
_BATCH_S = 0.005
"""The shortest time between two reads of events. Under load, this merges the events of a handshake into one entry."""
_SCAN_BACKLOG_BYTES = 64 << 10
"""A scan pauses while more than this is queued for a peer."""
_REFETCH_AFTER_S = 5.0
"""The delay before deleted replicas are requested again. If we have just taken their pool, we know it by then."""
_RACES = frozenset({"EEXIST", "EBUSY", "ETIME"})
"""Errors of a write that met a packet or an expiry. They do not mean that the kernel rejects replicas."""


class Sync:
    """Replicates the conntrack table of this network namespace. `folder` holds the configuration and the status.

    `wall_ms` returns the Unix time for the translation log.
    """

    def __init__(self, folder: Path, config: SyncConfig, clock: Clock, wall_ms: Callable[[], int]) -> None:
        self._folder, self._config, self._clock = folder, config, clock
        self.status = SyncStatus()
        self.on_tick: Callable[[], None] = lambda: None
        self._interface = socket.if_nametoindex(config.interface)
        self._table = Table(config.mask)
        self._event_watch: PollEntry = self._table.event_socket, select.POLLIN, self._send_events
        self._replicator = Replicator(self._table, config, self.status, clock)
        self._recorder: Recorder | None = None
        if config.log is not None:
            self._recorder = self._replicator.recorder = Recorder(config, config.log, clock, wall_ms)
            self._table.on_unsupported = self._recorder.other_protocols
        self._mesh = Mesh(config, self._replicator, self.status, clock)
        self._mesh.configure(config.peers)
        self._fence = AddressFence(folder, clock)
        self._next_tick_s = self._next_events_s = self._next_full_s = self._scanned_s = self._failing_until_s = 0.0
        self._refetch_s, self._next_timeouts_s = math.inf, 0.0
        self._full_scan = False
        self._scans_behind = 0
        """Full scans that must end before the peers have what an event overrun has lost."""
        self._in_sync = 0
        """The sessions that were up to date when the status was last written."""

    def run(self) -> None:
        """Replicate conntrack entries until the configuration is removed or a change requires a process restart.

        Raises OSError if the LAN interface no longer exists.
        """
        try:
            self._loop()
        finally:
            if self._recorder is not None:
                self._recorder.close()

    def _loop(self) -> None:
        now = self._clock.now()
        while True:
            ready = self._poll()
            before, now = now, self._clock.now()
            if now - before > _TICK_S + STALL_S:
                self._recover_from_stall()
                self.on_tick()
                continue
            for source, _, handle in ready:
                if source.fileno() >= 0:  # an earlier handler may have closed it
                    handle()
            if now >= self._next_tick_s:
                self._next_tick_s = now + _TICK_S
                if not self._reload(now):
                    return
                self._tick(now)
                self.on_tick()
            else:
                self._between_ticks(now)

    def _between_ticks(self, now: float) -> None:
        """Start a requested resync and report a finished one at once: a starting gateway is not ready until then."""
        sessions = self._mesh.sessions
        may_scan = not self._replicator.scanning and now >= self._scanned_s + _TICK_S
        if may_scan and any(session.resync_request is not None for session in sessions):
            self._scan_if_due(now)
        if not self.status.whole and sum(session.state(now) is SyncState.OK for session in sessions) != self._in_sync:
            self._write_status(now)

    def _poll(self) -> list[PollEntry]:
        now, poll = self._clock.now(), select.poll()
        watches = {watch[0].fileno(): watch for watch in self._watches(now)}
        for descriptor, (_, events, _) in watches.items():
            poll.register(descriptor, events)
        batching = now < self._next_events_s
        deadline_s = self._next_events_s if batching else self._next_tick_s
        ready = [watches[descriptor] for descriptor, _ in poll.poll(max(0, math.ceil((deadline_s - now) * 1000)))]
        # Under load the next batch is always waiting, so another turn of the loop to find that out is wasted.
        return [self._event_watch] if batching and not ready else ready

    def _watches(self, now: float) -> Iterator[PollEntry]:
        if now >= self._next_events_s:
            yield self._event_watch
        if self._replicator.scanning:
            healthy = (session for session in self._mesh.sessions if session.lag_s(now) <= LAGGING_S)
            if all(session.channel.backlog < _SCAN_BACKLOG_BYTES for session in healthy):
                yield self._table.dump_socket, select.POLLIN, self._send_scanned
        yield from self._mesh.watches()

    def _recover_from_stall(self) -> None:
        """Discard the conntrack updates queued while this process was stalled, and disconnect all peers.

        Reconnecting resyncs both directions.
        """
        self._table.discard_events()
        self._mesh.reset("this process was stalled")
        if self._replicator.scanning:
            self._replicator.continue_scan()  # the part that the kernel prepared before the stall
        self._full_scan, self._next_full_s = False, 0.0
        if self._recorder is not None:
            self._recorder.missed(STALLED)

    def _reload(self, now: float) -> bool:
        """Reread and apply the conntrack sync configuration. Returns False if it is gone or needs a process restart."""
        config, before = read(self._folder), self._config
        if config is None or config.needs_restart(before) or socket.if_nametoindex(config.interface) != self._interface:
            return False
        if config != before:
            self._config = config
            self._replicator.configure(config)
            self._mesh.configure(config.peers)
            if self._recorder is not None and config.log is not None:
                self._recorder.configure(config, config.log)
            if replace(config, peers=before.peers, active=before.active, log=before.log) != before:
                self._next_full_s = self._refetch_s = now
            elif set(before.active) - set(config.active):  # until now we ignored the new owner's scans
                self._refetch_s = now
        return True

    def _tick(self, now: float) -> None:
        if self._replicator.lost_replicas:
            self._replicator.lost_replicas, self._refetch_s = False, min(self._refetch_s, now + _REFETCH_AFTER_S)
        if now >= self._refetch_s:
            self._refetch_s = math.inf
            for session in self._mesh.sessions:
                session.request_resync(now)
        self._fence.ensure(self._config)
        self._mesh.tick(now)
        if not self._replicator.scanning:
            self._scan_if_due(now)
        self._write_status(now)
        if self._recorder is not None:
            self._recorder.tick(self.status)

    def _scan_if_due(self, now: float) -> None:
        if now >= self._next_timeouts_s:
            self._next_timeouts_s = now + _TIMEOUTS_INTERVAL_S
            self._table.read_timeouts()
        sessions = self._mesh.sessions
        requested = any(session.resync_request is not None for session in sessions)
        self._full_scan = requested or self._scans_behind > 0 or now >= self._next_full_s
        if self._full_scan:
            self._next_full_s = now + FULL_RESYNC_INTERVAL_S
            for session in sessions:
                session.begin_resync()
        elif now < self._scanned_s + min(SCAN_INTERVAL_S, self._table.shortest_timeout_s * 2 / 3) - _TICK_S:
            return
        self._scanned_s = now
        self._replicator.begin_scan(full=self._full_scan)

    def _send_events(self) -> None:
        now, events = self._clock.now(), self._table.events()
        if not any(events):
            return
        self._next_events_s = now + _BATCH_S
        entries, deletions = self._replicator.on_events(events)
        if brief := self._replicator.take_brief_flows():
            for session in self._mesh.sessions:
                session.send(Frame.BRIEF_FLOWS, brief)
        self._send(entries, deletions)
        if events.overrun:
            if self._recorder is not None:
                self._recorder.missed(OVERRUN)
            # The kernel drops events without further notice until the queue is empty, and the resync replaces them all.
            self._table.discard_events()
            self.status.overruns += 1
            self._scans_behind = 1 + (self._replicator.scanning and self._full_scan)
            self._replicator.lost_replicas = True  # deletions may be among the lost events

    def _send_scanned(self) -> None:
        self._send(self._replicator.continue_scan())
        if self._full_scan and not self._replicator.scanning:
            self._scans_behind = max(0, self._scans_behind - 1)
            for session in self._mesh.sessions:
                session.end_resync()

    def _send(self, entries: Sequence[bytes], deletions: Sequence[bytes] = ()) -> None:
        self.status.told += len(entries)
        for session in self._mesh.sessions:
            session.send(Frame.DELETIONS, deletions)
            session.send(Frame.ENTRIES, entries)
        self._mesh.flush()

    def _write_status(self, now: float) -> None:
        status, refused = self.status, dict(self._table.refused)
        if any(count != status.refused.get(code) for code, count in refused.items() if code not in _RACES):
            # The state lasts until a full resync has passed without a rejected write.
            self._failing_until_s = now + FULL_RESYNC_INTERVAL_S + SCAN_INTERVAL_S
        best = SyncState.LAGGING if self._scans_behind else SyncState.OK
        if now < self._failing_until_s:
            best = SyncState.FAILING
        peers = self._mesh.peers(now)
        self._in_sync = sum(session.state(now) is SyncState.OK for session in self._mesh.sessions)
        status.peers = {
            name: replace(peer, state=best) if peer.state == SyncState.OK else peer for name, peer in peers.items()
        }
        status.others = tuple(sorted(peer.address for peer in peers.values() if peer.state != SyncState.SILENT))
        status.whole = all(peer.state == SyncState.OK for peer in status.peers.values())
        status.refused, status.updated_s, status.fenced = refused, now, self._fence.removed
        atomic_file.write(self._folder / STATUS_FILE, msgspec.json.encode(status), mode=0o644, durable=False)
