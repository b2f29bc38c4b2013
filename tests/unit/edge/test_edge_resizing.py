"""After every single write of an edge, the addresses that stay in a resized pool still have their path."""

from contextlib import contextmanager
from ipaddress import ip_address, ip_network

import pytest

from fsm.records import Plan
from orchestrator.edge.routes import REVERSE_PATH_METRIC
from orchestrator.edge.spread import ClientSpreader
from orchestrator.edge.steering import Steering
from tests.support.agents.edge_pools import armed
from tests.support.agents.edge_world import command, die, serving
from tests.support.agents.fakes import MAIL, PARKING, WEB, key_of, make_tunnel_config
from tests.support.waiting import eventually
from tests.unit.edge.edge_shards import apply, shard, spread

SERVICE, DEVICES = "192.0.2.10", {"gw-a": "bgplb-g0", "gw-b": "bgplb-g1"}
WIDE, WIDER, NARROW, HALVES = ("192.0.2.0/25",), ("192.0.2.0/24",), ("192.0.2.0/28",), ("192.0.2.0/27", "192.0.2.32/27")
SIZES = {
    "widened twice": (WIDE, WIDER),
    "shrunk": (NARROW,),
    "split and joined": (HALVES, WEB),
    "there and back": (WIDER, WIDE, WEB, WIDE, NARROW, WIDER),
}


def match(prefixes, address):
    """The length of the longest match, or -1."""
    return max((net.prefixlen for net in map(ip_network, prefixes) if ip_address(address) in net), default=-1)


def senders(world, address=SERVICE):
    allowed = world.wireguard.allowed
    return {
        n for n, d in DEVICES.items() if match(allowed(d, key_of(n)), address) > match(allowed(d, PARKING), address)
    }


def path(world, address):
    """The address's interface in each routing table, and the gateways that WireGuard gives it to."""
    routes = sorted(world.kernel.state.routes, key=lambda route: (match([route.prefix], address), -(route.metric or 0)))
    return {r.table: r.device for r in routes if match([r.prefix], address) > 0}, senders(world, address)


@contextmanager
def recorded(world, address=SERVICE):
    """Yield a list of the different paths, sampled after each route and each peer that is written."""
    seen = [path(world, address)]

    def one_by_one(write):
        async def written(*arguments):
            for each in arguments[-1]:
                await write(*arguments[:-1], [each])
                if (now := path(world, address)) != seen[-1]:
                    seen.append(now)

        return written

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(world.wireguard, "update", one_by_one(world.wireguard.update))
        patch.setattr(world.kernel.kernel, "apply", one_by_one(world.kernel.kernel.apply))
        yield seen


@pytest.mark.parametrize("sizes", SIZES.values(), ids=SIZES)
@pytest.mark.parametrize(("site", "shards"), [(serving, 1), (spread, 3)])
async def test_a_resized_pool_keeps_its_path_and_gives_up_the_other_addresses(world, site, shards, sizes):
    async with site(world) as agent:
        with recorded(world) as seen:
            for epoch, prefixes in enumerate(sizes, 10):
                await apply(world, ("web", command("gw-a", epoch, prefixes, spread=shards)))
                assert {r.prefix for r in world.kernel.state.routes if r.prefix.startswith("192.0.2.")} == set(prefixes)
                for address in (f"192.0.2.{n}" for n in (20, 40, 100, 200)):
                    assert senders(world, address) == (senders(world) if match(prefixes, address) > 0 else set())
                assert world.report().installed
                await agent.runtime.reconcile()
        assert len(seen) == 1 and all(seen[0])


async def test_the_routes_of_last_resort_never_steer_a_widened_ipv6_pool(world):
    async with serving(world) as agent:
        agent.runtime.controllers += (ClientSpreader(world.config, agent),)
        world.deliver(base=make_tunnel_config("edge", "edge-1", ("2001:db8:2::/63",)))
        await apply(world, ("web", command("gw-b", 2, ("2001:db8:2::/64",), spread=2)))
        await apply(world, shard(1, "gw-b", 3))
        await agent.runtime.reconcile()
        assert sum(route.metric == REVERSE_PATH_METRIC for route in world.kernel.state.routes) == 1
        with recorded(world, "2001:db8:2::10") as seen:
            await apply(world, ("web", command("gw-b", 4, ("2001:db8:2::/63",), spread=2)))
            await agent.runtime.reconcile()
        assert len(seen) == 1 and set(seen[0][0].values()) == {DEVICES["gw-b"]}


async def test_a_restarted_agent_keeps_the_old_prefix_until_the_pool_fails_over(world):
    wide = command("gw-a", 2, WIDE, plan=(Plan("gw-b", 3, 2),))
    async with serving(world):
        await apply(world, ("web", wide))
    with recorded(world) as seen:
        async with world.running():
            await apply(world, ("web", wide))
            assert len(seen) == 1
            await apply(world, ("web", command("gw-b", 3, WIDE)))
    assert [sending for _, sending in seen] == [{"gw-a"}, set(), {"gw-b"}, {"gw-b"}]


async def test_a_widened_pool_fails_over_and_back_before_a_reconcile_pass_has_tidied_up(world, monkeypatch):
    async def skipped(*_):
        pass

    async with armed(world):
        await apply(world, ("web", command("gw-b", 10)))
        await apply(world, ("web", command("gw-a", 11)))  # this parks the narrow prefix on gw-b's tunnel
        monkeypatch.setattr(Steering, "sync_allowed_ips", skipped)
        await apply(world, ("web", command("gw-a", 12, WIDE, plan=(Plan("gw-b", 13, 12),))))
        die(world)
        await world.confirmed(command("gw-b", 13))
        assert senders(world) == {"gw-b"}
        await apply(world, ("web", command("gw-a", 14, WIDE)))
        assert senders(world) == {"gw-a"}


@pytest.mark.parametrize("prefixes", [WIDE, NARROW])
async def test_resizing_does_not_cut_a_planned_move_short(world, prefixes):
    async with serving(world) as agent:
        with world.lingering():
            for each in (command("gw-b", 2, planned=True), command("gw-b", 3, prefixes, planned=True)):
                world.deliver(("web", each))
                await world.confirmed(each)
                await agent.runtime.reconcile()
                assert senders(world) == {"gw-a", "gw-b"}
        await eventually(lambda: senders(world) == {"gw-b"}, "the end of the move")


async def test_a_part_that_goes_to_another_pool_never_has_two_senders(world):
    async with serving(world):
        await apply(world, ("web", command("gw-a", 2, WIDE)))
        with recorded(world) as seen:
            await apply(world, ("web", command("gw-a", 3, MAIL)), ("mail", command("gw-b", 4, WEB)))
        assert all(len(sending) < 2 for _, sending in seen)
        assert (senders(world), senders(world, "192.0.2.100")) == ({"gw-b"}, {"gw-a"})
