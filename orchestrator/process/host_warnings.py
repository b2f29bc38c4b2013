"""Watches what runs out on a host over the months: certificates, their renewal, conntrack entries, disk and quota.

A change of a warning rewrites the daemon's registration and may notify the operator. So texts contain limits and dates
but no current reading, and a warning ends only well below the level at which it began.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from dataplane.errors import DataplaneError
from dataplane.host import usage
from dataplane.host.programs import run
from dataplane.watchdog import restarts
from fsm.ports import Clock
from fsm.problems import WarningKind
from fsm.records.host import MAX_WARNINGS, HostWarning
from orchestrator.build import read_build
from orchestrator.config.etcd_service import BUNDLED, etcd_service
from orchestrator.config.sections import DaemonConfig
from orchestrator.process.certificates import (
    OutageFilter,
    expiry_warning,
    renewal_units,
    renewal_warnings,
    renews_itself,
    server_time,
)
from orchestrator.process.clock import BootClock
from orchestrator.process.etcd_warnings import DEFAULT_QUOTA_BYTES, EtcdSpace, RoleEnforcement
from orchestrator.store.certificate_dates import RENEWS
from orchestrator.store.port import Status, StoreError
from orchestrator.tasks.periodic import Periodic

CHECK_INTERVAL_S, RENEWAL_INTERVAL_S = 10.0, 60.0
CONNTRACK_THRESHOLDS, QUOTA_THRESHOLDS = (0.75, 0.9), (0.7, 0.9)
"""The used shares at which a warning begins, and at which it becomes urgent."""
HYSTERESIS = 0.8
"""A level ends when the reading is back at this share of its threshold."""
LOW_BYTES, CRITICAL_BYTES, LOW_INODES = 2**30, 256 * 2**20, 1000
"""On small file systems these shrink to 10 % and 5 % of the size. etcd allocates its log in files of 64 MB."""
ETCD_DEFAULTS = Path("/etc/default/etcd")
_FULLNESS = {1: "filling up", 2: "nearly full"}


def _defaults() -> Path:
    return BUNDLED.defaults if etcd_service() == BUNDLED else ETCD_DEFAULTS


async def _is_off(unit: str) -> bool:
    states = await run("systemctl", "show", "--value", "--property=ActiveState,UnitFileState", unit)
    return not {"active", "enabled"} <= set(states.split())


class HostMonitor:
    """Checks the host of one daemon. `etcd_status` asks the etcd member in use for its database size.

    The folder of the daemon's certificate shows whether bgplb has set the host up, and runs its etcd and renewal.
    With `etcd_space`, which is for orchestrators, etcd is also checked if somebody else runs it.
    """

    def __init__(
        self,
        config: DaemonConfig,
        wall_ms: Callable[[], int],
        etcd_status: Callable[[], Awaitable[Status]] | None = None,
        *,
        forwards: bool = True,
        ignored: Collection[Path | None] = (),
        more: Callable[[], Collection[HostWarning]] = tuple,
        uptime_s: Callable[[], float] | None = None,
        etcd_roles: RoleEnforcement | None = None,
        etcd_space: EtcdSpace | None = None,
    ) -> None:
        self.capabilities: tuple[str, ...] = ()
        """For the daemon's registration."""
        self._uptime_s = uptime_s or BootClock().now
        self._outages = OutageFilter(etcd_status, self._uptime_s) if etcd_status else None
        self._more = more
        """Returns the warnings of the daemon's other checks."""
        self._ignored = ignored
        """Certificates that are not checked."""
        self._config, self._wall_ms, self._etcd_status, self._forwards = config, wall_ms, etcd_status, forwards
        self._etc = config.etcd.cert.parent if config.etcd.cert is not None else None
        self._build = read_build()
        self._levels: dict[str, int] = {}
        self._renewal: list[HostWarning] = []
        self._quota: list[HostWarning] = []
        self._etcd_roles, self._etcd_space = etcd_roles, etcd_space
        self._unenforced: list[HostWarning] = []
        self.warnings: tuple[HostWarning, ...] = ()
        """The result of the last check, urgent warnings first."""
        self._publish(self._read())  # before the daemon registers, so that a restart does not clear a warning

    async def run(self, clock: Clock, is_idle: Callable[[], bool] = lambda: False) -> None:
        """Keep `warnings` current until cancelled. An idle site skips every other check unless clients are affected."""
        may_skip = False
        renewal_due_s = clock.now() + RENEWAL_INTERVAL_S  # `bgplb init` starts the agent before the timer
        async for _ in Periodic(clock, CHECK_INTERVAL_S):
            if may_skip and is_idle() and all(each in self.warnings for each in (*self._conntrack(), *self._more())):
                may_skip = False
                continue
            may_skip = True
            if due := clock.now() >= renewal_due_s:
                renewal_due_s = clock.now() + RENEWAL_INTERVAL_S
            await self.check(renewal=due or bool(self._renewal))

    async def check(self, *, renewal: bool = True) -> tuple[HostWarning, ...]:
        """Check the host once. A reading that is unavailable gives no new warning."""
        if renewal and self._forwards:  # an orchestrator's user may not query systemd
            with suppress(DataplaneError):
                self._renewal = await self._check_renewal()
        with suppress(StoreError):
            self._quota = await self._check_quota()
        if self._etcd_roles is not None:
            self._unenforced = await self._etcd_roles.check()
        warnings = await asyncio.to_thread(self._read)
        self._publish(await self._outages.apply(warnings) if self._outages else warnings)
        return self.warnings

    def _read(self) -> list[HostWarning]:
        self.capabilities = (RENEWS,) if renews_itself(self._config.etcd) else ()
        warnings = [*self._certificates(), *self._conntrack(), *self._disks(), *self._renewal, *self._quota]
        warnings += (*self._unenforced, *self._more())
        if self._config.etcd.unprotected_endpoint:
            warnings.append(WarningKind.ETCD_PLAINTEXT.report())
        warnings += map(WarningKind.HUNG.report, restarts.recent())
        if self._build and self._build.is_outdated(self._wall_ms()):
            warnings.append(WarningKind.OUTDATED_PARTS.report(date=self._build.parts_date))
        return warnings

    def _publish(self, warnings: list[HostWarning]) -> None:
        self.warnings = tuple(sorted(warnings, key=lambda warning: not warning.urgent)[:MAX_WARNINGS])

    def _has_file(self, name: str) -> bool:
        with suppress(OSError):
            return self._etc is not None and (self._etc / name).exists()
        return False

    def _level(self, key: str, reading: float, thresholds: tuple[float, float]) -> int:
        """Return how many of the rising `thresholds` the reading has passed, with hysteresis."""
        before = self._levels.get(key, 0)
        effective = (limit * (HYSTERESIS if level < before else 1) for level, limit in enumerate(thresholds))
        self._levels[key] = sum(reading >= limit for limit in effective)
        return self._levels[key]

    def _certificates(self) -> Iterator[HostWarning]:
        etcd = self._config.etcd
        now = server_time(etcd, datetime.fromtimestamp(self._wall_ms() / 1000, UTC))
        yield from renewal_warnings(etcd, now, self._uptime_s())
        paths = {path for path in (etcd.ca, etcd.cert) if path is not None}
        if self._etc is not None and self._has_file("joined.json"):
            paths.update(self._etc.glob("*.pem"))
        for path in sorted(paths.difference(self._ignored)):
            with suppress(OSError, ValueError):  # connecting reports an unusable file
                if warning := expiry_warning(path, etcd, now):
                    yield warning

    async def _check_renewal(self) -> list[HostWarning]:
        warnings = []
        for unit in renewal_units(self._config.etcd):
            if await _is_off(unit):
                whose = "this host's" if unit.endswith(".timer") else "the gateways'"
                warnings.append(WarningKind.RENEWAL_OFF.report(unit, whose=whose))
        if self._has_file("sync.enabled") and await _is_off("bgplb-sync"):
            warnings.append(WarningKind.SYNC_OFF.report())
        return warnings

    def _conntrack(self) -> Iterator[HostWarning]:
        table = usage.conntrack() if self._forwards else None
        if table is None or not table.limit:
            return
        if level := self._level("conntrack", table.entries / table.limit, CONNTRACK_THRESHOLDS):
            yield WarningKind.CONNTRACK.report(
                urgent=level > 1, state=_FULLNESS[level], limit=table.limit, size=table.limit * 4
            )

    def _etcd_setting(self, name: str) -> str:
        """Return a setting of the etcd member that bgplb runs on this host, or "" if there is none."""
        value = ""
        for path in (_defaults(), self._etc / "etcd.env") if self._etc and self._has_file("etcd.env") else ():
            with suppress(OSError, ValueError):
                value = [value, *re.findall(rf"(?m)^ETCD_{name}=[\"']?([^\"'\s]+)", path.read_text())][-1]
        return value

    def _disks(self) -> Iterator[HostWarning]:
        seen = set()
        for folder in filter(None, (self._etcd_setting("DATA_DIR"), str(self._config.state_dir))):
            if (disk := usage.disk(Path(folder))) is None or not disk.size_bytes or disk.device in seen:
                continue
            seen.add(disk.device)
            limits = min(LOW_BYTES, disk.size_bytes / 10), min(CRITICAL_BYTES, disk.size_bytes / 20)
            if level := self._level(folder, 1 / max(disk.free_bytes, 1), (1 / limits[0], 1 / limits[1])):
                yield WarningKind.DISK.report(folder, urgent=level > 1, state=_FULLNESS[level])
            min_inodes = min(LOW_INODES, disk.inodes / 20)
            if min_inodes and self._level(f"inodes {folder}", min_inodes / max(disk.free_inodes, 1), (1, 1)):
                yield WarningKind.INODES.report(folder)

    def _own_members_quota(self) -> int:
        """Return the quota of the etcd member that bgplb runs on this host, or 0 if there is none."""
        configured = self._etcd_setting("QUOTA_BACKEND_BYTES")
        quota = (int(configured) if configured.isdecimal() else 0) or DEFAULT_QUOTA_BYTES
        return quota if self._has_file("etcd.env") else 0

    async def _check_quota(self) -> list[HostWarning]:
        own_quota = self._own_members_quota()
        if self._etcd_space is None:
            if self._etcd_status is None or not own_quota:
                return []
            return self._quota_warnings((await self._etcd_status()).db_size_bytes, own_quota)
        space = await self._etcd_space.measure(own_quota, is_warning=bool(self._quota))
        keeps_history = await self._etcd_space.check_history(space, HYSTERESIS)
        history = [WarningKind.ETCD_HISTORY.report()] if keeps_history else []
        return [*history, *self._quota_warnings(space.size_bytes, space.quota_bytes)]

    def _quota_warnings(self, size: int, quota: int) -> list[HostWarning]:
        """`quota` is as in `Space`. An unknown one is taken for the default, until the database proves that wrong."""
        limit = quota or DEFAULT_QUOTA_BYTES
        applies = quota > 0 or size < limit
        if not (level := self._level("quota", size / limit if applies else 0, QUOTA_THRESHOLDS)):
            return []
        if not quota:
            return [WarningKind.ETCD_QUOTA_UNKNOWN.report(size=limit >> 20)]
        kind = WarningKind.ETCD_QUOTA if self._has_file("etcd.env") else WarningKind.ETCD_QUOTA_EXTERNAL
        state = "has nearly reached" if level > 1 else "is approaching"
        return [kind.report(urgent=level > 1, state=state, size=quota >> 20, file=_defaults())]
