"""A named backend changes its address at random moments: `python -m tests.sim.names FOLDER SEED CHANGES`.

N1  The owner forwards to the new address within 10 s of the record's change.
N2  Neither that nor a DNS outage moves the pool.

It patches its whole process.
"""

import os
import socket
import sys
from dataclasses import dataclass, field, replace
from pathlib import Path
from random import Random

from dataplane.probe.service import CheckResult
from fsm.records.forwarding import Forward
from orchestrator.agents.node import _backend_names, service_checks
from orchestrator.agents.node.forwards import PortForwards
from tests.sim.installation import Installation
from tests.sim.patches import install_patches


@dataclass
class Lan:
    """`record` is the name's address, or empty while DNS is down. The service runs at the addresses in `live`."""

    record: str = "10.10.0.20"
    live: set[str] = field(default_factory=lambda: {"10.10.0.20"})

    async def look_up(self, _name, _version):
        if not self.record:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return [self.record]

    def probe(self, forward, *_settings, **_options):
        return Probe(self, forward.to)


@dataclass
class Probe:
    lan: Lan
    address: str

    async def run(self, _timeout_s, **_options):
        return CheckResult("" if self.address in self.lan.live else "connection refused")


def main(folder: Path, seed: int, changes: int) -> None:
    install_patches()
    lan, random = Lan(), Random(seed)
    _backend_names.addresses_of, service_checks.ForwardProbe = lan.look_up, lan.probe
    world = Installation(seed, folder, gateways=3, pools=1, profile="wan")
    spec = world.pools["p1"]
    forward = Forward(spec.addresses[0].partition("/")[0], "tcp", 443, 443, "nas.lan", 443)
    world.pools["p1"] = replace(spec, forwards=(replace(forward, check_interval_s=1 + seed % 2),))
    world.publish()
    world.start()
    world.run(10)
    before = world.record("p1")
    ports = world.gateways[before.owner].agent.runtime.controller_of(PortForwards)
    for number in range(changes):
        address = f"10.10.0.{21 + number % 200}"
        if number % 4 == 3:
            lan.record = ""
            world.run(random.uniform(1, 20))
        if number % 4:  # otherwise the old address keeps answering
            lan.live = set()
            world.run(random.choice((0, random.uniform(0, 3), random.uniform(0, 10))))
        lan.record, lan.live = address, lan.live | {address}
        world.run(10)
        assert [each.to for each in ports.active] == [address], f"N1, change {number}"
        world.run(random.uniform(6, 10))
        record = world.record("p1")
        assert (record.epoch, record.conditions) == (before.epoch, ()), f"N2, change {number}: {record.last_move}"
        assert record.name_changes[-1].address == address
    assert not world.checker.findings, world.checker.findings
    os._exit(0)  # the daemons' coroutines cannot be finalised


if __name__ == "__main__":
    main(Path(sys.argv[1]), *map(int, sys.argv[2:]))
