"""Behaviour that needs two real BIRDs and a real kernel."""

import asyncio
import json
import socket
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest

from birdctl.apply import Applier
from birdctl.client import BirdClient
from birdctl.commands import BfdSession, Bird
from birdctl.render import Announcements, PoolAnnouncement, edge_text, gateway_text
from dataplane.diff import DeleteAddress
from dataplane.host.atomic_file import write_for_bird
from dataplane.host.namespace import in_namespace
from dataplane.model import Address
from dataplane.netlink.netlink import Netlink
from orchestrator.edge.bgp import RoutePoller
from tests.contract.bird.gateways import LoopClock, RealGateway, same_timestamp, until_seen, until_up
from tests.contract.bird.pair import (
    EDGE_SESSION,
    GATEWAY_SESSION,
    LOCAL_4,
    LOCAL_6,
    POOL_4,
    POOL_6,
    POOL_B,
    PROBES,
    START_S,
    Pair,
    Side,
)
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.smoke, pytest.mark.root]
WEB = PoolAnnouncement("web-1", (POOL_4, POOL_6), announced=True)


@pytest.fixture
async def real(pair: Pair) -> AsyncIterator[RealGateway]:
    """Both BIRDs run, the session is up."""
    pair.start("edge")
    gateway = RealGateway(pair)
    await gateway.start()
    await until_seen(gateway, set(PROBES))
    yield gateway
    await gateway.close()


@pytest.fixture
async def edge(pair: Pair, real: RealGateway) -> AsyncIterator[Bird]:
    client = BirdClient(pair.socket_path("edge"), timeout_s=10)
    yield Bird(client)
    await client.close()


@pytest.fixture
async def applier(pair: Pair, real: RealGateway) -> AsyncIterator[Applier]:
    client = BirdClient(pair.socket_path("gw"), timeout_s=10)
    yield Applier(
        Bird(client),
        LoopClock(),
        config_file=real.config_file,
        announce_file=real.announce_file,
        write=write_for_bird,
        settle_s=10.0,
    )
    await client.close()


def signals(pair: Pair) -> set[str]:
    """Destinations in the edge's signal table, both IP versions."""
    found: set[str] = set()
    for version in ("-4", "-6"):
        # a table without a route does not exist for `ip`: list all and choose
        rows = json.loads(pair.ip("edge", "-json", version, "route", "show", "table", "all") or "[]")
        found |= {row["dst"] for row in rows if row.get("table") == "10177"}
    return found


async def until_signals(pair: Pair, present: set[str], absent: set[str]) -> None:
    await eventually(lambda: present <= (now := signals(pair)) and not absent & now, f"{present}", START_S, 0.05)


async def until_bfd(bird: Bird) -> BfdSession:
    async with asyncio.timeout(START_S):
        while True:
            for session in await bird.bfd_sessions():
                if session.up:
                    return session
            await asyncio.sleep(0.05)


async def test_bird_exports_signal_routes_only_to_the_signal_table(pair: Pair, edge: Bird, applier: Applier) -> None:
    own = pair.ip("edge", "route", "show", "table", "main")
    await until_signals(pair, {"10.78.0.1", "fd78::1"}, {str(POOL_4), str(POOL_6)})
    await applier.announce(Announcements((WEB,)))
    await until_signals(pair, {"10.78.0.1", "fd78::1", str(POOL_4), str(POOL_6)}, set())
    await applier.announce(Announcements((replace(WEB, announced=False),)))
    await until_signals(pair, {"10.78.0.1", "fd78::1"}, {str(POOL_4), str(POOL_6)})
    pair.kill("gw")
    await until_signals(pair, set(), {"10.78.0.1", "fd78::1"})
    assert pair.ip("edge", "route", "show", "table", "main") == own


async def test_pool_routes_outside_the_signal_table_are_found_by_polling(pair, real, edge, applier):
    async def polled(expected):
        async with asyncio.timeout(START_S):
            while [poller.announcers(str(prefix)) for prefix in WEB.prefixes] != [expected] * 2:
                await poller.poll()

    poller = RoutePoller(edge, LoopClock(), lambda: False, lambda _prefix: None, (errors := []).append)
    poller.set_gateways(["gw-a", "unknown"])
    pools, others = {str(POOL_4), str(POOL_6)}, {"10.78.0.1", "fd78::1", str(LOCAL_4), str(LOCAL_6)}
    await applier.announce(Announcements((WEB,)))
    await until_signals(pair, pools | others, set())
    session = [row for row in await edge.protocols() if row.name == EDGE_SESSION]
    config = replace(pair.edge_config(pair.folder / "extra.conf"), signal_only=PROBES)
    pair.config_file("edge").write_text(edge_text(config))
    await edge.configure()
    await until_signals(pair, others, pools)
    await polled(["gw-a"])
    assert errors[-1] == "", "a gateway that BIRD does not have yet is no error"
    assert same_timestamp(
        session[0].since, next(row.since for row in await edge.protocols() if row.name == EDGE_SESSION)
    )
    counters = await edge.import_counters(EDGE_SESSION)
    await asyncio.sleep(0.2)
    assert await edge.import_counters(EDGE_SESSION) == counters
    for announced in (False, True):
        await applier.announce(Announcements((replace(WEB, announced=announced),)))
        await polled(["gw-a"] * announced)
    pair.kill("gw")
    await until_signals(pair, set(), others)
    await polled([])


async def test_only_operator_routes_allowed_by_the_hooks_are_exchanged(real: RealGateway, edge: Bird) -> None:
    """`local_*` statics leave the gateway, others do not; the edge takes them by its import hook, in both versions."""
    await until_seen(real, {*PROBES, LOCAL_4, LOCAL_6})
    assert set(await edge.routes(EDGE_SESSION)) == {*PROBES, LOCAL_4, LOCAL_6}
    assert await edge.exported(EDGE_SESSION) == ()


async def test_edge_rejects_prefixes_outside_its_accept_list(pair: Pair, real: RealGateway, applier: Applier) -> None:
    stranger = PoolAnnouncement("stranger", (POOL_4.supernet(new_prefix=25),), announced=True)
    applied = await applier.announce(Announcements((WEB, stranger)))
    assert [pool.complete for pool in applied.pools] == [(GATEWAY_SESSION,)] * 2
    await until_seen(real, {POOL_4, POOL_6}, set(stranger.prefixes))


async def test_bfd_ends_a_silent_neighbour_long_before_the_hold_time(pair: Pair, real: RealGateway, edge: Bird) -> None:
    bfd = await until_bfd(edge)
    assert bfd.interface == pair.interface("edge")
    assert (bfd.interval_ms, bfd.timeout_ms) == (100, 1000)
    await until_signals(pair, {"10.78.0.1"}, set())
    real.freeze()
    await until_signals(pair, set(), {"10.78.0.1"})
    reply = await edge.client.command(f"show protocols all {EDGE_SESSION}")
    assert "BFD session down" in " ".join(line.text for line in reply.lines), "BFD ended it, not the hold timer"
    real.thaw()
    await until_seen(real, set(PROBES))


async def test_the_edge_can_send_bfd_less_often_than_the_gateway(pair: Pair, edge: Bird) -> None:
    before, config = await until_up(edge, EDGE_SESSION), pair.edge_config()
    await until_bfd(edge)
    applier = Applier(
        edge,
        LoopClock(),
        config_file=pair.config_file("edge"),
        announce_file=pair.folder / "edge" / "none",
        write=write_for_bird,
    )
    slow = replace(config.bfd, interval_ms=200, send_interval_ms=500)
    for bfd, timers in ((slow, (500, 2000)), (config.bfd, (100, 1000))):
        await applier.configure(edge_text(replace(config, bfd=bfd)))
        async with asyncio.timeout(START_S):
            while ((session := await until_bfd(edge)).interval_ms, session.timeout_ms) != timers:
                await asyncio.sleep(0.05)
    assert same_timestamp(await until_up(edge, EDGE_SESSION), before)


async def test_adding_a_pool_or_session_on_the_edge_keeps_existing_sessions(pair: Pair, edge: Bird) -> None:
    before = await until_up(edge, EDGE_SESSION)
    config = pair.edge_config()
    (session,) = config.sessions
    fewer = replace(session, accept=(*PROBES, POOL_B))
    other = replace(session, name="gw-b", interface="absent0")
    applier = Applier(
        edge,
        LoopClock(),
        config_file=pair.config_file("edge"),
        announce_file=pair.folder / "edge" / "none",
        write=write_for_bird,
    )
    for sessions in ((fewer,), (session, other), (session,)):
        assert (await applier.configure(edge_text(replace(config, sessions=sessions)))).changed
        assert same_timestamp(await until_up(edge, EDGE_SESSION), before)


async def test_changed_accept_list_takes_effect_without_a_session_reset(
    pair: Pair, real: RealGateway, edge: Bird, applier: Applier
) -> None:
    """The gateway announced first: the edge must ask again, without losing the session. And the other way round."""
    config = pair.edge_config()
    (session,) = config.sessions
    on_edge = Applier(
        edge,
        LoopClock(),
        config_file=pair.config_file("edge"),
        announce_file=pair.folder / "edge" / "none",
        write=write_for_bird,
    )
    await on_edge.configure(edge_text(replace(config, sessions=(replace(session, accept=PROBES),))))
    await applier.announce(Announcements((WEB,)))
    await until_seen(real, set(PROBES), {POOL_4})
    before = await until_up(edge, EDGE_SESSION)
    await on_edge.configure(edge_text(config))
    await until_seen(real, {*PROBES, POOL_4, POOL_6})
    wider = POOL_4.supernet()  # without a checksum, BIRD sees no difference between the two filters
    await applier.announce(Announcements((replace(WEB, prefixes=(wider, POOL_6)),)))
    await until_seen(real, {POOL_6}, {POOL_4, wider})
    await on_edge.configure(edge_text(replace(config, sessions=(replace(session, accept=(*PROBES, wider, POOL_6)),))))
    await until_seen(real, {wider, POOL_6})
    await on_edge.configure(edge_text(replace(config, sessions=(replace(session, accept=PROBES),))))
    await until_seen(real, set(PROBES), {wider, POOL_6})
    assert same_timestamp(await until_up(edge, EDGE_SESSION), before)


OPERATOR = """\
log stderr all;
router id 203.0.113.1;
protocol device operator_device { scan time 10; }
protocol bfd operator_bfd { interface "*" { interval 100 ms; multiplier 10; }; }
protocol bgp operator_transit {
    local 10.77.9.0 as 64512;
    neighbor 10.77.9.1 as 64601;
    bfd on;
    connect delay time 1; connect retry time 1; error wait time 1, 2;
    ipv4 { import all; export none; };
}
"""
TRANSIT = """\
protocol bgp local_transit {
    local 10.77.9.1 as 64601;
    neighbor 10.77.9.0 as 64512;
    strict bind on;
    bfd on;
    connect delay time 1; connect retry time 1; error wait time 1, 2;
    ipv4 { import none; export none; };
}
"""


def operators_bird(pair: Pair) -> None:
    """The operator's BIRD on the edge, with a transit session over a link of its own."""
    near, far = f"t{pair.run}", f"u{pair.run}"
    pair.ip("edge", "link", "add", near, "type", "veth", "peer", "name", far, "netns", pair.netns("gw"))
    ends: tuple[tuple[Side, str, int], ...] = (("edge", near, 0), ("gw", far, 1))
    for side, link, host in ends:
        pair.ip(side, "address", "add", f"10.77.9.{host}/31", "dev", link)
        pair.ip(side, "link", "set", link, "up")
    pair.config_file("other").write_text(OPERATOR)
    with pair.local_include.open("a") as include:
        include.write(TRANSIT)
        # the transit's end lives in the gateway's BIRD; its BFD needs the interface there
        timers = "interval 100 ms; multiplier 10;"
        include.write(f'protocol bfd local_bfd {{ strict bind on; interface "{far}" {{ {timers} }}; }}\n')


@pytest.mark.parametrize("ours_first", [True, False])
async def test_the_operators_bird_with_wildcard_bfd_keeps_its_sessions(pair: Pair, ours_first: bool) -> None:
    """Strict bind: both BIRDs of the edge hold BGP and BFD, whichever starts first, and over restarts."""
    operators_bird(pair)
    order: tuple[Side, ...] = ("edge", "other", "gw") if ours_first else ("other", "edge", "gw")
    for side in order:
        pair.start(side)
    ours = Bird(BirdClient(pair.socket_path("edge"), timeout_s=10))
    theirs = Bird(BirdClient(pair.socket_path("other"), timeout_s=10))
    try:
        await until_up(ours, EDGE_SESSION)
        since = await until_up(theirs, "operator_transit")
        assert str((await until_bfd(ours)).address) == "10.77.0.1"
        assert str((await until_bfd(theirs)).address) == "10.77.9.1"
        pair.kill("edge")
        pair.start("edge")
        await until_up(ours, EDGE_SESSION)
        bfd = await until_bfd(ours)
        await asyncio.sleep(2)  # twice the detection time of both
        assert same_timestamp(await until_up(theirs, "operator_transit"), since)
        assert [session.up for session in await theirs.bfd_sessions()] == [True]
        (again,) = await ours.bfd_sessions()
        assert same_timestamp(again.since, bfd.since)
    finally:
        await ours.client.close()
        await theirs.client.close()


async def test_bgp_session_survives_a_bird_include_change_but_resets_on_a_hold_time_change(
    pair: Pair, real: RealGateway, applier: Applier
) -> None:
    bird = Bird(BirdClient(real.socket_path, timeout_s=10))
    before = await until_up(bird, GATEWAY_SESSION)
    await applier.configure(gateway_text(replace(pair.gateway_config(), local_include=None)))
    assert same_timestamp(await until_up(bird, GATEWAY_SESSION), before)
    await applier.configure(gateway_text(replace(pair.gateway_config(), hold_time_s=20)))
    async with asyncio.timeout(START_S):
        while True:
            if not same_timestamp(await until_up(bird, GATEWAY_SESSION), before):
                break
            await asyncio.sleep(0.05)
    await until_seen(real, set(PROBES))
    await bird.client.close()


async def test_bgp_session_ends_with_its_leased_address_and_returns_with_it(pair: Pair, real: RealGateway) -> None:
    """Without renewal the address expires, which ends the session. A new lease restores it."""
    netlink = Netlink(pair.netns("gw"))
    end = Address(pair.interface("gw"), "10.77.0.1/31")
    try:
        await netlink.lease_address(end, None)  # as an agent in hold mode does at each start
        await netlink.lease_address(end, 3)
        await asyncio.sleep(1.0)
        assert "10.78.0.1" in signals(pair), "as long as it is lent, nothing changes"
        await netlink.lease_address(end, 3)
        await until_signals(pair, set(), {"10.78.0.1", "fd78::1"})
        assert end.cidr not in pair.ip("gw", "address", "show", "dev", end.device)
        await netlink.lease_address(end, 30)
        await until_seen(real, set(PROBES))
    finally:
        await netlink.close()


async def test_session_that_bird_disabled_after_a_bind_error_is_enabled_again(
    pair: Pair, real: RealGateway, applier: Applier
) -> None:
    """Here another socket causes the bind error. In production, the kernel's new address may not be ready yet."""
    netlink, bird = Netlink(pair.netns("gw")), Bird(BirdClient(pair.socket_path("gw"), timeout_s=10))
    end = Address(pair.interface("gw"), "10.77.0.1/31")

    async def until_state(wanted: str) -> None:
        async with asyncio.timeout(START_S):
            while [row.state for row in await bird.protocols() if row.name == GATEWAY_SESSION] != [wanted]:
                await asyncio.sleep(0.02)

    try:
        assert await applier.enable_sessions("edge-1") == (), "nothing is wrong"
        await netlink.apply([DeleteAddress(end)])
        await until_signals(pair, set(), {"10.78.0.1", "fd78::1"})
        await until_state("start")
        with in_namespace(pair.netns("gw")):
            in_the_way = socket.create_server(("0.0.0.0", 1179))
        with in_the_way:
            await netlink.lease_address(end, None)
            await until_state("down")
        await asyncio.sleep(2.5)  # longer than BIRD's connect retry and error wait times
        await until_state("down")
        assert await applier.enable_sessions("edge-1") == ("edge-1",)
        await until_seen(real, set(PROBES))
    finally:
        await netlink.close()
        await bird.client.close()
