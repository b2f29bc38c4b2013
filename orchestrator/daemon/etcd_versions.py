"""Watches whether etcd's members run a version that enforces the roles."""

from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from math import inf

from fsm._problems import WarningKind
from fsm.ports import Clock
from fsm.records.host import HostWarning
from orchestrator.store.etcd.advisories import open_advisories

INTERVAL_S = 600.0
"""While all members are fixed. A version changes only when an operator replaces the program."""


class EtcdVersions:
    """`ask` returns the versions of the members that answer."""

    def __init__(self, ask: Callable[[], Awaitable[Collection[str]]], clock: Clock) -> None:
        self._ask, self._clock = ask, clock
        self._due_s = -inf
        self._warnings: list[HostWarning] = []

    async def check(self) -> list[HostWarning]:
        """Return the warning about the member that lacks the most fixes. While none answers, the last result stays."""
        if self._clock.now() >= self._due_s and (versions := await self._ask()):
            self._warnings = _judge(versions)
            if not self._warnings:
                self._due_s = self._clock.now() + INTERVAL_S
        return self._warnings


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
