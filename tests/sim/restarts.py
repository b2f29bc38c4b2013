"""Restarts a gateway's agent on a slow host: `python -m tests.sim.restarts FOLDER SEED`."""

import os
import sys
from pathlib import Path

from tests.sim import hosts
from tests.sim.installation import Installation
from tests.sim.patches import install_patches

SLOW_START_S = 15.0


def main(folder: Path, seed: int) -> None:
    install_patches()
    hosts.RESTART_S = SLOW_START_S
    world = Installation(seed, folder, pools=1, profile="wan")
    world.start()
    world.run(10)
    before = world.record("p1")
    for gateway in world.gateways.values():
        agent = gateway.agent
        gateway.restart.set()
        world.run(SLOW_START_S + 10)
        record = world.record("p1")
        assert gateway.agent is not agent
        assert (record.owner, record.last_move, record.conditions) == (before.owner, before.last_move, ()), record

    owner = world.gateways[before.owner]
    owner.restart.set()
    world.run(5)
    owner.cut_power()
    world.run(3)
    assert world.record("p1").owner != before.owner, "a gateway that dies during the restart loses its pool"
    assert not world.checker.findings, world.checker.findings
    os._exit(0)  # the daemons' coroutines cannot be finalised


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
