"""A program for the guest kernel that cuts an egress gateway's power under tenant traffic.

python -m tests.e2e.send_egress.failover RECORD.json
"""

import json
import sys
from pathlib import Path

from bgplb_lab import minimal, observe, standard
from bgplb_lab.demo import running_lab, wait_for_move
from bgplb_lab.egress import tenants
from bgplb_lab.egress.demo import FEW_CONNECTIONS, DemoRunner
from bgplb_lab.lab import Lab
from bgplb_lab.topology import Profile

from tests.e2e.send_egress.upgrading import print_line


def main(record: Path) -> None:
    topology = tenants.with_tenants(standard.topology(standard.Options(profile=Profile.WAN)))
    lab = Lab("egress", print_line, minimal.single_replica(topology))
    with running_lab(lab):
        runner = DemoRunner(lab, print_line)
        first = runner.wait_settled()
        before = observe.pool(lab)

        def fail_over() -> None:
            runner.cut_power(first)
            wait_for_move(lab, first)

        runner.upstream.collect(runner.measure("power cut", fail_over, FEW_CONNECTIONS))
        result = {
            "before": before,
            "after": observe.pool(lab),
            "allowed": observe.steering(lab).allowed,
            "traffic": vars(runner.results["power cut"]),
            "upstream": {"packets": runner.upstream.packets, "private": runner.upstream.private},
        }
    record.write_text(json.dumps(result))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
