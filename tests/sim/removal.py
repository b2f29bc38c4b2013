"""`gateway remove --force` on virtual time: `python -m tests.sim.removal FOLDER`. It patches its whole process."""

import os
import sys
from pathlib import Path

from fsm.records import TunnelConfig
from orchestrator.site.join.access import revocation
from orchestrator.store.schema.records import decode
from tests.sim.checker import KEYS
from tests.sim.installation import Installation
from tests.sim.patches import install_patches


def main(folder: Path) -> None:
    """Cut off the running owner, then the last gateway, and add a new one."""
    install_patches()
    world = Installation(1, folder, gateways=3, pools=1, profile="wan")
    edge = world.edges["edge-1"]
    world.wires.packets = True  # the simplified probes do not notice a changed key
    world.change(gateways=("gw-a", "gw-b"))
    world.start()

    for expected in ("ActiveHealthy", "Stranded"):
        owner = world.gateways[world.record("p1").owner]
        assert owner.public_key in repr(edge.tunnels.devices)
        owner.line.cut = owner.line.drops_events = True  # as without its etcd user
        world.etcd.write("operator", (), revocation(owner.name))
        world.change(gateways=tuple(name for name in world.group.gateways if name != owner.name))
        world.run(8)
        assert owner.public_key not in repr(edge.tunnels.devices)
        assert world.record("p1").state == expected, world.record("p1")
        for name in world.group.gateways:
            base = decode(world.etcd.items[KEYS.desired("node", name, "group", "group")].value, TunnelConfig)
            assert owner.lan_address not in base.lan_peers
    world.change(gateways=("gw-c",))
    world.run(20)
    assert (world.record("p1").state, world.record("p1").owner) == ("ActiveHealthy", "gw-c")
    assert len(edge.tunnels.devices) == 1
    os._exit(0)  # the daemons' coroutines cannot be finalised


if __name__ == "__main__":
    main(Path(sys.argv[1]))
