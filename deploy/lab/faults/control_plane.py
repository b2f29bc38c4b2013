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
GONE_PROBES = 500
"""Probes sent between stopping the component and the power cut."""


class Without(StrEnum):
    """The control-plane component that is down when the owner loses power."""

    ETCD = "etcd"
    ORCHESTRATORS = "orchestrators"
    LEADER = "leader"


@dataclass
class Absence:
    """The outage of one control-plane component during a power cut. Does nothing if `part` is None."""

    part: Without | None = None
    struck: tuple[str, str] | None = None

    def before_cut(self, lab: Lab) -> None:
        """Stop etcd or all orchestrators before the power cut, as `part` selects. `at_cut` kills only the leader."""
        if self.part is Without.ETCD:
            self.strike(lab, "etcd-stop", "all")
        elif self.part is Without.ORCHESTRATORS:
            self.strike(lab, "orchestrators-stop", "all")

    def at_cut(self, lab: Lab) -> None:
        """If `part` is LEADER, kill the leader just before the power cut, so that no leader sees the gateway fail."""
        if self.part is Without.LEADER:
            self.strike(lab, "orchestrator-kill", roles.leader(lab))

    def strike(self, lab: Lab, name: str, node: str) -> None:
        """Inject a fault and remember it, so that `end` can heal it."""
        catalog.strike(lab, name, node)
        self.struck = (name, node)

    def end(self, lab: Lab) -> int | None:
        """Restart the stopped control-plane component and return the time in ns, or None if nothing was stopped."""
        if self.struck is None:
            return None
        stamp_ns = time.monotonic_ns()
        catalog.heal(lab, *self.struck)
        self.struck = None
        return stamp_ns

    def check_moved_alone(self, lab: Lab, target: str) -> None:
        """Raise LabError unless the edge routes the pool to `target` while the control-plane component is down."""
        if self.part is None:
            return
        seen = observe.steering(lab)
        if seen.routes != (target,):
            where = ", ".join(seen.routes) or "nowhere"
            raise LabError(f"without {self.part} the edge routes the pool to {where} instead of {target}")

    def check_adopted(self, times: int) -> None:
        """Raise LabError unless a failover during a control-plane outage was recorded exactly once.

        `times` is the number of such entries in the pool's history. Does nothing if no component was stopped.
        """
        if self.part is not None and times != 1:
            raise LabError(f"without {self.part}: {ADOPTED} appears {times} times in the history, expected once")


def executed(machine: dict[str, Any], seq: int) -> int:
    """Count the failovers that the edge carried out without the leader, after entry `seq` of a pool's history."""
    return sum(entry["event"] == ADOPTED for entry in machine["history"] if entry["seq"] > seq)
