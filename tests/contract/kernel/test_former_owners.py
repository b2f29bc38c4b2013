"""After a planned move, the edge keeps each open connection on the gateway that answered it."""

import asyncio
import socket
import struct
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from dataplane.sync import liveness
from fsm.records import EdgePool, Plan
from fsm.records.finishing import FormerOwner, PoolPorts
from orchestrator.edge import keeper
from tests.contract.kernel.moving_site import (
    CLIENTS,
    KINDS,
    OTHER_PORT,
    PORT,
    PREFIXES,
    SERVICES,
    Flow,
    ask,
    hosts,
    site,
)
from tests.support.agents.edge_world import die
from tests.support.kernel.namespaces import socket_in
from tests.support.waiting import eventually

__all__ = ["hosts", "site"]
pytestmark = [pytest.mark.root, pytest.mark.slow]
TCP, UDP = KINDS
layouts = pytest.mark.parametrize("mapped", [True, False], ids=["mapped", "routed"])


def gateways(flows):
    """Who has answered each flow so far."""
    return {"".join(dict.fromkeys(flow.answers)) for flow in flows}


@asynccontextmanager
async def traffic(site, flows, *, opening=False):
    """Keep `flows` busy. With `opening`, new ones join them all the time."""
    is_running = True

    async def use(flow):
        while is_running and await flow.ask() not in ("reset", "silent"):
            await asyncio.sleep(0.01)

    async def open_more():
        for number in range(300):
            if is_running:
                flows.append(await site.flow(version=(4, 6)[number % 2], client=number % len(CLIENTS)).connect())
                group.create_task(use(flows[-1]))

    async with asyncio.TaskGroup() as group:
        for work in [*map(use, flows), *([open_more()] if opening else [])]:
            group.create_task(work)
        yield
        is_running = False
    await ask(flows)


@layouts
async def test_open_connections_stay_until_they_end_and_new_ones_go_to_the_new_owner(site, mapped, monkeypatch):
    monkeypatch.setattr(keeper, "FORGET_AFTER_S", 2)  # the search for lost connections reads the stamps
    monkeypatch.setattr(liveness, "IDLE_STREAM_S", 2)
    monkeypatch.setattr(liveness, "IDLE_EXCHANGE_S", 2)
    async with site.running():
        await site.start(mapped=mapped)
        before, idle, busy = (
            site.on("edge", "nft -st list ruleset | sort; ip rule"),
            await site.open(),
            await site.open(KINDS),
        )
        assert liveness.is_tracking(4) == liveness.is_tracking(6) == mapped
        async with traffic(site, busy):
            await site.move("b")
            early = await site.open()
            await site.settled()
            new = await site.open(KINDS)
            await site.counts({"a": 6})
            assert await ask(idle) == ["a", "a"]
        assert await ask(busy[2:], size=5000) == ["a", "a"], "fragments"
        assert not site.report().lingering and await site.may_send() == {"a", "b"}

        async with traffic(site, [*early, *new]):
            for flow in (*idle, *busy[:2]):
                flow.socket.close()
            await site.counts({"a": 0})
            await site.settled()
        assert (gateways(busy), gateways([*early, *new]), site.resets_sent()) == ({"a"}, {"b"}, 0)
        assert site.report().remaining[0].ended == 0
        assert await site.may_send() == {"b"} and not site.leftovers()
        assert site.on("edge", "nft -st list ruleset | sort; ip rule") == before, "packets cost what they did"
        await eventually(lambda: not any(flow.mark for flow in liveness.all_flows()), "the stamps go")
        assert await ask(new) == ["b"] * 4
        assert [event for event, _ in site.logged] == ["former owner fenced off"], "its own removals are no drift"


@layouts
async def test_no_packet_goes_astray_in_a_chain_of_moves_and_back_while_connections_open(site, mapped):
    async with site.running():
        await site.start(mapped=mapped)
        flows, idle = await site.open(), {"a": await site.open()}
        for target in "bcab":
            opened = []
            async with traffic(site, flows), traffic(site, opened, opening=True):
                await eventually(lambda opened=opened: opened, "the first connection")
                await site.move(target)
            flows += opened[:2] + opened[-2:]
            assert gateways(opened) <= set("abc")
            idle.setdefault(target, []).extend(await site.open())
        await site.settled()
        assert {name: set(await ask(each)) for name, each in idle.items()} == {name: {name} for name in "abc"}
        assert set(await ask(site.flows)) == gateways(site.flows) == set("abc") and site.resets_sent() == 0
        await site.counts({name: sum(flow.answers[0] == name for flow in site.flows) for name in "ac"})


@layouts
async def test_a_handshake_in_progress_stays_and_a_reused_port_gets_the_new_owner(site, mapped):
    async with site.running():
        await site.start(mapped=mapped)
        anchor, closed = await site.open(), await site.flow(source_port=4000).connect()
        vanished = await site.flow(source_port=4001).connect()
        assert await ask([closed, vanished]) == ["a", "a"]
        site.on("client", "nft 'table inet t { chain c { type filter hook input priority 0; tcp flags syn drop; }; }'")
        halves = [asyncio.create_task(site.flow(version=version).connect()) for version in (4, 6)]
        await eventually(lambda: site.on("a", "ss -Htn state syn-recv").count("\n") == 2, "both handshakes")
        site.on("client", "nft 'table inet u { chain c { type filter hook output priority 0; tcp flags syn drop; }; }'")
        async with traffic(site, anchor):
            await site.move("b")
            site.on("client", "nft delete table inet t")
            assert await ask(await asyncio.gather(*halves)) == ["a", "a"]
        site.on("client", "nft delete table inet u")
        assert await ask([closed, vanished]) == ["a", "a"]
        closed.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        vanished.socket.setsockopt(socket.IPPROTO_TCP, 19, 1)  # TCP_REPAIR: it closes without a packet
        for flow, port in ((closed, 4000), (vanished, 4001)):
            flow.socket.close()
            assert await (await site.flow(source_port=port).connect()).ask() == "b"


@layouts
async def test_portable_traffic_follows_the_pool_and_then_stays_if_it_cannot_follow_the_next_move(site, mapped):
    portable = tuple(PoolPorts(prefix, "udp", OTHER_PORT, OTHER_PORT) for prefix in PREFIXES)
    async with site.running():
        await site.start(mapped=mapped)
        staying, following = await site.open(KINDS), await site.open([UDP], port=OTHER_PORT)
        staying += await site.open(port=OTHER_PORT)
        async with traffic(site, staying), traffic(site, following):
            await site.move("b", portable=portable)
            await site.counts({"a": 6})
            former = (*site.commands["web"].former, FormerOwner("b", 3, 600, keeps_all=True))
            await site.move("c", former=former)
            await site.counts({"a": 6, "b": 2})
        assert (gateways(staying), gateways(following)) == ({"a"}, {"ab"})
        await site.command(former=(replace(former[0], keeps_udp=False), former[1]))
        await site.settled()
        assert await ask([*staying, *following]) == list("aaccaabb")
        await site.counts({"a": 4, "b": 2})


@layouts
async def test_a_flow_whose_replies_have_moved_to_the_owner_follows_them(site, mapped):
    """So do those of a session address, in a pool that has other connections too."""
    async with site.running():
        await site.start(mapped=mapped)
        site.on("a", f"ip link add lan0 up type veth peer name lan0 netns {site.hosts['b']}")
        site.on("b", "ip link set lan0 up; sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1")
        for service, (a, b, length) in zip(
            SERVICES, (("10.1.0.1", "10.1.0.2", 24), ("fd01::1", "fd01::2", 64)), strict=True
        ):
            site.on("a", f"ip address add {a}/{length} dev lan0; ip route add default via {b} table 9")
            site.on(
                "b", f"ip address add {b}/{length} dev lan0; ip address del {service}/{128 if ':' in a else 32} dev lo"
            )
            site.on("b", f"ip route add {service} via {a}")
        staying, following = await site.open(KINDS), await site.open(KINDS, port=OTHER_PORT)
        async with traffic(site, staying), traffic(site, following):
            await site.move("b")
            await site.counts({"a": 8})
            site.on("a", f"for v in 4 6; do ip -$v rule add sport {OTHER_PORT} lookup 9; done")
            await site.counts({"a": 4})
        assert gateways([*staying, *following]) == {"a"}


@layouts
async def test_icmp_errors_reach_the_gateway_that_has_the_flow(site, mapped):
    async with site.running():
        await site.start(mapped=mapped)
        flows = {"a": await site.open([UDP]), "b": await site.open([UDP], port=OTHER_PORT)}
        async with traffic(site, flows["a"]):
            await site.move("b", portable=tuple(PoolPorts(each, "udp", OTHER_PORT, OTHER_PORT) for each in PREFIXES))
            await site.settled()
        flows["b"] += await site.open([UDP])
        rule = "table inet t { chain c { type filter hook input priority 0; udp sport 80-81 reject; }; }"
        site.on("client", f"sysctl -qw net.ipv4.icmp_ratelimit=0 net.ipv6.icmp.ratelimit=0; nft '{rule}'")
        await ask([*flows["a"], *flows["b"]], timeout_s=0.1)

        def errors(name):
            listing = site.on(name, "nstat -asz IcmpInDestUnreachs Icmp6InDestUnreachs").splitlines()[1:]
            return [int(line.split()[1]) for line in listing]

        await eventually(lambda: sum(errors("a") + errors("b")) >= 6, "all errors")
        assert (errors("a"), errors("b")) == ([1, 1], [2, 2])


@pytest.mark.parametrize(
    "hook", ["", "prerouting priority raw", "prerouting priority filter + 10", "forward priority 0"]
)
async def test_a_former_owner_answers_only_its_own_flows_also_beside_a_vpn_and_a_reverse_path_filter(site, hook):
    async with site.running():
        await site.start()
        if hook:
            vpn = "chain vpn { type filter hook prerouting priority mangle; meta mark set ct mark; }"
            rule = "meta l4proto { tcp, udp } fib saddr . mark . iif oif missing drop"
            site.on("edge", f"nft 'table inet fw {{ {vpn}; chain c {{ type filter hook {hook}; {rule}; }}; }}'")
        old = await site.open(KINDS)
        async with traffic(site, old):
            await site.move("b")
            await site.settled()
            new = await site.open(KINDS)
        assert (gateways(old), gateways(new)) == ({"a"}, {"b"})
        for flow, service in zip(new[2:], SERVICES, strict=True):
            for name, source_port in (("a", PORT), ("a", 5000), ("b", PORT)):  # b's flow, and one of its own
                with socket_in(site.hosts[name], flow.socket.family, socket.SOCK_RAW, socket.IPPROTO_UDP) as raw:
                    raw.bind((service, 0))
                    if ":" in service:
                        raw.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_CHECKSUM, 6)
                    address, port, *_ = flow.socket.getsockname()
                    raw.sendto(struct.pack("!4Hc", source_port, port, 9, 0, name.encode()), (address, 0))
            assert await asyncio.wait_for(asyncio.get_running_loop().sock_recv(flow.socket, 9), 10) == b"b"
        await eventually(lambda: "packets 4 " in site.on("edge", "nft list chain inet bgplb kept_from0"), "four drops")


async def test_a_segment_outside_its_window_reaches_no_former_owner(site):
    """https://github.com/kubernetes/kubernetes/issues/117924"""
    async with site.running():
        await site.start()
        old = await site.open()
        async with traffic(site, old):
            await site.move("b")
            await site.settled()
            new = await site.open()
        rule = "type filter hook output priority 0; tcp flags psh quota until 100 bytes tcp sequence set {}"
        for flow in new:
            flow.socket.setsockopt(socket.IPPROTO_TCP, 19, 1)  # TCP_REPAIR, to read the send queue's number
            flow.socket.setsockopt(socket.IPPROTO_TCP, 20, 2)
            stray = (flow.socket.getsockopt(socket.IPPROTO_TCP, 21) + 2**30) % 2**32
            flow.socket.setsockopt(socket.IPPROTO_TCP, 19, -1)
            site.on("client", f"nft 'flush ruleset; table inet t {{ chain c {{ {rule.format(stray)}; }}; }}'")
            assert await flow.ask() == "b"
        assert site.resets_sent() == 0 and "CLOSE" not in site.on("edge", "conntrack -L -p tcp")


async def test_connections_stay_where_conntrack_picks_none_up(site):
    async with site.running():
        await site.start()
        site.on("edge", "sysctl -qw net.netfilter.nf_conntrack_tcp_loose=0")
        old = await site.open()
        await site.move("b")
        await site.settled()
        assert (await ask(old), await ask(await site.open())) == (["a", "a"], ["b", "b"])


@layouts
async def test_the_edges_own_connections_stay_too(site, mapped):
    async with site.running():
        await site.start(mapped=mapped)

        async def connected():
            flows = [Flow(None, (any_, 0), site.flow(version=v).target, TCP) for v, any_ in ((4, ""), (6, "::"))]
            site.flows += flows
            return [await flow.connect() for flow in flows]

        old = await connected()
        async with traffic(site, old):
            await site.move("b")
            await site.settled()
        assert (gateways(old), await ask(await connected())) == ({"a"}, ["b", "b"])


@layouts
async def test_a_shard_moves_alone_and_back(site, mapped):
    async with site.running():
        await site.start(mapped=mapped, owners=("a", "a", "b"))
        flows = await site.open(clients=len(CLIENTS))
        first = [flow.answers[0] for flow in flows]
        async with traffic(site, flows):
            await site.move("c", "web.1")
            await site.move("a", "web.2")
            await site.settled()
            new = await site.open(clients=len(CLIENTS))
            moves = [old + flow.answers[0] for old, flow in zip(first, new, strict=True)]
            assert set(moves) == {"aa", "ac", "ba"}
            await site.counts({"a": moves.count("ac")}, "web.1")
            await site.counts({"b": moves.count("ba")}, "web.2")
            async with traffic(site, new):
                await site.move("b", "web.2")
                await site.settled()
        assert gateways([*flows, *new]) == set("abc") and site.resets_sent() == 0

        await site.command("web.1", former=())
        await site.settled()
        assert await ask(flows) == ["reset" if move == "ac" else move[0] for move in moves]
        assert await site.may_send() == set("abc"), "each still has a shard"


@layouts
async def test_connections_stay_while_the_number_of_shards_rises_and_falls(site, mapped):
    def former(epoch, *gateways):
        return tuple(FormerOwner(name, epoch, 600) for name in gateways)

    async def add_shard(index, owner, *earlier):
        await site.command(spread=index + 1)
        command = EdgePool((), owner, 1, shard=index, former=former(1, *earlier))
        site.deliver((f"web.{index}", command))
        await site.confirmed(command, f"web.{index}")
        await site.settled()
        return await site.open(clients=len(CLIENTS))

    async with site.running():
        await site.start(mapped=mapped)
        quiet, flows = [await site.open(clients=len(CLIENTS)) for _ in range(2)]
        async with traffic(site, flows):
            of_two = await add_shard(1, "b", "a")
            of_three = await add_shard(2, "c", "a", "b")
            await site.command(spread=1, epoch=2, former=former(2, "b", "c"))
            await site.settled()
        assert [gateways(each) for each in (flows, of_two, of_three)] == [{"a"}, {"a", "b"}, {"a", "b", "c"}]
        old = [*quiet, *of_two, *of_three]
        assert await ask(old) == [flow.answers[0] for flow in old]
        assert (gateways(await site.open(clients=len(CLIENTS))), site.resets_sent()) == ({"a"}, 0)


async def test_a_former_owners_reset_reaches_its_client_of_a_spread_pool(site):
    async with site.running():
        await site.start(mapped=True, owners=("a", "b"))
        flows = [flow for flow in await site.open(clients=len(CLIENTS)) if flow.answers == ["b"]]
        await site.move("c", "web.1")
        await site.settled()
        site.on("b", "nft 'table inet t { chain c { type filter hook input priority 0; reject with tcp reset; }; }'")
        assert set(await ask(flows)) == {"reset"}


@layouts
@pytest.mark.parametrize("standby", ["c", "a"])
async def test_the_new_owner_fails_over_while_the_former_one_finishes(site, mapped, standby):
    async with site.running() as agent:
        await site.start(mapped=mapped)
        old, losses = await site.open(), []
        agent.keeper.on_lost = losses.extend
        async with traffic(site, old):
            await site.move("b", plan=(Plan(standby, 3, 2),))
            lost = await site.open()
            await site.settled()
            die(site, "b")
            await site.confirmed(replace(site.commands["web"], owner=standby, epoch=3))
            new = await site.open()
            await site.settled()
        assert (gateways(old), gateways(new), await ask(lost)) == ({"a"}, {standby}, ["reset"] * 2)
        assert [loss.gateway for loss in losses] == ["b"] and await site.may_send() == {"a", standby}
        await site.counts({"a": 2} if standby == "c" else {})


@pytest.mark.parametrize("cause", ["death", "limit", "command"])
async def test_a_former_owner_is_fenced_off_and_its_connections_are_declared_lost(site, cause, monkeypatch):
    monkeypatch.setattr(liveness, "IDLE_EXCHANGE_S", 30)
    async with site.running() as agent:
        await site.start(mapped=True)
        old, losses = await site.open(KINDS), []
        agent.keeper.on_lost = losses.extend
        await site.move("b", limit_s=4 if cause == "limit" else 600)
        new = await site.open(KINDS)
        async with traffic(site, new):
            await site.counts({"a": 4})
            if cause == "death":
                die(site, "a")
            elif cause == "command":
                await site.command(former=())
            await eventually(lambda: losses, "the loss")
            assert await site.may_send() == {"b"}
            index = agent.keeper.index(loss.share for loss in losses)
            placed = [each.gateway for each in map(index.place, liveness.all_flows()) if each]
            assert [loss.gateway for loss in losses] == ["a"] and sorted(placed) == list("aaaabbbb")
            assert await ask(old) == ["reset", "reset", "b", "b"]
            await site.settled()
        assert gateways(new) == {"b"} and not site.leftovers()
        assert [(x.connections, x.ended) for x in site.report().remaining] == ([] if cause == "command" else [(0, 4)])


@layouts
async def test_connections_stay_through_a_restart_and_a_flush(site, mapped):
    async with site.running():
        await site.start(mapped=mapped)
        old = await site.open()
        await site.move("b")
        new = await site.open()
        await ask(old)
        await site.settled()
    async with traffic(site, [*old, *new]), site.running():
        await site.counts({"a": 2})
        new += await site.open()
        for _ in range(3):
            site.on("edge", "nft flush ruleset")
            assert await ask(await site.open()) == ["b", "b"]
            await site.settled()
        await site.counts({"a": 2})
    assert (gateways(old), gateways(new)) == ({"a"}, {"b"})


async def test_after_a_rollback_or_a_reboot_no_flow_goes_to_the_former_owner(site):
    """Both remove the policy rules, and let connections begin without a stamp."""
    async with site.running():
        await site.start(mapped=True)
        await site.open()
        await site.move("b")
    site.on("edge", "for v in 4 6; do ip -$v rule del table 100772000; done; nft flush chain inet bgplb kept_stamps")
    unstamped = await site.open()
    async with site.running():
        await site.counts({"a": 0})
        site.deliver(base=site.base)
        await site.settled()
        assert await ask(unstamped) == ["b", "b"] and await site.may_send() == {"b"} and not site.leftovers()
