"""Defines a lab's emulated network conditions, such as delay and rate limit, and derives timing limits from them."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Any

from bgplb_lab.counting import LATE_AFTER_MS

RANGES = {"rtt_ms": (0, 1000), "jitter_percent": (0, 50), "rate_mbit": (3, 50), "queue_ms": (10, 2000)}
"""Allowed values. The lab's own probes need up to 2.5 Mbit/s, and the link emulator is a Python script."""
SWITCHES = ("shared_nat", "firewalls")


@dataclass(frozen=True)
class Conditions:
    """Properties of the gateways' uplinks, and whether hosts have firewalls. The default is an ideal network.

    `jitter_percent`: largest deviation from the mean delay. `rate_mbit` (0: unlimited) and `queue_ms` apply to each
    direction. `shared_nat`: all gateways use one NAT box and its uplink.
    """

    rtt_ms: int = 0
    jitter_percent: int = 0
    rate_mbit: int = 0
    queue_ms: int = 400
    shared_nat: bool = False
    firewalls: bool = False

    def override(self, values: Mapping[str, Any]) -> Conditions:
        """Return a copy with the non-None `values` applied; raises ValueError for a queue without a rate limit."""
        result = replace(self, **{name: value for name, value in values.items() if value is not None})
        if values.get("queue_ms") and not result.rate_mbit:
            raise ValueError("a queue only together with a rate limit")
        return result

    @property
    def emulated(self) -> bool:
        """Whether the uplinks need the link emulator."""
        return bool(self.rtt_ms or self.rate_mbit)

    @property
    def jitter_ms(self) -> float:
        """Largest deviation of a round trip from `rtt_ms`."""
        return self.rtt_ms * self.jitter_percent / 100

    def late_after_ms(self, loaded: bool = False) -> float:
        """Return the RTT above which a probe reply counts as late. `loaded` allows for full uplink queues."""
        return LATE_AFTER_MS + self.rtt_ms + self.jitter_ms + (2 * self.queue_ms if loaded and self.rate_mbit else 0)

    def bfd_ms(self, baseline_ms: float) -> float:
        """Return BFD's detection time: `baseline_ms` (fault to route withdrawal) minus the path's one-way delay."""
        return baseline_ms - self.rtt_ms / 2

    def ratio(self, outage_ms: float, baseline_ms: float) -> float:
        """Return (outage - RTT) / BFD detection time. No failover can save the packets of that one round trip."""
        return (outage_ms - self.rtt_ms) / self.bfd_ms(baseline_ms)

    def __str__(self) -> str:
        parts = (
            (self.rtt_ms, f"{self.rtt_ms} ms RTT"),
            (self.jitter_ms, f"{self.jitter_percent} % jitter"),
            (self.rate_mbit, f"{self.rate_mbit} Mbit/s with a {self.queue_ms} ms queue"),
            (self.shared_nat, "shared NAT"),
            (self.firewalls, "default-deny firewalls"),
        )
        return ", ".join(text for present, text in parts if present) or "ideal network"


IDEAL = Conditions()
WAN = Conditions(rtt_ms=80, jitter_percent=10, rate_mbit=10, shared_nat=True, firewalls=True)


class Preset(StrEnum):
    """The named sets of network conditions that `--network` accepts."""

    IDEAL = "ideal"
    WAN = "wan"

    @property
    def conditions(self) -> Conditions:
        """The network conditions of this preset."""
        return WAN if self is Preset.WAN else IDEAL
