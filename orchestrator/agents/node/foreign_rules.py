"""Periodic scan for other programs' nft rules that conflict with a gateway's marks."""

from contextlib import suppress

from dataplane.errors import DataplaneError
from dataplane.nft.foreign import ForeignRule, Ours
from dataplane.nft.table import Nft
from fsm.ports import Clock

LOOK_EVERY_S = 30.0
"""Scan interval. A scan lists all of the host's rules, which may be many thousands."""


class ForeignRules:
    """Finds other programs' nftables rules that conflict with bgplb's packet marks, and caches the result."""

    def __init__(self, nft: Nft, clock: Clock) -> None:
        self._nft, self._clock = nft, clock
        self._found: tuple[ForeignRule, ...] = ()
        self._scanned_for: Ours | None = None
        self._due_s = 0.0

    async def look(self, ours: Ours) -> tuple[ForeignRule, ...]:
        """Return other programs' nftables rules that conflict with the marks and tunnels in `ours`.

        The host's ruleset is scanned again after LOOK_EVERY_S, or when `ours` changes.

        While there are conflicts, every call rescans, so that their removal shows at once. A failed or timed-out scan
        keeps the last result: a broken nft is reported when our own table is checked.
        """
        now_s = self._clock.now()
        if self._found or ours != self._scanned_for or now_s >= self._due_s:
            self._scanned_for, self._due_s = ours, now_s + LOOK_EVERY_S
            with suppress(DataplaneError):
                self._found = tuple(rule for rule in await self._nft.in_the_way(ours) if rule.certain)
        return self._found
