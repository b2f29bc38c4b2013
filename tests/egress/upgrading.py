"""Every daemon of a lab with tenants is replaced by another version under their work, and back: a program of its own.

    python -m tests.egress.upgrading OTHER_BGPLB RECORD.json

It may have to run on the lab's own kernel, where no test does.
"""

import json
import sys
from dataclasses import replace
from pathlib import Path

from bgplb_lab import observe
from bgplb_lab.demo import standing
from bgplb_lab.egress import demo as egress
from bgplb_lab.egress import power_cut
from bgplb_lab.egress.demo import FEW, SETTLE_S
from bgplb_lab.egress.workload import working
from bgplb_lab.lab import Lab
from bgplb_lab.topology import OWN_PROGRAMS

from tests.lab.versions import change_all, in_order


def say(text: str) -> None:
    """Progress, at once."""
    print(text, flush=True)


def main(other: str, record: Path) -> None:
    """Play it, and write what became of the tenants' probes, datagrams and connections in each direction."""
    lab = Lab("upgrade", say, egress.topology(replace(OWN_PROGRAMS, bgplb=other)))
    done = []
    with standing(lab):
        observe.wait_ready(lab, SETTLE_S)
        observe.wait_settled(lab, SETTLE_S)
        for bgplb, machines in ((OWN_PROGRAMS.bgplb, in_order(lab)), (other, in_order(lab)[::-1])):
            with working(lab, FEW) as finish:
                prober = power_cut.probing(lab)
                change_all(lab, bgplb, machines)
                run = prober.stop()
                work = finish(bgplb, ", ".join(observe.steering(lab).routes))
            done.append({**vars(work), "alive": work.alive, "probes": len(run.sent_ns), "missed": run.counts.lost})
            say(json.dumps(done[-1]))
    record.write_text(json.dumps(done))


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
