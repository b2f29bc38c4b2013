"""Stops etcd or orchestrators around a gateway's power cut, so that the edge must fail over without them.

A plan is a failover that the leader prepares in advance, for the edge to carry out on its own.
"""

import time
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from bgplb_lab import observe, roles
from bgplb_lab.errors import LabError
from bgplb_lab.faults import catalog
from bgplb_lab.lab import Lab

ADOPTED = "PlanExecuted"
"""The event with which the leader records a failover that the edge executed itself."""
PROBES_BEFORE_CUT = 500
"""Probes sent between stopping the component and the power cut."""


class Component(StrEnum):
    """The control-plane component that is down when the owner loses power."""

    ETCD = "etcd"
    ORCHESTRATORS = "orchestrators"
    LEADER = "leader"


@dataclass
class ControlPlaneOutage:
    """The outage of one control-plane component during a power cut. Does nothing if `component` is None."""

    component: Component | None = None
    injected: tuple[str, str] | None = None

    def before_cut(self, lab: Lab) -> None:
        """Stop etcd or all orchestrators, as `component` selects. `at_cut` kills only the leader."""
        if self.component is Component.ETCD:
            self.inject(lab, "etcd-stop", "all")
        elif self.component is Component.ORCHESTRATORS:
            self.inject(lab, "orchestrators-stop", "all")

    def at_cut(self, lab: Lab) -> None:
        """If `component` is LEADER, kill it just before the power cut, so that no leader sees the gateway fail."""
        if self.component is Component.LEADER:
            self.inject(lab, "orchestrator-kill", roles.leader(lab))

    def inject(self, lab: Lab, name: str, node: str) -> None:
        """Inject a fault and remember it, so that `end` can heal it."""
        catalog.inject(lab, name, node)
        self.injected = (name, node)

    def end(self, lab: Lab) -> int | None:
        """Restart the stopped control-plane component and return the time in ns, or None if nothing was stopped."""
        if self.injected is None:
            return None
        stamp_ns = time.monotonic_ns()
        catalog.heal(lab, *self.injected)
        self.injected = None
        return stamp_ns

    def check_edge_failed_over(self, lab: Lab, target: str) -> None:
        """Raise LabError unless the edge routes the pool to `target` while the control-plane component is down."""
        if self.component is None:
            return
        steering = observe.steering(lab)
        if steering.routes != (target,):
            gateways = ", ".join(steering.routes) or "nowhere"
            raise LabError(f"without {self.component} the edge routes the pool to {gateways} instead of {target}")

    def check_adopted(self, times: int) -> None:
        """Raise LabError unless a failover during a control-plane outage was recorded exactly once.

        `times` is the number of such entries in the pool's history. Does nothing if no component was stopped.
        """
        if self.component is not None and times != 1:
            raise LabError(f"without {self.component}: {ADOPTED} appears {times} times in the history, expected once")


def count_edge_failovers(record: dict[str, Any], seq: int) -> int:
    """Count the failovers that the edge carried out without the leader, after entry `seq` of a pool's history."""
    return sum(entry["event"] == ADOPTED for entry in record["history"] if entry["seq"] > seq)
