"""The old gateway loses the right to send from a prefix before the new one gets it, and then the route follows."""

import asyncio
import errno
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from dataplane.errors import KernelRefused, KernelTimeout
from fsm.records import EdgePool
from orchestrator.edge import steering
from orchestrator.edge.steering import Steering, TunnelLink

WEB, MAIL, PART = "192.0.2.0/26", "192.0.2.64/26", "192.0.2.0/27"
LINKS = {name: TunnelLink(name, f"to-{name}", name, frozenset({"own"})) for name in ("old", "new")}
PARK, GRANT, ROUTE = f"to-old: parking gets {WEB}", f"to-new: new gets {WEB}", {"to-new": {WEB}}


class Edge:
    """`steps` has each change of WireGuard and the routes, and each takes a second.

    `errors` and `delays` are by device. A delay is counted in turns of the event loop.
    """

    def __init__(self, *held):
        self.steps, self.errors, self.delays, self.tasks, self.peers = [], {}, {}, {}, {}
        clock = SimpleNamespace(now=lambda: 5 + len(self.steps))
        self.steering = Steering(self, None, clock, 254, "parking")
        self.steering.routes, self.steering._allowed = self, {"to-old": {*held}}

    async def update(self, device, updates):
        self.tasks |= {task.get_name(): task for task in asyncio.all_tasks()}
        for _ in range(self.delays.get(device, 0)):
            await asyncio.sleep(0)
        if device in self.errors:
            raise self.errors[device]
        for each in updates:
            verb, prefixes = (
                ("gets", each.add_allowed_ips) if each.add_allowed_ips else ("has", each.replace_allowed_ips)
            )
            self.steps.append(" ".join((f"{device}:", each.public_key, verb, *sorted(prefixes))))

    async def read(self, device):
        peers = self.peers.get(device, {}).items()
        return SimpleNamespace(peers={key: SimpleNamespace(allowed_ips=frozenset(each)) for key, each in peers})

    def sync(self, *held, **peers):
        """`peers` are the AllowedIPs on the old gateway's interface."""
        self.peers["to-old"] = peers
        return self.steering.sync_allowed_ips(LINKS, frozenset(held))

    async def steer(self, targets, mtu):
        assert mtu == 1400
        self.steps.append(targets)

    def fail_over(self, covers=()):
        return self.steering.fail_over({"new": {WEB}}, LINKS, 1400, dict(covers))

    def park(self, owner="new", **options):
        return self.steering.park([EdgePool((WEB,), owner, 1)], LINKS, **options)


@pytest.mark.parametrize("kept", [(), (MAIL,)])
async def test_a_failover_revokes_then_grants_then_routes(kept):
    edge = Edge(WEB, *kept)
    assert await edge.fail_over() == {"withdraw": 1000, "peer_move": 3000}
    assert (edge.steps, edge.steering._allowed) == ([PARK, GRANT, ROUTE], {"to-old": {*kept}, "to-new": {WEB}})


async def test_a_cover_is_granted_first_and_revoked_last():
    await (edge := Edge(WEB)).fail_over({"new": {"192.0.2.0/24"}})
    covered = ["to-new: parking has", "to-new: new gets 192.0.2.0/24"]
    assert edge.steps == [PARK, *covered, ROUTE, GRANT, "to-new: parking gets 192.0.2.0/24"]


@pytest.mark.parametrize(
    ("error", "steps"),
    [
        (KernelRefused(errno.EPERM, "wg"), []),
        (KernelTimeout("wg", 1), [GRANT, ROUTE]),
        (KernelRefused(errno.ENODEV, "wg"), [GRANT, ROUTE]),
    ],
    ids=["refused", "hung", "no interface"],
)
async def test_a_revocation_that_is_refused_grants_nothing_and_one_that_hangs_confirms_nothing(error, steps):
    edge = Edge(WEB)
    edge.errors["to-old"], is_done = error, getattr(error, "errno", None) == errno.ENODEV
    with nullcontext() if is_done else pytest.raises(type(error)):
        await edge.fail_over()
    assert (edge.steps, edge.steering._allowed) == (steps, {"to-old": set() if is_done else {WEB}, "to-new": {WEB}})


async def test_a_failover_does_not_wait_for_a_hung_tunnel(monkeypatch):
    monkeypatch.setattr(steering, "REVOKE_TIMEOUT_S", 0)
    edge = Edge(WEB)
    edge.delays["to-old"] = 100
    with pytest.raises(KernelTimeout) as raised:
        await edge.fail_over()
    assert (edge.steps, str(raised.value)) == ([GRANT, ROUTE], str(KernelTimeout("revoke AllowedIPs", 0)))


async def test_a_revocation_that_is_cancelled_does_not_hide_a_failed_grant(monkeypatch):
    monkeypatch.setattr(steering, "REVOKE_TIMEOUT_S", 0)
    edge = Edge(WEB)
    edge.delays, edge.errors = {"to-old": 100, "to-new": 40}, {"to-new": KernelRefused(errno.EPERM, "wg")}
    moving = asyncio.create_task(edge.fail_over())
    for _ in range(20):
        await asyncio.sleep(0)
    edge.tasks["parking"].cancel()
    await asyncio.wait({moving})
    assert not moving.cancelled() and isinstance(moving.exception(), KernelRefused) and edge.steps == []


async def test_a_tunnel_that_fails_keeps_no_other_from_its_revocation():
    edge = Edge(WEB)
    edge.steering._allowed["to-new"], edge.errors["to-old"] = {WEB}, KernelRefused(errno.EPERM, "wg")
    edge.delays["to-new"] = 20
    with pytest.raises(KernelRefused):
        await edge.park(None)
    assert edge.steps == [f"to-new: parking gets {WEB}"]


@pytest.mark.parametrize(
    ("owner", "gone", "revoked"), [("old", [], ""), ("old", [MAIL], MAIL), (None, [MAIL], f"{WEB} {MAIL}")]
)
async def test_only_the_owner_keeps_a_prefix(owner, gone, revoked):
    await (edge := Edge(WEB, MAIL)).park(owner, gone=gone)
    assert edge.steps == [f"to-old: parking gets {revoked}"] * bool(revoked)


@pytest.mark.parametrize(("dead", "kept", "least"), [(True, (), 1), (False, (), 1), (True, (MAIL,), 1), (True, (), 2)])
async def test_only_a_dead_gateway_that_loses_all_of_a_long_list_has_it_replaced(monkeypatch, dead, kept, least):
    monkeypatch.setattr(steering, "MIN_CLEAR_PREFIXES", least)
    edge = Edge(WEB, *kept)
    await (edge.fail_over() if dead else edge.park())
    assert edge.steps[0] == ("to-old: old has own" if (dead, kept, least) == (True, (), 1) else PARK)


@pytest.mark.parametrize("held", [(WEB,), ()])
@pytest.mark.parametrize(("dead", "has_shard"), [(False, False), (False, True), (True, True)])
async def test_a_remnant_goes_with_its_prefix_unless_a_live_gateway_has_a_shard_of_it(held, dead, has_shard):
    edge = Edge(*held)
    edge.steering._remnants["to-old"] = {PART: WEB, "192.0.2.64/27": MAIL}
    edge.steering.shared = SimpleNamespace(kept={}, needed_by={"old": {WEB} if has_shard else set()}.get)
    await (edge.fail_over() if dead else edge.park())
    stays = has_shard and not dead
    assert edge.steps[:1] == [" ".join(("to-old: parking gets", *held, PART))] * (not stays)
    assert (PART in edge.steering._remnants["to-old"], "to-old" in edge.steering._shadowed) == (stays, not stays)


async def test_a_sync_revokes_only_what_no_pool_holds():
    await (edge := Edge()).sync(WEB, old={"own", WEB, MAIL})
    assert edge.steps == [f"to-old: parking gets {MAIL}", "to-old: parking has"]
    assert edge.steering._allowed == {"to-old": {WEB}, "to-new": set()}


@pytest.mark.parametrize(
    ("parked", "least", "left"), [({WEB}, 2, None), ({WEB, MAIL}, 3, f" {WEB}"), ({WEB, MAIL}, 2, "")]
)
async def test_a_sync_leaves_only_a_short_list_of_held_prefixes_parked(monkeypatch, parked, least, left):
    monkeypatch.setattr(steering, "MIN_CLEAR_PREFIXES", least)
    await (edge := Edge()).sync(WEB, parking=parked)
    assert edge.steps == [f"to-old: parking has{left}"] * (left is not None)


async def test_a_sync_keeps_a_remnant_while_its_prefix_is_held():
    edge = Edge()
    for held, allowed in (((WEB,), {WEB, PART}), ((WEB, PART), {PART})):
        await edge.sync(*held, old=allowed)
        assert (edge.steps, edge.steering._allowed["to-old"]) == ([], allowed - {PART})
    await edge.sync(old={PART})
    assert edge.steps[0] == f"to-old: parking gets {PART}"


async def test_a_sync_finds_no_remnant_in_another_gateways_prefix_and_forgets_one_that_is_gone():
    await (edge := Edge()).sync(WEB, old={PART})
    assert edge.steps[0] == f"to-old: parking gets {PART}"
    await edge.sync(WEB, old={WEB, PART})
    await edge.sync(WEB, old={WEB})
    assert edge.steering._remnants["to-old"] == {}


async def test_a_grant_first_clears_a_parked_remnant_that_would_hide_a_part_of_it():
    edge = Edge()
    edge.steering._shadowed.add("to-new")
    edge.steering._remnants["to-new"] = {WEB: "192.0.2.0/24"}
    for _ in range(2):
        await edge.steering._grant(LINKS["new"], {WEB}, None)
    assert (edge.steps, edge.steering._remnants) == (["to-new: parking has", GRANT, GRANT], {"to-new": {}})


@pytest.mark.parametrize("is_gone", [False, True])
async def test_a_cover_that_an_error_left_is_revoked_without_the_gateways_own_prefixes(is_gone):
    edge, wide = Edge(MAIL), "198.51.100.0/24"
    await edge.steering._grant(LINKS["old"], {WEB}, {WEB, MAIL, wide})
    await edge.steering._grant(LINKS["old"], {PART}, {"192.0.2.0/24"})
    assert edge.steps[-1] == f"to-old: old gets {PART}", "there is only one cover at a time"
    edge.steps.clear()
    edge.steering._allowed["to-old"].add(wide)  # as read back meanwhile
    edge.errors = {"to-old": KernelRefused(errno.ENODEV, "wg")} if is_gone else {}
    await edge.steering._replace_cover(LINKS["old"])
    assert edge.steps == ([] if is_gone else [f"to-old: old gets {WEB}", f"to-old: parking gets {wide}"])
    assert (edge.steering._allowed["to-old"], edge.steering._covered) == ({WEB, MAIL}, {})


async def test_two_tasks_may_replace_the_cover_of_a_tunnel_that_was_never_read():
    edge = Edge()
    await edge.steering._grant(LINKS["new"], {WEB}, {"192.0.2.0/24"})
    edge.delays["to-new"] = 1
    await asyncio.gather(*(edge.steering._replace_cover(LINKS["new"]) for _ in range(2)))
    assert edge.steering._allowed["to-new"] == {WEB}
