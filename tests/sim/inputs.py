"""Simulated inputs of the agents: route events, probes, LAN reachability and kernel removal events."""

from collections.abc import Callable, Iterable
from contextvars import copy_context
from typing import Any

from dataplane.netlink.events import RouteChange
from dataplane.probe.connect import ConnectProbe
from dataplane.probe.lan import LanProbe
from dataplane.probe.prober import Prober, ProbeState
from dataplane.probe.service import CheckResult
from dataplane.probe.window import ProbeStats
from fsm.ports import Clock
from fsm.types import PROBE_SETTLED_AFTER
from tests.sim.virtual_time import current_host
from tests.support.agents.fakes import FakeRemovals
from tests.support.agents.node_world import FakeLanProbe

SIGNAL = 10177


class SimRouteEvents:
    """In place of `RouteEvents`: the routes that the edge's BIRD has from its sessions."""

    def __init__(self, table: int, on_route: Callable[[RouteChange], None], on_resync: Callable[[], None]) -> None:
        self._on_route, self._on_resync = on_route, on_resync
        self.overruns = 0
        self.host = current_host()
        self.context = copy_context()
        self.known: dict[str, str] = {}
        self.host.signals = self

    @property
    def routes(self) -> dict[str, str]:
        return dict(self.known)

    def device(self, prefix: str) -> str:
        return self.known.get(prefix, "")

    async def start(self) -> None:
        for prefix, device in self.host.signal_table.items():
            self.notify(prefix, device)
        self._on_resync()

    def notify(self, prefix: str, device: str | None) -> None:
        """Report an added, changed or deleted route, in the agent's context."""
        if device is None:
            if self.known.pop(prefix, None) is not None:
                self._on_route(RouteChange(prefix, SIGNAL, False, None, None))
        elif self.known.get(prefix) != device:
            self.known[prefix] = device
            self._on_route(RouteChange(prefix, SIGNAL, True, device, None))

    async def wait_failed(self) -> None:
        await self.host.loop.create_future()

    def close(self) -> None:
        if self.host.signals is self:
            self.host.signals = None


class Probe:
    """Replaces `Prober`, and derives the result from how long the path has been up or down.

    That is cheap. Trials with network conditions run the real prober instead, over `tests.sim.uplinks`.
    """

    def __new__(cls, **settings):
        return Prober(**settings) if current_host().wires.packets else super().__new__(cls)

    def __init__(
        self, *, device: str, source: str, destination: str, interval_ms: int, clock: Clock,
        on_change: Callable[[ProbeState], None], mtu: int = 1280,
    ) -> None:  # fmt: skip
        self.host = current_host()
        self.device, self.destination, self.on_change = device, destination, on_change
        self.interval_s = interval_ms / 1000
        self.context, self.born_s, self.open = copy_context(), self.host.loop.now, True
        self.host.probes.append(self)

    def start(self) -> None:
        pass

    def evaluate(self) -> ProbeState:
        host = self.host
        good, since_s = host.paths.get(self.device, (False, 0.0))
        begun_s = max(self.born_s, host.thawed_s)
        asked = int((host.loop.now - max(since_s, begun_s)) / self.interval_s)
        if asked < 1:
            # The newest probe is still in flight, so the previous result holds, if there is one.
            word = "unknown" if begun_s >= since_s else "failing" if good else "passing"
            return ProbeState(ProbeStats(word, 0, 0, False, None, None), "unknown", 0)  # type: ignore[arg-type]
        if good:
            answered = ProbeStats(
                "passing", 0, min(asked, PROBE_SETTLED_AFTER), asked >= PROBE_SETTLED_AFTER, host.clock.now(), 0.001
            )
            return ProbeState(answered, "passing", 0)
        last_s = None if begun_s >= since_s else host.clock.now() - (host.loop.now - since_s)
        missing = ProbeStats("doubtful" if asked == 1 else "failing", min(asked, 128), 0, False, last_s, None)
        return ProbeState(missing, "failing" if asked > 40 else "passing", 0)

    def path_changed(self) -> None:
        """Schedule callbacks for the probes at which the result can change."""
        for number in (1, 2, 3, 4, 5, PROBE_SETTLED_AFTER):
            self.host.loop.call_later(number * self.interval_s + 0.0005, self._notify, context=self.context)

    def _notify(self) -> None:
        if self.open:
            self.on_change(self.evaluate())

    def close(self) -> None:
        self.open = False
        self.host.probes.remove(self)


class SimConnectProbe:
    """Replaces `ConnectProbe`. Connections succeed wherever packets pass."""

    recovering = 0

    def __new__(cls, *settings):
        return ConnectProbe(*settings) if current_host().wires.packets else super().__new__(cls)

    def __init__(
        self, device: str, source: str, destination: str, clock: object, on_change: Callable[[], None]
    ) -> None:
        self._device, self._host = device, current_host()

    @property
    def has_replied(self) -> bool:
        return bool(self._host.paths.get(self._device, (False, 0.0))[0])

    @property
    def missed(self) -> int:
        return 0 if self.has_replied else 1

    @property
    def status(self) -> str:
        return "passing" if self.has_replied else "unknown"

    def start(self) -> None:
        pass

    def close(self) -> None:
        pass


class SimForwardProbe:
    """Replaces `ForwardProbe`."""

    def __init__(self, forward, *_settings, **_options):
        self._address = forward.address

    async def run(self, _timeout_s, **_options):
        return CheckResult("connection refused" if self._address in current_host().failing_services else "")


class SimLanProbe(FakeLanProbe):
    """Replaces `LanProbe`, and reports the reachable hosts on the cluster's LAN."""

    def __init__(self, clock: Clock, **_settings: Any) -> None:
        super().__init__()
        self.host = current_host()
        self.context = copy_context()
        self.last_reached: set[str] = set()
        self.host.lan = self

    def set_targets(self, targets: Iterable[str], interval_ms: int) -> None:
        super().set_targets(targets, interval_ms)
        self.host.wires.changed()

    def reached(self) -> set[str]:
        found: set[str] = self.host.wires.on_lan(self.host) & set(self.watched)
        return found

    def poll(self) -> None:
        """Notify the agent if the set of reachable hosts has changed."""
        if self.is_running and (found := self.reached()) != self.last_reached:
            self.last_reached = found
            self.host.loop.call_later(0.15, self.on_change, context=self.context)


def make_lan_probe(clock: Clock, **settings: Any) -> FakeLanProbe:
    """Replaces `LanProbe`. The fabric router always answers."""
    if current_host().wires.lan_router:
        return LanProbe(clock, **settings)
    return FakeLanProbe({"2001:db8:f0::1"}) if settings.get("device") == "fab0" else SimLanProbe(clock, **settings)


class SimRemovalMonitor(FakeRemovals):
    """Replaces `dataplane.netlink.removals`: reports the kernel objects that a fault removes."""

    def __init__(self, *_settings: object) -> None:
        super().__init__()
        self.context = copy_context()
        current_host().removals = self
