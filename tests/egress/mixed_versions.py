"""Runs policies with one compute node on the previous release. A program, because it needs the guest kernel.

python -m tests.egress.mixed_versions PREVIOUS_BGPLB
"""

import sys
import time
from dataclasses import replace

from bgplb_lab import control, observe
from bgplb_lab.demo import standing
from bgplb_lab.egress import demo, policies
from bgplb_lab.egress.workload import summary, working
from bgplb_lab.lab import Lab
from bgplb_lab.topology import OWN_PROGRAMS

from tests.egress.upgrading import say
from tests.lab.versions import put_in_place


def main(previous: str) -> None:
    lab = Lab("mixed", say, demo.topology(replace(OWN_PROGRAMS, bgplb=previous)))

    def all_healthy() -> bool | None:
        found = observe.replica(lab, {"cmd": "dump", "history": 1})["policies"]
        return [entry["to"] for each in found for entry in each["history"]] == ["ActiveHealthy"] * 3 or None

    with standing(lab):
        observe.wait_settled(lab, demo.SETTLE_S)
        with working(lab, demo.IDLE) as finish:
            for machine in ("orch-1", "node-2"):
                put_in_place(lab, machine, OWN_PROGRAMS.bgplb)
                control.wait_for("healthy policies", all_healthy, demo.SETTLE_S, 0.25)
                say(f"{machine} is upgraded, and all policies are ActiveHealthy")
            checks = policies.lifecycle(lab)
            for machine in ("orch-1", "node-2"):
                put_in_place(lab, machine, previous)
            time.sleep(5)  # several reconcile passes of the old version over the new records
            work = finish("upgrade and rollback", observe.pool(lab)["owner"])
    say(summary(work))
    assert all(check["ok"] for check in checks), checks
    assert (work.lost, work.alive) == (0, work.connections)


if __name__ == "__main__":
    main(sys.argv[1])
