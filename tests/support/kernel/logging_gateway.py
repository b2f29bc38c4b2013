"""A gateway that logs its tenants' translations."""

import random
from dataclasses import replace
from ipaddress import ip_address

from dataplane.sync import log_lookup as search
from dataplane.sync import log_recorder as recording
from dataplane.sync.control import SyncConfig, SyncStatus, TranslationLogConfig
from tests.support.kernel.connections import connection

PUBLIC, INNER, PROBE, PORT = "192.0.2.200", "10.0.0.2", "10.0.0.254", 20_000
A, B = "team-a/internet vpc-1/lan node-1", "team-b/internet vpc-2/lan node-2"
EPOCH_MS = 1_772_373_900_000
"""2026-03-01T14:05:00Z, the gateway's second 0."""


class Gateway:
    """A recorder on virtual time. It serves the public address, and has finished its first scan at second 1."""

    def __init__(self, folder, start_s=0, max_bytes=1 << 20, retention_s=86_400, holder=A):
        self.folder, self.now_s, self.offset_ms, self.status = folder, start_s, EPOCH_MS, SyncStatus()
        self.config = SyncConfig("lan0", "10.10.0.1", ("10.0.0.0/24", "fd00::/64"), active=(f"{PUBLIC}/32",))
        holders = {f"{INNER}/32": holder}
        self.log = TranslationLogConfig(str(folder), max_bytes, retention_s, (PUBLIC,), holders, (f"{PROBE}/32",))
        self.recorder = recording.Recorder(self.config, self.log, self, lambda: self.offset_ms + self.now_s * 1000)
        self.scan()
        self.run(1)

    def now(self):
        return self.now_s

    def scan(self, *flows):
        self.recorder.begin_full_scan()
        self.recorder.seen(flows)
        self.recorder.end_full_scan()

    def run(self, seconds, wait=True):
        for _ in range(seconds):
            self.now_s += 1
            self.recorder.tick(self.status)
            if wait:
                self.recorder._writer._queue.join()

    def configure(self, holder=A, **changes):
        self.config = replace(self.config, **changes)
        self.recorder.configure(self.config, replace(self.log, holders={f"{INNER}/32": holder} if holder else {}))

    def flood(self, seconds):
        chance = random.Random(self.now_s)
        for _ in range(seconds):
            self.recorder.passed(connection("10.0.0.9", chance.randrange(30_000, 60_000)) for _ in range(200))
            self.run(1)

    def ask(self, start_s, end_s=None, port=PORT, address=PUBLIC, **options):
        times = EPOCH_MS + start_s * 1000, EPOCH_MS + (end_s or start_s) * 1000 + 1
        return search.lookup(self.folder, search.Query(ip_address(address), *times, port, **options))

    def holders(self, *times, **options):
        return [match.holders for match in self.ask(*times, **options).matches]

    def gaps(self, *times, **options):
        found = self.ask(*times, **options).gaps
        return [((start - EPOCH_MS) // 1000, (end - EPOCH_MS) // 1000, reason) for start, end, reason in found]
