"""Watches whether etcd enforces the roles, and whether its history is going to fill it, wherever it runs."""

import asyncio
from collections.abc import Collection, Mapping
from contextlib import suppress
from math import inf
from typing import NamedTuple, Protocol

from fsm.ports import Clock
from fsm.problems import WarningKind
from fsm.records.host import HostWarning
from orchestrator.config.sections import Etcd
from orchestrator.store.etcd.advisories import open_advisories
from orchestrator.store.etcd.ports import gauges, tls_context
from orchestrator.store.port import Refused, Store, StoreError, Unavailable

INTERVAL_S = 600.0
"""While all members are fixed. A version changes only when an operator replaces the program."""


class Members(Protocol):
    async def versions(self) -> Collection[str]:
        """Return the versions of the members that answer."""

    async def has_access_control(self) -> bool:
        """Raises StoreError."""


class RoleEnforcement:
    """Watches whether etcd enforces the roles: its access control is on, and its members have the security fixes.

    While etcd does not answer, the last results stay.
    """

    def __init__(self, members: Members, clock: Clock) -> None:
        self._members, self._clock = members, clock
        self._due_s = -inf
        self._unfixed: list[HostWarning] = []
        self._is_guarded: bool | None = None

    async def check(self) -> list[HostWarning]:
        """Return the warnings about access control, and about the member that lacks the most fixes."""
        if self._clock.now() >= self._due_s and (versions := await self._members.versions()):
            self._unfixed = _judge(versions)
            if not self._unfixed:
                self._due_s = self._clock.now() + INTERVAL_S
        if not self._is_guarded:  # once it is on, etcd would log each further question as a failed login
            with suppress(StoreError):
                self._is_guarded = await self._members.has_access_control()
        return [*self._unfixed, *([WarningKind.ETCD_ACCESS.report()] if self._is_guarded is False else [])]


def _judge(versions: Collection[str]) -> list[HostWarning]:
    lacking = {}
    for version in sorted(versions):
        with suppress(ValueError):  # a build that does not number itself as etcd's releases do
            lacking[version] = open_advisories(version)
    worst = max(lacking, key=lambda version: len(lacking[version]), default="")
    if not (advisories := lacking.get(worst)):
        return []
    urgent = any(each.allows_writes for each in advisories)
    return [WarningKind.ETCD_VERSION.report(urgent=urgent, version=worst, effect=advisories[0].effect)]


DEFAULT_QUOTA_BYTES = 2 * 2**30
REVISION_BYTES = 100
"""A heartbeat, the smallest write, takes a little more in etcd's database."""
MIN_SIZE_BYTES, GROWTH = 2**18, 1.25
"""The metrics are long. They are read once the database has this size, and again whenever it has grown so much."""
REREAD_S = 60.0
"""They are read this often while a warning stands or may be near, because the operator may have raised the quota."""
WITHOUT_STATUS_S = 600.0
"""How often they are read in place of a status that etcd refuses."""
_QUOTA = "etcd_server_quota_backend_bytes"
_SIZE, _USED = "etcd_mvcc_db_total_size_in_bytes", "etcd_mvcc_db_total_size_in_use_in_bytes"
_REVISION = "etcd_debugging_mvcc_current_revision"


class Space(NamedTuple):
    """A member's database. Its file has `size_bytes`, which is what the quota limits."""

    size_bytes: int
    used_bytes: int
    revision: int
    quota_bytes: int
    """0 if unknown, and negative if there is no quota."""


class EtcdSpace:
    """Measures how full etcd is, wherever it runs, and tells whether its history is going to fill it.

    Asks the member in use. Before 3.6, only its metrics tell the quota.
    """

    def __init__(self, store: Store, etcd: Etcd, clock: Clock) -> None:
        self._store, self._etcd, self._clock = store, etcd, clock
        self._gauges: Mapping[str, float] = {}
        self._read_s, self._read_at_bytes = -inf, 0
        self._status_due_s = -inf
        self.keeps_history = False
        """The result of `check_history`."""

    async def measure(self, quota_bytes: int = 0, *, is_warning: bool = False) -> Space:
        """Give `quota_bytes` if it is known, and `is_warning` while a warning stands. Raises StoreError."""
        now = self._clock.now()
        if now >= self._status_due_s:
            with suppress(Refused):  # some releases of 3.5 and 3.6 reserve the status for root
                return await self._from_status(quota_bytes, is_warning=is_warning)
            self._status_due_s = now + (REREAD_S if is_warning else WITHOUT_STATUS_S)
            await self._read_gauges(*self._etcd.endpoints)
        if not {_SIZE, _USED, _REVISION, _QUOTA} <= self._gauges.keys():
            raise Unavailable("etcd gives neither its status nor its metrics")
        return Space(*(int(self._gauges[name]) for name in (_SIZE, _USED, _REVISION, _QUOTA)))

    async def _from_status(self, quota_bytes: int, *, is_warning: bool) -> Space:
        status = await self._store.status()
        size, quota = status.db_size_bytes, quota_bytes or status.quota_bytes
        if not quota and self._are_gauges_due(size, is_warning=is_warning):
            scheme = self._etcd.endpoints[0].partition("://")[0]
            await self._read_gauges(f"{scheme}://{status.endpoint}")
            self._read_at_bytes = size
        self._read_at_bytes = min(self._read_at_bytes, size)  # a defragmentation shrinks it
        return Space(size, status.db_used_bytes, status.revision, quota or int(self._gauges.get(_QUOTA, 0)))

    def _are_gauges_due(self, size: int, *, is_warning: bool) -> bool:
        quota = self._gauges.get(_QUOTA, DEFAULT_QUOTA_BYTES)
        is_near = quota > 0 and size > max(self._read_at_bytes, quota / 2)
        is_old = self._clock.now() - self._read_s >= REREAD_S
        return size >= max(self._read_at_bytes * GROWTH, MIN_SIZE_BYTES) or (is_old and (is_warning or is_near))

    async def _read_gauges(self, *urls: str) -> None:
        """Read them at the first member that answers. If none does, the last reading stays."""

        def read() -> Mapping[str, float]:
            context = tls_context(self._etcd.ca, self._etcd.cert, self._etcd.key)
            return next(filter(None, (gauges(url, context, (_QUOTA, _SIZE, _USED, _REVISION)) for url in urls)), {})

        self._read_s = self._clock.now()
        with suppress(OSError):  # connecting reports an unusable file
            self._gauges = await asyncio.to_thread(read) or self._gauges

    async def check_history(self, space: Space, hysteresis: float) -> bool:
        """Return whether etcd keeps more history than it has room left. Raises StoreError.

        It is then full before that history has doubled. No etcd that is less than half full is even asked.
        """
        quota = space.quota_bytes or DEFAULT_QUOTA_BYTES
        room = max(quota - space.used_bytes, quota / 10) * (hysteresis if self.keeps_history else 1)
        revision = space.revision - int(room / REVISION_BYTES)
        is_possible = quota > 0 and space.used_bytes >= room and revision > 0
        self.keeps_history = is_possible and await self._store.has_revision(self._etcd.prefix, revision)
        return self.keeps_history
