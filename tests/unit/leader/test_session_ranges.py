"""Pools get stable, unused session addresses from their EdgeGateway's ranges."""

from dataclasses import replace

import pytest

from fsm.problems import FaultKind
from fsm.records import NodePool, NodeReport, PoolSpec
from fsm.records.forwarding import Forward
from fsm.records.lans import Lan
from orchestrator.manifests import session_ranges
from orchestrator.manifests.loader import Intent
from tests.support.leader.model import KEYS, MAIL, WEB, World, group

RANGE, RANGE_IPV6 = "10.10.0.200-10.10.0.209", "fd10::200/124"
DUAL = replace(MAIL, addresses=(*MAIL.addresses, "2001:db8:2::/64"), aggregate_ipv6="2001:db8::/32")


class Cluster:
    """A leader whose manifests come from Kubernetes."""

    def __init__(self):
        self.world = World()
        self.leader = self.world.leader()

    async def apply(self, ranges, *pools, deleting=(), **fields):
        """Return the session addresses that the gateways are sent, by pool."""
        deleted = frozenset(("EIPPool", name) for name in deleting)
        self.leader.loop.intent.submit(Intent(pools, (group(session_ranges=ranges),), deleting=deleted, **fields))
        return await self.settle(*pools)

    async def settle(self, *pools):
        self.leader.loop.wake()
        await self.world.round(self.leader, ticks=8)
        keys = {pool.name: KEYS.desired("node", "gw-a", "pool", pool.name) for pool in pools}
        return {name: self.world.read(key, NodePool).floating_addresses for name, key in keys.items()}


def assigned(ranges, *pools, stored=(), in_use=(), lans=()):
    edges = replace(group("gw-a", "gw-b", session_ranges=ranges), lans=lans)
    return session_ranges.assign(edges, pools, {each.name: each for each in stored}, {}, in_use, by_default=True)


def numbered(count):
    return [PoolSpec(f"pool-{n}", "", (f"100.64.{n // 256}.{n % 256}/32",), "group") for n in range(count)]


async def test_adding_a_range_gives_each_pool_an_address_per_ip_version_and_moves_nothing():
    cluster = Cluster()
    assert await cluster.apply((), WEB, DUAL) == {"web": (), "mail": ()}
    before = cluster.world.machine().owner, cluster.world.machine().epoch
    found = await cluster.apply((RANGE, RANGE_IPV6), WEB, DUAL)
    assert [[":" in each for each in found[name]] for name in ("web", "mail")] == [[False], [False, True]]
    assert found["web"][0] != found["mail"][0]
    assert (cluster.world.machine().owner, cluster.world.machine().epoch) == before
    assert cluster.leader.loop.problems() == ()
    revision = cluster.world.server.items[KEYS.spec("EIPPool", "web")].mod_revision
    await cluster.settle()
    assert cluster.world.server.items[KEYS.spec("EIPPool", "web")].mod_revision == revision


async def test_a_pool_keeps_its_address_through_edits_other_pools_and_a_changed_range():
    cluster = Cluster()
    (address,) = (await cluster.apply((RANGE,), WEB))["web"]
    for ranges, pools, deleting in (
        ((RANGE,), (replace(WEB, label="shop"), MAIL), ()),
        (("10.10.0.100-10.10.0.250",), (WEB, MAIL), ()),
        ((address,), (WEB,), ("mail",)),
    ):
        assert (await cluster.apply(ranges, *pools, deleting=deleting))["web"] == (address,)
    assert await cluster.apply(("10.10.0.99",), WEB) == {"web": ("10.10.0.99",)}
    assert await cluster.apply((), WEB) == {"web": ()}


async def test_an_exhausted_range_is_reported_until_a_pool_gives_up_its_address():
    cluster, one = Cluster(), ("10.10.0.200",)
    await cluster.apply(one, WEB)
    assert await cluster.apply(one, WEB, MAIL) == {"web": one, "mail": ()}
    (problem,) = cluster.leader.loop.problems()
    assert problem.startswith("EdgeGateway/group: spec.sessionAddressRanges: value '10.10.0.200'")
    assert "no IPv4 address is left for mail" in problem
    assert await cluster.apply(one, replace(WEB, keep_connections=False), MAIL) == {"web": (), "mail": one}
    assert cluster.leader.loop.problems() == ()


async def test_a_pool_that_the_cluster_has_lost_keeps_its_address_from_others():
    cluster, one = Cluster(), ("10.10.0.200",)
    await cluster.apply(one, WEB)
    await cluster.apply(one, MAIL)
    assert await cluster.settle(WEB, MAIL) == {"web": one, "mail": ()}


async def test_no_pool_gets_the_address_of_a_gateway_a_node_a_backend_or_another_pool():
    own = replace(
        MAIL, session_addresses=("10.10.0.4",), forwards=(Forward("192.0.2.65", "tcp", 25, 25, "10.10.0.5", 25),)
    )
    cluster = Cluster()
    await cluster.apply((), WEB, own)
    found = await cluster.apply(("10.10.0.1-10.10.0.6",), WEB, own, node_addresses=frozenset({"10.10.0.3"}))
    assert found == {"web": ("10.10.0.6",), "mail": ("10.10.0.4",)}


async def test_a_manifest_cannot_take_the_address_that_another_pool_was_given():
    cluster = Cluster()
    taken = (await cluster.apply((RANGE,), WEB))["web"]
    assert await cluster.apply((RANGE,), WEB, replace(MAIL, session_addresses=taken)) == {"web": taken, "mail": ()}
    (problem,) = cluster.leader.loop.problems()
    assert "session address of EIPPool/web" in problem


async def test_a_pool_leaves_addresses_that_other_devices_have_and_does_not_return():
    cluster, seen = Cluster(), []
    found = await cluster.apply(("10.10.0.200/31",), WEB)
    for _ in range(2):
        seen += found["web"]
        fault = FaultKind.SESSION_ADDRESS_TAKEN.report("taken", certain=False, subject=seen[-1])
        cluster.world.lan["gw-a"] = NodeReport("i-gw-a", True, faults=(fault,))
        found = await cluster.settle(WEB)
    assert (sorted(seen), found) == (["10.10.0.200", "10.10.0.201"], {"web": ()})


async def test_in_a_folder_only_pools_that_ask_get_an_address():
    """`bgplb expose range` sets the same field, and promises to change no existing pool."""
    cluster = Cluster()
    cluster.leader.offer(group(session_ranges=("10.10.0.200/31",)), WEB, replace(MAIL, keep_connections=True))
    assert list(map(len, (await cluster.settle(WEB, MAIL)).values())) == [0, 1]


@pytest.mark.parametrize(
    "fields",
    [
        {"keep_connections": False},
        {"spread": 2},
        {"per_edge": True},
        {"locator": "fcbb:bb00::/48"},
        {"forwards": (Forward("192.0.2.1", "tcp", 25, 25, "10.10.0.25", 25, masquerade=False),)},
        {"session_addresses": ("10.10.0.50",)},
    ],
)
def test_pools_that_cannot_use_an_address_get_none_and_are_no_problem(fields):
    assert assigned((RANGE,), replace(WEB, **fields)) == session_ranges.Assignment({}, ())


def test_an_own_address_stays_when_it_is_removed_from_the_manifest_unless_another_pool_declares_it():
    stored = [replace(WEB, session_addresses=("10.10.0.207",))]
    assert assigned((RANGE,), WEB, stored=stored).addresses == {"web": ("10.10.0.207",)}
    heir = replace(MAIL, session_addresses=("10.10.0.207",))
    assert assigned((RANGE,), WEB, heir, stored=stored).addresses["web"] != ("10.10.0.207",)


def test_without_stored_specs_the_choice_depends_neither_on_the_order_nor_usually_on_other_pools():
    ranges, pools = ("10.10.0.100-10.10.0.199",), numbered(5)
    together = assigned(ranges, *pools).addresses
    assert assigned(ranges, *reversed(pools)).addresses == together
    assert {pool.name: assigned(ranges, pool).addresses[pool.name] for pool in pools} == together


def test_a_thousand_pools_fill_a_range_without_a_duplicate():
    found = assigned(("10.10.0.0/22",), *numbered(1020))
    assert len(set(found.addresses.values())) == 1016, "all but .0 and .255"
    assert len(found.unserved) == 4


def test_only_host_addresses_of_the_gateways_lan_are_used():
    lan = (Lan("home", ("gw-a", "gw-b"), ("10.10.0.0/25",)),)
    assert assigned(("10.10.0.126-10.10.0.200",), WEB, MAIL, lans=lan) == session_ranges.Assignment(
        {"mail": ("10.10.0.126",)}, ((4, "web"),)
    )


def test_a_pool_that_may_fail_over_to_another_lan_is_not_tied_to_one():
    lans = Lan("home", ("gw-a",), ("10.10.0.0/24",)), Lan("cabin", ("gw-b",), ("10.20.0.0/24",))
    found = assigned(("10.10.0.200", "10.20.0.200"), WEB, replace(MAIL, lan="cabin"), lans=lans)
    assert found == session_ranges.Assignment({"mail": ("10.20.0.200",)}, ())
