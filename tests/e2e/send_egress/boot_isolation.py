"""A program for the guest kernel that boots a compute node and holds its agent back.

python -m tests.e2e.send_egress.boot_isolation RECORD.json
"""

import json
import sys
import time
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from bgplb_lab import addresses, control, standard
from bgplb_lab.egress import tenants
from bgplb_lab.lab import Lab
from bgplb_lab.topology import FABRIC

from tests.e2e.send_egress.upgrading import print_line
from tests.support.waiting import until

NODE, TENANT, TABLE = "node-2", tenants.ISOLATED_TENANT.name, "1002"
TARGETS = (addresses.ETCD["etcd-1"], "2001:db8:f1::1")
"""Hosts on the node's own networks."""
COUNTER = """\
table inet leaks {
  chain out {
    type filter hook postrouting priority 400;
    udp dport 7777 oifname { mgmt0, fab0 } counter
  }
}
"""


def leaked(lab: Lab) -> int:
    """Send three datagrams to each target, and return how many left the node."""
    lab.run_on(NODE, "nft", "-f", "-", stdin=COUNTER)
    lab.run_on(TENANT, *lab.programs.script("intruder", "3", "7777", *TARGETS))
    time.sleep(3)  # for neighbour discovery
    listing = lab.run_on(NODE, "nft", "list table inet leaks")
    lab.run_on(NODE, "nft", "delete table inet leaks")
    return int(listing.partition("counter packets ")[2].split()[0])


def main(record: Path) -> None:
    topology = tenants.with_tenants(standard.topology())
    hosts = {name: topology.machines[name] for name in (FABRIC, NODE, TENANT)}
    lab = Lab("boot", print_line, replace(topology, machines=hosts))

    def has_agents_routes() -> bool | None:
        return "End.DT46" in lab.run_on(NODE, "ip", "-6", "route") or None

    lab.up(daemons=False)
    with ExitStack() as stack:
        stack.callback(lab.down)
        lab.run_on(NODE, "sysctl", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")  # as for Kubernetes
        until(lambda: "fd00::1" in lab.run_on(NODE, "ip", "address", "show", "tenant2"), "the VRFs", 9)
        result = {"at boot": leaked(lab)}
        lab.command(NODE, {"cmd": "start", "name": "node-agent"})
        control.wait_for("the agent's routes", has_agents_routes, 30)
        result["with the agent"] = leaked(lab)
        lab.command(NODE, {"cmd": "kill", "name": "node-agent", "hold": True})
        for family in ("-4", "-6"):
            lab.run_on(NODE, "ip", family, "route", "flush", "table", TABLE, "proto", "77")
        lab.run_on(NODE, "nft", "delete table inet bgplb")
        result["without the routes"] = leaked(lab)
    record.write_text(json.dumps(result))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
