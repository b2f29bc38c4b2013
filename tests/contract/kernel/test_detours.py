"""A detour around a silent owner takes only what is new, delivers the lost SYNs, and can be taken back."""

import asyncio
import re

import pytest

from fsm.records import Plan
from fsm.records.finishing import DetourTerms
from orchestrator.edge import keeper, lost_syns
from tests.contract.kernel.moving_site import KINDS, OTHER_PORT, ask, hosts, site
from tests.support.agents.edge_world import die
from tests.support.waiting import eventually

__all__ = ["hosts", "site"]
pytestmark = [pytest.mark.root, pytest.mark.slow]
TCP, UDP = KINDS
layouts = pytest.mark.parametrize("mapped", [True, False], ids=["mapped", "routed"])


async def arm(site, target="b", pool="web"):
    await site.command(pool, plan=(Plan(target, 2, 1),), detour=DetourTerms(600))


def drop(site, host, hook, match, priority=300):
    chain = f"chain c {{ type filter hook {hook} priority {priority}; {match} drop; }}"
    site.on(host, f"nft 'table inet test {{ {chain}; }}'")


def heal(site, host):
    site.on(host, "nft delete table inet test")


async def connecting(site, ports=(80,)):
    """Open a connection in each IP version, whose client sends a single SYN."""
    flows = [site.flow(version=version, port=port) for port in ports for version in (4, 6)]
    tasks = [asyncio.create_task(flow.connect()) for flow in flows]
    await eventually(lambda: len(site.auxiliary[-1]._sent) >= len(flows), "the copies of the SYNs")
    drop(site, "client", "output", "tcp flags syn / syn,ack")
    return flows, tasks


@layouts
async def test_a_wrong_guess_breaks_no_connection_of_owner_or_standby(site, mapped, monkeypatch):
    monkeypatch.setattr(keeper, "LASTING_S", 0)
    async with site.running():
        await site.start(mapped=mapped)
        await arm(site)
        old, old_udp = await site.open(), await site.open((UDP,))
        await asyncio.sleep(0.2)  # the owner was heard after their SYNs
        site.fall_silent("a", "b")
        await site.routes_via("b")
        new, new_udp = await site.open(), await site.open((UDP,))
        assert set(await ask(old)) == {"a"} and set(await ask([*old_udp, *new, *new_udp])) == {"b"}

        site.hear("a")
        await site.routes_via("a")
        for _ in ("at once", "behind the fence"):
            assert set(await ask([*old, *old_udp, *await site.open()])) == {"a"}
            assert set(await ask(new)) == {"b"} and set(await ask(new_udp)) == {"b" if mapped else "a"}
            await site.settled()
        assert site.resets_sent() == 0
        kept = [("b", 4 if mapped else 2)]
        await eventually(lambda: [(x.gateway, x.connections) for x in site.report().detoured] == kept, "the count")
        assert (site.report().owner, site.report().epoch, site.report().carried_out) == ("a", 1, ())


@layouts
@pytest.mark.parametrize("owners", [("a",), ("a", "a")], ids=["whole", "spread"])
async def test_a_lost_syn_is_delivered_and_the_owners_late_answer_does_no_harm(site, mapped, owners, monkeypatch):
    monkeypatch.setattr(lost_syns, "REPEATED_AFTER_S", 30)
    async with site.running():
        await site.start(mapped=mapped, owners=owners)
        for pool in site.commands:
            await arm(site, pool=pool)
        from_owner = f"iifname {site.agent.tunnels.links['a'].device} tcp sport 80"
        drop(site, "edge", "prerouting", from_owner, -400)
        flows, tasks = await connecting(site)
        site.fall_silent("a", "b", since_s=30)
        await asyncio.gather(*tasks)
        assert set(await ask(flows)) == {"b"}

        site.hear("a")
        await site.routes_via("a")
        await site.settled()
        heal(site, "edge")
        drop(site, "edge", "prerouting", f"{from_owner} counter meta mark 1", -400)
        await eventually(
            lambda: re.search(r"packets [2-9]", site.on("edge", "nft list table inet test")), "a's answers"
        )
        assert set(await ask(flows)) == {"b"}


async def test_a_syn_that_a_filter_has_dropped_is_not_delivered(site, monkeypatch):
    monkeypatch.setattr(lost_syns, "REPEATED_AFTER_S", 30)
    async with site.running():
        await site.start(mapped=True)
        await arm(site)
        drop(site, "a", "input", "tcp flags syn")
        drop(site, "edge", "postrouting", f"iifname up0 tcp dport {OTHER_PORT}")
        _, tasks = await connecting(site, (OTHER_PORT, 80))
        die(site, "a")
        await asyncio.gather(*tasks[2:])
        assert "81" not in site.on("b", "ss -Htn state connected | awk '{print $4}' | grep -o ':[0-9]*$'")
        for task in tasks[:2]:
            assert task.cancel()


@layouts
async def test_a_failover_keeps_the_detours_connections_and_resets_the_owners(site, mapped):
    async with site.running():
        await site.start(mapped=mapped)
        await arm(site)
        old = await site.open()
        site.fall_silent("a", "b")
        await site.routes_via("b")
        new = await site.open()
        die(site, "a")
        await eventually(lambda: site.report().executed_plan == 2, "the failover")
        await site.settled()
        assert set(await ask(new)) == {"b"} and set(await ask(old)) == {"reset"}
        assert await site.may_send() == {"b"} and site.leftovers() == []
