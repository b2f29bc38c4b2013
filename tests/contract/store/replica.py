"""The parts of an orchestrator that take part in an election: session, heartbeat and campaign."""

import asyncio

from fsm.ports import Clock
from orchestrator.store.mirror import Mirror
from orchestrator.store.port import Store
from orchestrator.store.schema.keys import Keys
from orchestrator.store.session.election import ROLE, Election
from orchestrator.store.session.heartbeat import HeartbeatWriter
from orchestrator.store.session.lease import LeaseSession

KEYS = Keys()


class Replica:
    """One candidate in the election."""

    def __init__(
        self, store: Store, clock: Clock, name: str, keys: Keys = KEYS, ttl_ms: int = 3000, instance: str | None = None
    ) -> None:
        self.store = store
        self.clock = clock
        self.name = name
        self.seen: list[int] = []
        self._progress = 0
        self.session = LeaseSession(store, clock, ttl_ms, ttl_ms // 3, self.progress)
        beat_key = keys.heartbeat("orchestrator", name)
        self.heartbeat = HeartbeatWriter(store, beat_key, clock, 250, self.session, self.progress)
        self.beats = Mirror(store, keys.heartbeats(ROLE), clock, 10.0)
        self.election = Election(
            store,
            keys,
            clock,
            name,
            instance or f"instance-{name}",
            self.session,
            self.heartbeat,
            self.beats,
            timestamp=lambda: "2030-01-01T00:00:00Z",
            on_change=self.seen.append,
        )
        self._tasks: list[asyncio.Task[None]] = []

    def progress(self) -> int:
        """A progress counter that always advances."""
        self._progress += 1
        return self._progress

    async def start(self) -> None:
        """Open the session and run everything."""
        await self.session.open()
        self._tasks = [
            asyncio.create_task(part.run(), name=f"{self.name}")
            for part in (self.session, self.heartbeat, self.beats, self.election)
        ]

    async def campaign(self) -> None:
        """Run only the election and its watch of heartbeats, until cancelled."""
        beats = asyncio.create_task(self.beats.run())
        try:
            await self.election.run()
        finally:
            beats.cancel()

    async def kill(self) -> None:
        """Cancel all tasks without a graceful shutdown."""
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def check(self) -> None:
        """Re-raise the exception of any task that has ended."""
        for task in self._tasks:
            if task.done():
                task.result()

    @property
    def running(self) -> bool:
        """Whether all tasks still run."""
        return bool(self._tasks) and not any(task.done() for task in self._tasks)

    @property
    def leads(self) -> bool:
        """Whether it believes that it leads."""
        return self.election.leads(self.clock.now())
