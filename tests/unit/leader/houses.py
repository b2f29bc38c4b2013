"""A site with two houses."""

from fsm.records import NodeReport
from fsm.records.lans import TELLS_LAN, LanEvidence
from tests.support.leader.model import World, group, settled
from tests.unit.leader.placement import THREE

HOUSES = {"first": ("gw-a", "gw-b"), "second": ("gw-c",)}


def upgrade(world, name, network="192.168.1.0/24"):
    """Give a gateway an agent that tells its LAN."""
    world.declare("node", name, TELLS_LAN)
    world.lan[name] = NodeReport(f"i-{name}", True, lan=LanEvidence(name, (network,)))


def site(*gateways):
    return group(*gateways, declared_lans=HOUSES)


async def houses(*pools, gateways=THREE, second="192.168.1.0/24"):
    world = World(THREE)
    world.edges["edge-1"].autonomous = True
    for name in THREE:
        upgrade(world, name, second if name == "gw-c" else "192.168.1.0/24")
    return await settled(site(*gateways), *pools, world=world)
