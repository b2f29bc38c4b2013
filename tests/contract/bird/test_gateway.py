"""The contract of a gateway's BIRD, tested against both the real one and the fake."""

import asyncio
from collections import Counter
from dataclasses import replace
from ipaddress import ip_address, ip_network
from pathlib import Path

import pytest

from birdctl.apply import Applier
from birdctl.client import BirdClient
from birdctl.commands import Bird, Reconfigure
from birdctl.errors import BirdNotConverged, BirdRefused, BirdTimeout, BirdUnreachable
from birdctl.protocol import Reply
from birdctl.render import Announcements, PoolAnnouncement
from birdctl.replies import Code
from tests.contract.bird.gateways import (
    FakeGateway,
    Gateway,
    RealGateway,
    applier_for,
    same_timestamp,
    until_seen,
    until_up,
)
from tests.contract.bird.pair import GATEWAY_SESSION, POOL_4, POOL_6, POOL_B, PROBES

pytestmark = pytest.mark.early

DEADLINE_S = 0.5


def web(announced: bool, *more: PoolAnnouncement) -> Announcements:
    return Announcements((PoolAnnouncement("web-1", (POOL_4, POOL_6), announced), *more))


def pool_b(announced: bool) -> PoolAnnouncement:
    return PoolAnnouncement("b", (POOL_B,), announced)


async def session_since(bird: Bird) -> str:
    (session,) = [row for row in await bird.protocols() if row.name == GATEWAY_SESSION]
    assert session.up
    return session.since


async def test_announce_and_withdraw_reach_the_neighbour(gateway: Gateway, applier: Applier) -> None:
    first = await applier.announce(web(False))
    assert (first.changed, first.reloaded) == (True, True)
    await until_seen(gateway, set(PROBES), {POOL_4, POOL_6})

    up = await applier.announce(web(True))
    assert (up.changed, up.reloaded) == (True, False)
    assert [(pool.pool, pool.complete, pool.partial) for pool in up.pools] == [("web-1", (GATEWAY_SESSION,), ())]
    await until_seen(gateway, {*PROBES, POOL_4, POOL_6})
    again = await applier.announce(web(True))
    assert (again.changed, again.reloaded) == (False, False)
    down = await applier.announce(web(False))
    assert (down.changed, down.reloaded) == (True, False)
    assert [(pool.complete, pool.partial) for pool in down.pools] == [((), ())]
    await until_seen(gateway, set(PROBES), {POOL_4, POOL_6})


async def test_announcement_change_survives_a_bird_reconfigure(gateway: Gateway, applier: Applier, bird: Bird) -> None:
    """An external `configure` undoes neither a withdrawal nor an announcement made through the fast path."""
    for announced in (True, False, True):
        applied = await applier.announce(web(announced))
        await bird.configure_soft()
        present, absent = ({POOL_4, POOL_6}, set()) if announced else (set(), {POOL_4, POOL_6})
        await until_seen(gateway, set(PROBES) | present, absent)
        after = await applier.announce(web(announced))
        assert not after.changed
        assert after.pools == applied.pools
    assert not (gateway.announce_file.parent / "announce.conf.new").exists()


async def test_bird_disable_command_is_undone_by_configure(gateway: Gateway, applier: Applier, bird: Bird) -> None:
    """This behaviour makes the file the source of truth. If it changes, the fast path can be simplified."""
    await applier.announce(web(True))
    await bird.disable("bgplb_pool_web_1")
    await until_seen(gateway, {POOL_6}, {POOL_4})
    await bird.configure_soft()
    await until_seen(gateway, {POOL_4, POOL_6})


async def test_manual_change_in_bird_is_reverted(gateway: Gateway, bird: Bird) -> None:
    applier = applier_for(gateway, bird, settle_s=1.0)
    await applier.announce(web(True))
    await bird.disable("bgplb_pool_web_1")
    put_right = await applier.announce(web(True))
    assert (put_right.changed, put_right.reloaded) == (False, True)
    await until_seen(gateway, {POOL_4, POOL_6})


async def test_applier_detects_a_bird_restart_or_foreign_reconfigure(
    gateway: Gateway, applier: Applier, bird: Bird
) -> None:
    async def at_rest() -> None:
        """BIRD stamps a reconfiguration when it is over, which may be after it was read back."""
        async with asyncio.timeout(10):
            await applier.announce(web(True))
            while not await applier.is_unchanged():
                await asyncio.sleep(0.05)
                await applier.announce(web(True))

    assert not await applier.is_unchanged(), "nothing was read back yet"
    await at_rest()
    await asyncio.sleep(0.05)  # BIRD's timestamps have millisecond resolution
    await bird.configure_soft()
    async with asyncio.timeout(10):
        while await applier.is_unchanged():
            await asyncio.sleep(0.05)
    await at_rest()
    await gateway.kill()
    with pytest.raises(BirdUnreachable):
        await applier.is_unchanged()
    await gateway.start()
    await until_seen(gateway, {POOL_4, POOL_6})
    assert not await applier.is_unchanged()


async def test_enable_sessions_returns_those_it_enabled_and_tolerates_a_dead_bird(
    gateway: Gateway, applier: Applier, bird: Bird
) -> None:
    assert await applier.enable_sessions() == ()
    assert await applier.enable_sessions("edge-9") == (), "it does not know that one"
    await bird.disable(GATEWAY_SESSION)
    assert await applier.enable_sessions("edge-1") == ("edge-1",)
    assert await applier.enable_sessions("edge-1") == ()
    await gateway.kill()
    assert await applier.enable_sessions("edge-1") == ()


async def test_bird_reload_work_is_linear_in_the_number_of_pools(
    short_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Quadratic work would take seconds with a thousand pools."""
    gateway = FakeGateway(short_folder)
    await gateway.start()
    client = BirdClient(gateway.socket_path, timeout_s=10)
    applier = applier_for(gateway, Bird(client), settle_s=0.01)
    many = [PoolAnnouncement(f"p-{n}", (ip_network(f"198.18.0.{n}/32"),), True) for n in range(200)]
    named: Counter[str] = Counter()
    real = PoolAnnouncement.protocols

    def counted(self: PoolAnnouncement) -> tuple[str, ...]:
        named[self.pool] += 1
        return real(self)

    monkeypatch.setattr(PoolAnnouncement, "protocols", counted)
    wanted = Announcements(tuple(many))
    assert (await applier.announce(wanted)).reloaded
    await Bird(client).disable("bgplb_pool_p_7")
    assert (await applier.announce(wanted)).reloaded
    assert max(named.values()) < len(many) / 2
    await client.close()
    await gateway.kill()


async def test_adding_or_removing_a_pool_keeps_the_bgp_session_up(
    gateway: Gateway, applier: Applier, bird: Bird
) -> None:
    await applier.announce(web(True))
    before = await session_since(bird)
    added = await applier.announce(web(True, pool_b(True)))
    assert added.reloaded
    await until_seen(gateway, {POOL_4, POOL_6, POOL_B})
    await applier.announce(Announcements((pool_b(True),)))
    await until_seen(gateway, {POOL_B}, {POOL_4, POOL_6})
    assert same_timestamp(await session_since(bird), before)
    assert not [row for row in await bird.protocols() if "web" in row.name]
    assert POOL_4 not in await bird.exported(GATEWAY_SESSION)


async def test_hundreds_of_pools_are_announced_and_withdrawn_without_a_bird_reload(
    gateway: Gateway, applier: Applier
) -> None:
    """BIRD drops a connection that brings it more than a kilobyte of commands at once."""

    def many(announced: bool) -> Announcements:
        networks = [ip_network(f"198.18.{n // 256}.{n % 256}/32") for n in range(300)]
        return Announcements(tuple(PoolAnnouncement(f"p-{n}", (net,), announced) for n, net in enumerate(networks)))

    await applier.announce(many(False))
    for announced in (True, False, True):
        applied = await applier.announce(many(announced))
        assert (applied.changed, applied.reloaded) == (True, False)
        assert {pool.complete for pool in applied.pools} == ({(GATEWAY_SESSION,)} if announced else {()})


async def test_restarted_agent_adopts_birds_existing_announcements(
    gateway: Gateway, applier: Applier, bird: Bird
) -> None:
    await applier.announce(web(True))
    before = await session_since(bird)
    successor = applier_for(gateway, bird)
    taken = await successor.announce(web(True))
    assert (taken.changed, taken.reloaded) == (False, True)
    assert same_timestamp(await session_since(bird), before)
    await until_seen(gateway, {POOL_4, POOL_6})


async def test_without_an_announcement_file_nothing_is_announced(
    gateway: Gateway, applier: Applier, bird: Bird
) -> None:
    await applier.announce(web(True))
    await gateway.kill()
    gateway.announce_file.unlink()
    await gateway.start()
    await until_seen(gateway, set(PROBES), {POOL_4, POOL_6})
    assert not [row for row in await bird.protocols() if row.name.startswith("bgplb_pool")]


async def test_restarted_bird_announces_the_pools_last_saved_in_the_announcement_file(
    gateway: Gateway, applier: Applier
) -> None:
    await applier.announce(web(False, pool_b(False)))
    await applier.announce(web(True, pool_b(False)))
    await gateway.kill()
    await gateway.start()
    await until_seen(gateway, {POOL_4, POOL_6}, {POOL_B})


async def test_rejected_bird_config_leaves_the_last_good_one(gateway: Gateway, applier: Applier, bird: Bird) -> None:
    good = gateway.config_file.read_text()
    before = await session_since(bird)
    with pytest.raises(BirdRefused, match=r"bird\.conf:\d+:\d+") as caught:
        await applier.configure(good + "\nprotocol nonsense {}\n")
    assert caught.value.code == Code.CONFIGURATION_ERROR
    assert gateway.config_file.read_text() == good
    await bird.check()
    assert same_timestamp(await session_since(bird), before)
    assert (await applier.configure(good)).reloaded
    assert not (await applier.configure(good)).reloaded


async def test_pool_is_withdrawn_from_bgp_even_if_birds_config_is_broken(
    gateway: Gateway, applier: Applier, bird: Bird
) -> None:
    """Another file that BIRD includes is broken. The pool must still be withdrawn, and stay withdrawn."""
    await applier.announce(web(True, pool_b(True)))
    good = gateway.config_file.read_text()
    gateway.config_file.write_text(good + "\nprotocol nonsense {}\n")
    with pytest.raises(BirdRefused):
        await applier.announce(Announcements((pool_b(True),)))
    await until_seen(gateway, {POOL_B}, {POOL_4, POOL_6})
    gateway.config_file.write_text(good)
    await bird.configure_soft()
    await applier.announce(Announcements((pool_b(True),)))
    await until_seen(gateway, {POOL_B}, {POOL_4, POOL_6})


async def test_rejected_announcement_file_is_rolled_back(
    gateway: Gateway, applier: Applier, monkeypatch: pytest.MonkeyPatch
) -> None:
    await applier.announce(web(True))
    good = gateway.announce_file.read_text()
    monkeypatch.setattr("birdctl.apply.announcements_text", lambda _: "protocol nonsense {}\n")
    with pytest.raises(BirdRefused, match=r"announce\.conf:1:"):
        await applier.announce(web(True, pool_b(True)))
    assert gateway.announce_file.read_text() == good
    await until_seen(gateway, {POOL_4, POOL_6})


async def test_bird_config_check_reports_file_and_line_and_changes_nothing(gateway: Gateway, bird: Bird) -> None:
    await bird.check()
    bad = gateway.config_file.with_name("bad.conf")
    bad.write_text("router id 1.1.1.1;\nnonsense;\n")
    with pytest.raises(BirdRefused, match=r"bad\.conf:2"):
        await bird.check(bad)
    with pytest.raises(BirdRefused, match="No such file"):
        await bird.check(gateway.config_file.with_name("absent.conf"))
    assert await bird.configure_soft() in set(Reconfigure)


async def test_bird_enable_and_disable_report_what_changed(applier: Applier, bird: Bird) -> None:
    await applier.announce(web(False, pool_b(True)))
    assert await bird.enable("bgplb_pool_web_1", "bgplb_pool_b") == (True, False)
    assert await bird.disable("bgplb_pool_web_1", "bgplb_pool6_web_1") == (True, False)
    assert await bird.enable() == ()
    with pytest.raises(BirdRefused) as caught:
        await bird.enable("bgplb_pool_nobody", "bgplb_pool_web_1")
    assert caught.value.code == Code.NO_PROTOCOL_MATCHES
    # the later commands were still sent
    assert await bird.enable("bgplb_pool_web_1") == (False,)


async def test_bird_show_commands_are_parsed(bird: Bird, applier: Applier) -> None:
    status = await bird.status()
    assert status.version.startswith(("2.", "3."))
    assert status.router_id == "10.77.0.1"
    assert status.process
    assert status.last_reconfiguration
    rows = {row.name: row for row in await bird.protocols()}
    assert rows[GATEWAY_SESSION].kind == "BGP"
    assert rows[GATEWAY_SESSION].info.startswith("Established")
    assert rows["bgplb_probe"].kind == "Static"
    assert set(await bird.routes("bgplb_probe6")) == {PROBES[1]}
    assert set(PROBES) <= set(await bird.exported(GATEWAY_SESSION))
    await applier.announce(web(True))
    assert {POOL_4, POOL_6} <= set(await bird.exported(GATEWAY_SESSION))
    (session,) = await bird.bfd_sessions()
    assert session.address == ip_address("10.77.0.0")
    for call in (bird.exported, bird.routes):
        with pytest.raises(BirdRefused) as caught:
            await call("bgplb_nobody")
        assert caught.value.code == Code.PARSE_ERROR


async def test_a_session_that_is_down_exports_nothing(bird: Bird, applier: Applier) -> None:
    await applier.announce(web(True))
    await bird.disable(GATEWAY_SESSION)
    assert await bird.exported(GATEWAY_SESSION) == ()
    applied = await applier.announce(web(True))
    assert [(pool.announced, pool.complete, pool.partial) for pool in applied.pools] == [(True, (), ())]


async def test_a_frozen_bird_is_a_timeout_within_the_deadline_and_the_client_recovers(gateway: Gateway) -> None:
    client = BirdClient(gateway.socket_path, timeout_s=DEADLINE_S)
    await client.command("show status", timeout_s=10)
    gateway.freeze()
    with pytest.raises(BirdTimeout, match=f"{DEADLINE_S} s") as caught:
        await asyncio.wait_for(client.command('disable "bgplb_probe"'), 10)
    assert caught.value.sent
    # the kernel accepts the connection, but no greeting follows
    with pytest.raises(BirdTimeout) as caught:
        await client.command("show status")
    assert not caught.value.sent
    gateway.thaw()
    reply = await client.command("show status", timeout_s=10)
    assert reply.code == Code.STATUS
    await client.close()


async def test_bird_command_timeout_includes_time_in_the_queue(gateway: Gateway) -> None:
    client = BirdClient(gateway.socket_path, timeout_s=DEADLINE_S)
    await client.command("show status", timeout_s=10)
    gateway.freeze()
    first = asyncio.create_task(client.command("show status", timeout_s=30))
    outcomes = await asyncio.gather(*(client.command("show status") for _ in range(12)), return_exceptions=True)
    assert all(isinstance(outcome, BirdTimeout) and not outcome.sent for outcome in outcomes), outcomes
    assert not first.done(), "they timed out while it was still ahead of them"
    gateway.thaw()
    assert (await first).code == Code.STATUS
    await client.close()


async def test_a_killed_bird_in_mid_command_is_unreachable_and_indeterminate(gateway: Gateway) -> None:
    client = BirdClient(gateway.socket_path, timeout_s=10)
    await client.command("show status")
    gateway.freeze()
    asked = asyncio.create_task(client.command("show protocols"))
    await asyncio.sleep(0.05)
    await gateway.kill()
    with pytest.raises(BirdUnreachable) as caught:
        await asked
    assert caught.value.sent
    with pytest.raises(BirdUnreachable) as caught:
        await client.command("show protocols")
    assert not caught.value.sent
    await gateway.start()
    gateway.thaw()
    assert (await client.command("show status")).code == Code.STATUS
    await client.close()


async def test_bird_process_identity_changes_only_on_restart(gateway: Gateway) -> None:
    """BIRD's timestamps cannot identify it, because they sometimes differ between two replies."""
    first = Bird(BirdClient(gateway.socket_path))
    processes = {(await first.status()).process for _ in range(20)}
    second = Bird(BirdClient(gateway.socket_path))
    processes.add((await second.status()).process)
    await first.configure_soft()
    processes.add((await first.status()).process)
    assert len(processes) == 1
    await gateway.kill()
    await gateway.start()
    assert (await first.status()).process not in processes
    assert (await first.status()).process == (await second.status()).process
    await first.client.close()
    await second.client.close()


async def test_bird_client_reconnects_after_a_restart_without_losing_a_command(gateway: Gateway, bird: Bird) -> None:
    first = await bird.status()
    await gateway.kill()
    await gateway.start()
    assert (await bird.status()).router_id == first.router_id


async def test_reply_to_a_cancelled_bird_command_is_not_returned_to_the_next_command(
    gateway: Gateway, bird: Bird
) -> None:
    await bird.status()
    gateway.freeze()
    asked = asyncio.create_task(bird.client.command("show protocols"))
    await asyncio.sleep(0.05)
    asked.cancel()
    with pytest.raises(asyncio.CancelledError):
        await asked
    gateway.thaw()
    assert (await bird.client.command("show status")).code == Code.STATUS


async def test_concurrent_bird_commands_get_their_own_replies(bird: Bird) -> None:
    replies: list[Reply] = await asyncio.gather(
        *(bird.client.command("show status" if number % 2 else 'enable "nobody"') for number in range(40))
    )
    assert [reply.code for reply in replies] == [Code.NO_PROTOCOL_MATCHES, Code.STATUS] * 20


async def test_read_only_bird_client_cannot_change_anything(gateway: Gateway) -> None:
    client = BirdClient(gateway.socket_path, timeout_s=10, read_only=True)
    with pytest.raises(BirdRefused) as caught:
        await Bird(client).disable("bgplb_probe")
    assert caught.value.code == Code.ACCESS_DENIED
    assert GATEWAY_SESSION in {row.name for row in await Bird(client).protocols()}
    await client.close()


async def test_pool_withdrawn_while_bird_is_down_stays_withdrawn_when_bird_starts(
    gateway: Gateway, applier: Applier
) -> None:
    await applier.announce(web(True))
    await gateway.kill()
    with pytest.raises(BirdUnreachable):
        await applier.announce(web(False))
    await gateway.start()
    await until_seen(gateway, set(PROBES), {POOL_4, POOL_6})
    assert not (await applier.announce(web(False))).changed


async def test_unconverged_announcement_is_reported_with_prefix_and_session(gateway: Gateway, bird: Bird) -> None:
    """An IPv6 pool over a session that was made without an IPv6 channel never gets to the neighbour."""
    text = gateway.config_file.read_text()
    narrow = "".join(line for line in text.splitlines(keepends=True) if not line.startswith("\tipv6 { import none"))
    assert narrow != text
    applier = applier_for(gateway, bird, settle_s=0.3)
    await applier.configure(narrow)
    await until_up(bird, GATEWAY_SESSION)
    with pytest.raises(BirdNotConverged, match=f"{GATEWAY_SESSION} lacks {POOL_6} of pool web-1"):
        await applier.announce(web(True))
    assert [(pool.complete, pool.partial) for pool in await applier.exported(web(True))] == [((), (GATEWAY_SESSION,))]


async def test_pools_sharing_a_bird_protocol_are_announced_and_withdrawn_independently(
    gateway: Gateway, applier: Applier, bird: Bird
) -> None:
    def shared(web_announced: bool, b_announced: bool) -> Announcements:
        return Announcements(
            tuple(replace(pool, shared=True) for pool in web(web_announced, pool_b(b_announced)).pools)
        )

    session = await session_since(bird)
    await applier.announce(web(True, pool_b(False)))
    await until_seen(gateway, {POOL_4, POOL_6}, {POOL_B})
    applied = await applier.announce(shared(True, False))
    assert [pool.complete for pool in applied.pools] == [(GATEWAY_SESSION,), ()]
    await until_seen(gateway, {POOL_4, POOL_6}, {POOL_B})
    names = {row.name for row in await bird.protocols() if row.name.startswith("bgplb_pool")}
    assert names == {"bgplb_pool__shared", "bgplb_pool6__shared"}
    assert not (await applier.announce(shared(True, False))).reloaded
    await applier.announce(web(True, pool_b(True)))
    await until_seen(gateway, {POOL_4, POOL_6, POOL_B})
    if isinstance(gateway, RealGateway):
        assert await gateway.withdrawals() == 0, "an edge takes a burst of withdrawals for a failing session"
    await applier.announce(shared(True, False))
    assert not await applier._switch(shared(True, False), shared(False, True)), "no command can do that"
    await applier.announce(shared(False, True))
    await until_seen(gateway, {POOL_B}, {POOL_4, POOL_6})
    await applier.announce(web(True, pool_b(False)))
    await until_seen(gateway, {POOL_4, POOL_6}, {POOL_B})
    assert same_timestamp(await session_since(bird), session)
