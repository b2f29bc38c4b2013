"""Rate limit for changes to agents' registrations."""

BURST_SIZE = 10
REFILL_INTERVAL_S = 20.0


class RateLimiter:
    """A token bucket per writer: a burst of ten changes, then one every 20 s.

    One registration change may rewrite every agent's configuration or re-evaluate a thousand pools.
    """

    def __init__(self) -> None:
        self._spent: dict[object, tuple[float, float]] = {}
        """Tokens spent by each writer, and when that was computed."""

    def allows(self, key: object, now: float) -> bool:
        """Take a token from the bucket of the writer `key` if it has one, and return whether it did."""
        spent, updated_s = self._spent.get(key, (0.0, now))
        spent = max(spent - (now - updated_s) / REFILL_INTERVAL_S, 0.0)
        if spent > BURST_SIZE - 1:
            return False
        self._spent[key] = (spent + 1, now)
        return True
