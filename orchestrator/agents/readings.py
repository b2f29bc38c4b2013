"""Snapshots of an edge's and a gateway's measurements, for metrics."""

from collections.abc import Mapping
from dataclasses import dataclass

from dataplane.probe.prober import ProbeState
from fsm.fence import FenceState


@dataclass(frozen=True, slots=True)
class EdgeReadings:
    """An edge's measurements. `probes` is keyed by gateway; `overruns` counts losses of kernel route events."""

    fence: FenceState
    probes: Mapping[str, ProbeState | None]
    overruns: int


@dataclass(frozen=True, slots=True)
class NodeReadings:
    """A gateway's tunnel measurements, for metrics.

    `handshakes` maps each edge to the Unix time of its last WireGuard handshake. `revived` counts tunnel resets.
    """

    handshakes: Mapping[str, float | None]
    revived: int
