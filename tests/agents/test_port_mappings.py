"""Which ports and addresses an edge takes for its port mappings, given its own addresses, routers and listeners."""

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from dataplane.host.sockets import Listener
from dataplane.nft.forwarding import mapping_rules
from dataplane.rtnetlink.lookup import Hop
from fsm.fence import AcceptedCommand, FenceState
from fsm.records import EdgePool
from fsm.records.forwarding import PortMapping
from orchestrator.agents.edge.port_mappings import PortMappings, _HostNetwork
from orchestrator.agents.edge.state import EdgeState
from tests.agents.edge_world import EdgeWorld
from tests.agents.fakes import EDGES, make_tunnel_config

OWN, SECOND, EXTRA, ROUTER, POOL = "198.51.100.2", "198.51.100.3", "198.51.100.9", "198.51.100.1", "10.79.0.1"
OWN6, POOL6 = "2001:db8::2", "fd00::1"


def mapping(address, first, last=0):
    return PortMapping(address, "tcp", first, last or first, POOL)


def pool(*mappings):
    return EdgePool((f"{POOL}/32",), "gw-a", 1, port_mappings=mappings)


def rules(*mappings):
    return mapping_rules(mappings, "bgplb-")


@pytest.fixture
async def prepared(tmp_path):
    """Return a function that prepares a pool's mappings on an edge behind 1:1 NAT, where sshd listens on port 22."""
    steering = SimpleNamespace(runtime=AsyncMock(), reporter=SimpleNamespace(), tunnels=SimpleNamespace(links={}))
    controller = PortMappings(EdgeWorld(tmp_path).config, steering)

    async def prepare(command, sshd="0.0.0.0", more=()):
        subnets = dict.fromkeys((f"{OWN}/24", f"{SECOND}/24", *more), 2)
        host = _HostNetwork(subnets, {4: Hop(2, 254, ROUTER)}, [Listener("tcp", sshd, 22)])
        controller._read_host = AsyncMock(return_value=host)
        steering.state = EdgeState(
            "key", make_tunnel_config("edge", "edge-1"), FenceState({"web": AcceptedCommand(command, 1)})
        )
        await controller.prepare()
        return controller

    yield prepare
    await controller.close()


@pytest.mark.parametrize("address", ["", OWN])
@pytest.mark.parametrize("sshd", ["0.0.0.0", "::", OWN])
async def test_port_mapping_skips_ports_on_which_the_edge_listens(prepared, address, sshd):
    edge = await prepared(pool(mapping(address, 20, 23)), sshd)
    assert edge.desired_state().kernel.nft == rules(mapping(address, 20, 21), mapping(address, 23))
    assert [fault.kind for fault in edge.faults()] == ["in-use"]


@pytest.mark.parametrize(("first", "last", "left"), [(22, 22, []), (22, 23, [23]), (21, 22, [21])])
async def test_a_port_in_use_at_the_end_of_a_range_leaves_no_empty_range(prepared, first, last, left):
    edge = await prepared(pool(mapping("", first, last)))
    assert edge.desired_state().kernel.nft == rules(*(mapping("", port) for port in left))
    assert "ss -lnp sport = 22" in edge.faults()[0].fix


@pytest.mark.parametrize(
    ("sshd", "to", "taken"), [(OWN, POOL6, False), (OWN6, POOL, False), (OWN6, POOL6, True), ("0.0.0.0", POOL6, False)]
)
async def test_listening_socket_blocks_a_port_mapping_only_in_its_own_ip_version(prepared, sshd, to, taken):
    edge = await prepared(pool(replace(mapping("", 22), to=to)), sshd, [f"{OWN6}/64"])
    assert [fault.kind for fault in edge.faults()] == ["in-use"] * taken


@pytest.mark.parametrize(("address", "kinds"), [("", ["uplink"]), ("2001:db8::9", [])])
async def test_loopback_and_link_local_addresses_are_no_ipv6_uplink(prepared, address, kinds):
    edge = await prepared(pool(replace(mapping(address, 443), to=POOL6)), more=["::1/128", "fe80::1/64"])
    assert [fault.kind for fault in edge.faults()] == kinds


@pytest.mark.parametrize(("address", "sshd"), [(EXTRA, "0.0.0.0"), (SECOND, OWN)])
async def test_port_in_use_on_one_address_is_mapped_on_another(prepared, address, sshd):
    edge = await prepared(pool(mapping(address, 22)), sshd)
    assert (edge.desired_state().kernel.nft, edge.faults()) == (rules(mapping(address, 22)), [])
    assert edge._proxied == {address} - {SECOND}


@pytest.mark.parametrize("address", [ROUTER, EDGES[0].endpoint])
async def test_port_mapping_refuses_the_routers_address_and_the_pre_nat_address(prepared, address):
    edge = await prepared(pool(mapping(address, 443)))
    assert (edge.desired_state().kernel.nft, edge._proxied) == (None, set())
    assert [fault.kind for fault in edge.faults()] == ["in-use"]


async def test_port_mapping_for_one_address_precedes_the_wildcard(prepared):
    edge = await prepared(pool(mapping("", 443), mapping(OWN, 443)))
    assert edge.desired_state().kernel.nft == rules(mapping(OWN, 443), mapping("", 443))


async def test_the_edge_never_answers_arp_for_its_router_or_itself(prepared):
    edge = await prepared(EdgePool(("198.51.100.0/30",), "gw-a", 1, proxy_neighbors=True))
    assert edge._proxied == {"198.51.100.0"}


@pytest.mark.parametrize("change", [{"deleted": True}, {"owner": None}])
async def test_edge_removes_the_port_mappings_of_a_deleted_or_ownerless_pool(prepared, change):
    command = pool(mapping("", 443))
    assert (await prepared(command)).desired_state().kernel.nft == rules(mapping("", 443))
    assert (await prepared(replace(command, **change))).desired_state().kernel.nft is None
