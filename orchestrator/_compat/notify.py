"""Released names that treat a receiver as one recipient, or judge a server by its tunnels alone."""

from collections.abc import Mapping
from math import inf

from fsm._hold_down import HoldDown
from fsm.health.servers import LOST_AFTER_S, RETURN_AFTER_S, ServerState
from orchestrator.notify.events import Event
from orchestrator.notify.servers.evidence import Evidence
from orchestrator.notify.state import Recipient, State
from orchestrator.store.cache import StoreCache


def waiting_for(self: State, receiver: str) -> list[Event]:
    return self.pending_for(Recipient(receiver))


def after_attempt(self: State, receiver: str, event_id: str, error: str, now_ms: int, *, drop: bool = False) -> State:
    return self.after_delivery(Recipient(receiver), [event_id] if drop or not error else [], error, now_ms)


class Damper:
    """Delays a server's return. A gap in the evidence restarts the wait: the observer may itself have been away."""

    def __init__(self) -> None:
        self._reached = HoldDown[str]()
        self._updated_s = -inf

    def update(self, reached: Mapping[str, bool | None], now_s: float) -> dict[str, ServerState]:
        """Return each server's state, given the results of `is_reached`."""
        if now_s - self._updated_s >= LOST_AFTER_S:
            self._reached.clear()
        self._updated_s = now_s
        self._reached.track(filter(reached.get, reached), now_s)
        states = {server: ServerState.UNKNOWN if reached[server] is None else ServerState.DOWN for server in reached}
        states |= dict.fromkeys(self._reached, ServerState.SETTLING)
        return states | dict.fromkeys(self._reached.lasted(RETURN_AFTER_S, now_s), ServerState.UP)


def states(self: Evidence, cache: StoreCache | None) -> dict[str, ServerState]:
    damper: Damper = vars(self).setdefault("_damper", Damper())
    return damper.update(self.heard(cache), self._clock.now())
