"""How manifests become accepted specs: what is applied, what is kept, and what may cause a deletion."""

from dataclasses import replace

import pytest

from fsm.records import EdgeGatewaySpec, EdgePool, PoolSpec, TunnelConfig
from orchestrator.config.problems import Problem
from orchestrator.manifests.loader import Intent
from orchestrator.store.port import TxnResult
from orchestrator.store.schema.records import decode
from tests.support.leader.model import KEYS, MAIL, WEB, Replica, World, group, other, pool, settled

BAD = Intent(problems=(Problem("pools.yaml", "EIPPool/web", "spec.addresses", "", "a list"),))

PREFIXES = (("192.0.2.0/27", "192.0.2.32/27"), ("192.0.2.64/27",))


def accepted(world: World) -> dict[str, bool]:
    """Pools of the spec, and whether each is being deleted."""
    prefix = KEYS.spec("EIPPool", "x")[:-1]
    keys = [key for key in world.server.items if key.startswith(prefix)]
    return {key.removeprefix(prefix): world.read(key, PoolSpec).deleted for key in keys}


def probe_ipv6(world: World) -> set[str]:
    """The IPv6 probe addresses sent to an edge."""
    base = world.read(KEYS.desired("edge", "edge-1", "group", "group"), TunnelConfig)
    return {tunnel.probe_ipv6 for tunnel in base.tunnels}


async def test_new_and_changed_manifests_are_applied() -> None:
    world, leader = await settled()
    leader.offer(group(), replace(WEB, hold=True), MAIL)
    await world.round(leader, ticks=4)
    assert accepted(world) == {"web": False, "mail": False}
    assert world.state("web")[0] == "Held"
    assert world.state("mail")[0] == "ActiveHealthy"


async def test_rejected_manifest_keeps_its_old_spec_and_blocks_no_other() -> None:
    """A folder is refused whole; from an API server one bad object must not stop everybody's changes."""
    world, leader = await settled(group(), WEB, MAIL)
    why = (Problem("", "EIPPool/web", "spec.addresses", "", "a list"),)
    leader.loop.intent.submit(Intent((replace(MAIL, hold=True),), (group(),), refused={("EIPPool", "web"): why}))
    await world.round(leader, ticks=4)
    assert accepted(world) == {"web": False, "mail": False}
    assert (world.state("web")[0], world.state("mail")[0]) == ("ActiveHealthy", "Held")
    assert leader.loop.intent.problems == ("EIPPool/web: spec.addresses: a list",)
    assert leader.loop.intent.missing(leader.cache) == ()
    leader.offer(group(), replace(MAIL, hold=True))
    await world.round(leader, ticks=4)
    assert accepted(world) == {"mail": False}, "gone for good only when it is gone from the intent"


async def test_unchanged_manifests_cause_no_writes() -> None:
    world, leader = await settled()
    before = {key: kv.mod_revision for key, kv in world.server.items.items() if "/heartbeats/" not in key}
    leader.offer(group(), WEB)
    await world.round(leader, ticks=4)
    after = {key: kv.mod_revision for key, kv in world.server.items.items() if "/heartbeats/" not in key}
    assert after == before


async def test_tunnel_ipv6_is_enabled_only_while_a_pool_uses_it() -> None:
    world, leader = await settled()
    spec = KEYS.spec("EdgeGateway", group().name)
    assert not world.read(spec, EdgeGatewaySpec).ipv6
    assert probe_ipv6(world) == {""}
    leader.offer(group(), WEB, replace(MAIL, addresses=(*MAIL.addresses, "2001:db8:2::/64")))
    await world.round(leader, ticks=4)
    assert world.read(spec, EdgeGatewaySpec).ipv6
    assert probe_ipv6(world) == {"fd78::1", "fd78::2"}
    leader.offer(group(), WEB, MAIL)
    await world.round(leader, ticks=4)
    assert not world.read(spec, EdgeGatewaySpec).ipv6
    assert probe_ipv6(world) == {""}


async def test_invalid_manifest_folder_keeps_the_last_good_specs_and_is_reported() -> None:
    world, leader = await settled(group(), WEB, MAIL)
    leader.loop.intent.submit(BAD)
    await world.round(leader, ticks=4)
    assert accepted(world) == {"web": False, "mail": False}
    assert leader.loop.problems() == ("pools.yaml: EIPPool/web: spec.addresses: a list",)
    leader.offer(group(), WEB, MAIL)
    assert leader.loop.problems() == ()


async def test_invalid_manifest_folder_at_startup_deletes_nothing() -> None:
    world, _ = await settled()
    heir = world.leader("orchestrator-2")
    heir.loop.intent.submit(BAD)
    await world.round(heir, ticks=4)
    assert accepted(world) == {"web": False}
    assert world.state()[0] == "ActiveHealthy"


async def test_manifest_removed_under_the_current_leader_is_deleted() -> None:
    world, leader = await settled(group(), WEB, MAIL)
    leader.offer(group(), MAIL)
    await leader.run_pass()
    assert accepted(world) == {"web": True, "mail": False}


async def test_new_leader_reports_a_missing_manifest_and_does_not_delete_it() -> None:
    world, _ = await settled(group(), WEB, MAIL)
    heir = world.heir(group(), MAIL)
    await world.round(heir, ticks=4)
    assert accepted(world) == {"web": False, "mail": False}
    assert "EIPPool/web" in " ".join(heir.loop.problems())
    assert "IntentMissing" in [c.type for c in world.machine("web").conditions]
    assert "IntentMissing" not in [c.type for c in world.machine("mail").conditions]


async def test_manifest_removal_seen_as_a_follower_deletes_nothing_after_election() -> None:
    """Its folder may have lost the file by accident. Only a removal during its leadership counts as a deletion."""
    world, leader = await settled(group(), WEB, MAIL)
    follower = Replica(world, "orchestrator-2")
    follower.offer(group(), WEB, MAIL)
    await world.round(leader, follower)
    follower.offer(group(), MAIL)
    leader.leading = False
    world.elect(follower)
    await world.round(follower, ticks=4)
    assert accepted(world) == {"web": False, "mail": False}
    assert "IntentMissing" in [c.type for c in world.machine("web").conditions]


async def test_pending_manifest_removal_is_dropped_when_the_leader_steps_down() -> None:
    world, leader = await settled(group(), WEB, MAIL)
    leader.offer(group(), MAIL)
    leader.leading = False
    leader.loop._step_down()
    world.elect(leader)
    await world.round(leader, ticks=4)
    assert accepted(world) == {"web": False, "mail": False}


async def test_leader_still_reports_manifest_errors_after_stepping_down() -> None:
    _, leader = await settled()
    leader.loop.intent.submit(BAD)
    leader.loop._step_down()
    assert "spec.addresses" in " ".join(leader.loop.problems())


async def heir_without_web() -> tuple[World, Replica]:
    """A new leader whose manifest folder lacks the accepted pool `web`."""
    world, _ = await settled(group(), WEB, MAIL)
    heir = world.heir(group(), MAIL)
    await world.round(heir)
    return world, heir


async def test_prune_deletes_objects_missing_from_the_manifest_folder() -> None:
    world, heir = await heir_without_web()
    name = world.submit("prune", "intent", reason="web was returned")
    await world.round(heir, ticks=4)
    assert (world.answer(name).accepted, world.answer(name).answer) == (True, "deletes EIPPool/web")
    assert accepted(world) == {"mail": False}
    again = world.submit("prune", "intent")
    await world.round(heir, ticks=2)
    assert world.answer(again).answer == "deletes nothing"


async def test_concurrent_prune_requests_are_both_answered() -> None:
    """They delete the same objects: one transaction can't hold both."""
    world, heir = await heir_without_web()
    names = [world.submit("prune", subject) for subject in ("intent", "everything")]
    await world.round(heir, ticks=8)
    assert [world.answer(name).answer != "" for name in names] == [True, True]
    assert accepted(world) == {"mail": False}


async def test_acknowledged_manifest_prune_completes_after_a_leader_change() -> None:
    world, heir = await heir_without_web()
    name = world.submit("prune", "intent")
    while not world.answer(name).answer:
        await heir.run_pass()
    third = world.leader("orchestrator-3")
    third.offer(group(), MAIL)
    await world.round(third, ticks=4)
    assert accepted(world) == {"mail": False}


@pytest.mark.parametrize("fate", ["applied", "not applied"])
async def test_prune_lists_its_deletions_despite_a_lost_commit_reply(fate: str) -> None:
    world, heir = await heir_without_web()
    name = world.submit("prune", "intent")
    heir.store.lose_answer = fate  # type: ignore[assignment]
    await world.round(heir, ticks=4)
    assert world.answer(name).answer == "deletes EIPPool/web"
    assert accepted(world) == {"mail": False}


@pytest.mark.parametrize("reading", [None, BAD], ids=["not read", "bad"])
async def test_prune_is_refused_without_a_valid_manifest_folder(reading: Intent | None) -> None:
    world, leader = await settled()
    heir = world.leader("orchestrator-2") if reading is None else leader
    if reading is not None:
        heir.loop.intent.submit(reading)
    await heir.run_pass()
    name = world.submit("prune", "intent")
    await world.round(heir, ticks=4)
    assert not world.answer(name).accepted
    assert "folder" in world.answer(name).answer
    assert accepted(world) == {"web": False}


async def test_large_prune_is_split_across_transactions() -> None:
    pools = [pool(f"pool-{n}", f"192.0.2.{n if n < 64 else n + 64}/32") for n in range(140)]
    world, _ = await settled(group(), *pools)
    heir = world.heir(group(), MAIL)
    await heir.run_pass()
    name = world.submit("prune", "intent")
    await world.round(heir, ticks=4)
    assert world.answer(name).accepted
    assert accepted(world) == {"mail": False}


async def test_pool_restored_just_before_its_final_deletion_is_kept() -> None:
    world, leader = await settled()
    leader.offer(group("gw-a", "gw-b"), WEB, PoolSpec("lost", "198.51.100.0/24", ("198.51.100.0/28",), "elsewhere"))
    await leader.run_pass()
    leader.offer(group(), WEB)
    await leader.run_pass()
    assert accepted(world)["lost"] is True
    leader.offer(group(), WEB, PoolSpec("lost", "198.51.100.0/24", ("198.51.100.0/28",), "elsewhere"))
    await world.round(leader, ticks=2)
    assert accepted(world) == {"web": False, "lost": False}


@pytest.mark.parametrize("name", ["aaa", "zzz"])
async def test_renamed_pool_takes_over_its_prefix_without_a_refusal(name: str) -> None:
    """Whichever of the two an edge hears of first: the new one waits until the old one is gone."""
    world, leader = await settled()
    leader.offer(group(), replace(WEB, name=name))
    await world.round(leader, ticks=4)
    assert accepted(world) == {name: False}
    assert world.edges["edge-1"].refusals == []
    assert world.state(name)[0] == "ActiveHealthy"
    assert world.edges["edge-1"].routes[name] is not None


@pytest.mark.parametrize("names", [("aaa", "zzz"), ("zzz", "aaa")])
async def test_prefix_moves_between_pools_without_a_refusal(names: tuple[str, str]) -> None:
    one, two = (replace(WEB, name=n, addresses=a) for n, a in zip(names, PREFIXES, strict=True))
    world, leader = await settled(group(), one, two)
    both = (*one.addresses, *two.addresses)
    leader.offer(group(), replace(one, addresses=both[:1]), replace(two, addresses=both[1:]))
    await world.round(leader, ticks=4)
    assert world.edges["edge-1"].refusals == []
    assert {world.state(n)[0] for n in names} == {"ActiveHealthy"}
    owner = world.machine(names[0]).owner or ""
    world.power_cut(owner)
    await world.round(leader, ticks=4)
    assert world.state(names[0]) == ("ActiveHealthy", other(owner))


@pytest.mark.parametrize("names", [("aaa", "zzz"), ("zzz", "aaa")])
async def test_pool_gets_a_deleted_pools_prefix_only_after_the_deletion_ends(names: tuple[str, str]) -> None:
    """An edge never has two commands for one prefix: the removal might have the higher epoch."""
    one, two = (replace(WEB, name=n, addresses=a) for n, a in zip(names, PREFIXES, strict=True))
    world, leader = await settled(group(), one, two)
    before = world.server.revision
    leader.offer(group(), replace(two, addresses=(*one.addresses, *two.addresses)))
    await leader.run_pass()
    assert f"EIPPool/{names[1]}: spec.addresses: as before until {names[0]} is gone" in leader.loop.problems()
    await world.round(leader, ticks=4)
    assert accepted(world) == {names[1]: False}
    assert world.machine(names[1]).addresses == (*one.addresses, *two.addresses)
    assert leader.loop.problems() == ()
    received: dict[str, tuple[str, ...]] = {}
    for revision, changes in world.server.log:
        for change in changes:
            if change.key.startswith(KEYS.desired("edge", "edge-1", "pool", "x")[:-1]):
                received[change.key] = decode(change.value, EdgePool, change.key).prefixes if change.value else ()
        prefixes = [prefix for some in received.values() for prefix in some]
        assert revision <= before or len(prefixes) == len(set(prefixes)), received


async def test_pool_without_a_manifest_keeps_its_prefix_until_pruned() -> None:
    """Otherwise two pools would keep claiming the prefix, and the higher epoch would take it each time."""
    one, two = (replace(WEB, name=n, addresses=a) for n, a in zip(("one", "two"), PREFIXES, strict=True))
    three = replace(WEB, name="three", addresses=("192.0.2.192/28",))
    world, _ = await settled(group(), one, two, three)
    leader = world.leader("orchestrator-2")  # which never saw the first one in its folder
    leader.offer(group(), replace(two, addresses=one.addresses), replace(three, addresses=two.addresses))
    await world.round(leader, ticks=4)
    assert {name: world.machine(name).addresses for name in ("one", "two", "three")} == {
        "one": one.addresses, "two": two.addresses, "three": three.addresses
    }  # fmt: skip
    world.submit("prune", "")
    await world.round(leader, ticks=8)
    assert {name: world.machine(name).addresses for name in ("two", "three")} == {
        "two": one.addresses, "three": two.addresses
    }  # fmt: skip
    assert world.edges["edge-1"].refusals == []


async def test_pool_waiting_for_a_prefix_is_reconciled_as_soon_as_it_is_free() -> None:
    """It must not wait for the periodic full reconcile."""
    world, leader = await settled()
    leader.offer(group(), replace(WEB, name="zzz"))
    leader.loop.wake()
    for _ in range(6):
        for _ in range(4):  # until nothing is left to do before the agents have answered
            leader.sync()
            await leader.loop.run_pass()
        world.run_agents()
    assert accepted(world) == {"zzz": False}
    assert world.machine("zzz").owner is not None


async def test_changing_gateway_ref_of_a_live_pool_is_rejected() -> None:
    """The edges of the old group would get no more commands, and keep their stale state."""
    world, leader = await settled()
    there = replace(group("gw-c", edges=("edge-2",)), name="there")
    leader.offer(group(), there, replace(WEB, gateway_ref="there"))
    await world.round(leader, ticks=4)
    assert world.read(KEYS.spec("EIPPool", "web"), PoolSpec).gateway_ref == "group"
    assert world.state()[0] == "ActiveHealthy"
    assert any("gatewayRef" in problem and "EIPPool/web" in problem for problem in leader.loop.problems())


async def test_deletion_is_retried_after_a_failed_transaction() -> None:
    world, leader = await settled(group(), WEB, MAIL)
    real = leader.store.txn

    async def txn(guards: object, ops: object) -> TxnResult:
        leader.store.reachable = True
        leader.store.txn = real  # type: ignore[method-assign]
        return TxnResult(False, world.server.revision)

    leader.store.txn = txn  # type: ignore[method-assign]
    leader.offer(group(), MAIL)
    await world.round(leader, ticks=4)
    assert accepted(world) == {"mail": False}


async def test_pool_absent_from_kubernetes_is_deleted_only_on_explicit_request() -> None:
    """An API server that was put back to an older state, or lost its definitions, deletes no pool."""
    world, leader = await settled(group(), WEB, MAIL)
    leader.loop.intent.submit(Intent((), (group(),), deleting=frozenset({("EIPPool", "mail")})))
    await world.round(leader, ticks=4)
    assert accepted(world) == {"web": False}
    assert leader.loop.intent.missing(leader.cache) == (("EIPPool", "web"),)


async def test_new_leader_finishes_a_pool_deletion_requested_before_its_term() -> None:
    world, leader = await settled(group(), WEB, MAIL)
    leader.loop.intent.submit(Intent((WEB,), (group(),), deleting=frozenset({("EIPPool", "mail")})))
    leader.loop.intent.reset_term()
    await world.round(leader, ticks=4)
    assert accepted(world) == {"web": False}


async def test_clearing_the_loaded_manifests_leaves_stored_specs_unchanged() -> None:
    world, leader = await settled(group(), WEB, MAIL)
    leader.offer(group(), replace(WEB, hold=True), MAIL)
    leader.loop.intent.clear()
    await world.round(leader, ticks=4)
    assert accepted(world) == {"web": False, "mail": False}
    assert world.state("web")[0] == "ActiveHealthy"
    assert leader.loop.intent.missing(leader.cache) == ()
