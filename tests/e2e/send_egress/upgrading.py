"""A program that upgrades every daemon of a lab under tenant traffic, and then rolls back.

    python -m tests.e2e.send_egress.upgrading OTHER_BGPLB RECORD.json

It may have to run on the lab's own kernel, where no test does.
"""

import json
import sys
from dataclasses import replace
from pathlib import Path

from bgplb_lab import observe
from bgplb_lab.demo import running_lab
from bgplb_lab.egress import demo as egress
from bgplb_lab.egress import power_cut
from bgplb_lab.egress.demo import FEW_CONNECTIONS, SETTLE_TIMEOUT_S
from bgplb_lab.egress.workload import run_workload
from bgplb_lab.lab import Lab
from bgplb_lab.topology import LOCAL_PROGRAMS

from tests.support.lab.versions import change_all, for_other_version, in_order


def print_line(text: str) -> None:
    """Print and flush a line of progress."""
    print(text, flush=True)


def main(other: str, record: Path) -> None:
    """Run the upgrade and the rollback, and record the tenants' probes, datagrams and connections for each."""
    lab = Lab("upgrade", print_line, for_other_version(egress.topology(replace(LOCAL_PROGRAMS, bgplb=other))))
    done = []
    with running_lab(lab):
        observe.wait_ready(lab, SETTLE_TIMEOUT_S)
        observe.wait_settled(lab, SETTLE_TIMEOUT_S)
        for bgplb, machines in ((LOCAL_PROGRAMS.bgplb, in_order(lab)), (other, in_order(lab)[::-1])):
            with run_workload(lab, FEW_CONNECTIONS) as finish:
                prober = power_cut.start_prober(lab)
                change_all(lab, bgplb, machines)
                run = prober.stop()
                work = finish(bgplb, ", ".join(observe.steering(lab).routes))
            done.append({**vars(work), "alive": work.alive, "probes": len(run.sent_ns), "missed": run.counts.lost})
            print_line(json.dumps(done[-1]))
    record.write_text(json.dumps(done))


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
