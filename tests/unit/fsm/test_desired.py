"""The agents' desired state: the projection of each pool state, tunnels, slots and addresses."""

from dataclasses import replace
from ipaddress import ip_address, ip_network

import pytest

from fsm.pool.desired import (
    allocate_indices,
    announcers,
    edge_pool,
    pool_desired,
    tunnel_addresses,
    tunnel_configs,
    tunnel_ipv6_addresses,
)
from fsm.pool.finishing import shards_merged
from fsm.records import EdgePool, Identity, NodePool, Plan, PoolRecord, SyncPeer, Tunnel
from fsm.records.finishing import DetourTerms
from fsm.records.forwarding import Forward, PortMapping
from fsm.types import MAX_EDGES, MAX_GATEWAYS, PoolState
from orchestrator.agent.tunnel_ends import probe_source, probe_source_ipv6
from tests.support.fsm.world import PREFIXES, ModelWorld, settled
from tests.unit.fsm.records import record_in

S = PoolState
WORLD = ModelWorld(gateways=("gw-a", "gw-b", "gw-c"), edges=("edge-1", "edge-2"))
GROUP, SPEC = WORLD.group, WORLD.spec
SWITCHED = {"switched": True}

# state, changes, the edge's gateway, its epoch, planned, announcing gateways
PROJECTIONS = [
    (S.ACTIVE_HEALTHY, {}, "gw-a", 5, False, {"gw-a"}),
    (S.ACTIVE_HEALTHY, SWITCHED, "gw-a", 5, True, {"gw-a"}),
    (S.FAILURE_DETECTED, {}, "gw-b", 5, False, {"gw-b"}),
    (S.WITHDRAWN, {}, "gw-b", 5, False, {"gw-b"}),
    (S.WITHDRAWN, {"owner": None}, "gw-b", 5, False, {"gw-b"}),
    (S.DRAINING, {}, "gw-a", 3, False, {"gw-a", "gw-b"}),
    (S.DRAINING, SWITCHED, "gw-b", 5, True, {"gw-a", "gw-b"}),
    (S.PEER_UPDATED, {}, "gw-a", 5, False, {"gw-a"}),
    (S.PEER_UPDATED, {"switched": True, "previous": "gw-c"}, "gw-a", 5, True, {"gw-a", "gw-c"}),
    (S.STANDBY_ADVERTISING, {"switched": True, "previous": "gw-c"}, "gw-a", 5, True, {"gw-a"}),
    (S.STANDBY_ADVERTISING, {}, "gw-a", 5, False, {"gw-a"}),
    (S.STRANDED, {}, "gw-a", 5, False, {"gw-a"}),
    (S.HELD, {}, "gw-a", 5, False, {"gw-a"}),
    (S.IDLE, {}, "gw-a", 5, False, set()),
    (S.HELD, {"announce": False}, "gw-a", 5, False, set()),
    (S.DRAINING, {"announce": False}, "gw-a", 3, False, set()),
]


@pytest.mark.parametrize(("state", "changes", "owner", "epoch", "planned", "expected_announcers"), PROJECTIONS)
def test_each_pool_state_gives_the_expected_edge_and_gateway_commands(
    state: str, changes: dict[str, object], owner: str, epoch: int, planned: bool, expected_announcers: set[str]
) -> None:
    record = replace(record_in(state), **changes)  # type: ignore[arg-type]
    armed = record.plan if state in (S.ACTIVE_HEALTHY, S.IDLE, S.STRANDED) else ()
    assert edge_pool(record, SPEC) == EdgePool(PREFIXES, owner, epoch, planned, armed)
    assert announcers(record) == expected_announcers
    wanted = pool_desired(record, SPEC, GROUP)
    terms = None if state == S.HELD else DetourTerms(GROUP.connection_drain_s)
    assert (
        wanted["edge", "edge-1"]
        == wanted["edge", "edge-2"]
        == replace(edge_pool(record, SPEC), plan=(), fallback=armed, detour=terms)
    )
    for gateway in GROUP.gateways:
        assert wanted["node", gateway] == NodePool(PREFIXES, gateway in expected_announcers, 5)


SERVING = [
    (S.ACTIVE_HEALTHY, {}, {"gw-a": 5}),
    (S.FAILURE_DETECTED, {}, {"gw-b": 5}),
    (S.WITHDRAWN, {"owner": None}, {"gw-b": 5}),
    (S.DRAINING, {}, {"gw-a": 3}),
    (S.DRAINING, SWITCHED, {"gw-a": 3}),
    (S.PEER_UPDATED, {"previous": "gw-c"}, {"gw-a": 5}),
    (S.PEER_UPDATED, {"switched": True, "previous": "gw-c"}, {"gw-a": 5, "gw-c": 3}),
    (S.HELD, {}, {"gw-a": 5}),
    (S.IDLE, {}, {}),
]


@pytest.mark.parametrize(("state", "changes", "serving"), SERVING)
def test_tenant_traffic_is_served_by_the_gateways_that_edges_accept_it_from(
    state: str, changes: dict[str, object], serving: dict[str, int]
) -> None:
    """In a planned move, that is the old owner until all edges have switched, although both announce the pool.

    Both then serve until the new owner reports that it announces to the fabric. Routers prefer the higher epoch.
    """
    spec = replace(SPEC, locator="2001:db8:50a1::/48")
    wanted = pool_desired(replace(record_in(state), **changes), spec, GROUP)  # type: ignore[arg-type]
    found = {gateway: wanted["node", gateway] for gateway in GROUP.gateways}
    assert {name: pool.serves for name, pool in found.items() if isinstance(pool, NodePool) and pool.serves} == serving


HOLDING = [
    (S.ACTIVE_HEALTHY, {}, "gw-a"),
    (S.FAILURE_DETECTED, {}, "gw-b"),
    (S.WITHDRAWN, {"owner": None}, "gw-b"),
    (S.DRAINING, {}, "gw-a"),
    (S.DRAINING, SWITCHED, "gw-a"),
    (S.PEER_UPDATED, {"switched": True, "previous": "gw-c"}, "gw-a"),
    (S.HELD, {}, "gw-a"),
    (S.TERMINATING, {}, None),
]


@pytest.mark.parametrize(("state", "changes", "holder"), HOLDING)
def test_session_addresses_are_held_by_one_gateway_that_edges_accept_traffic_from(
    state: str, changes: dict[str, object], holder: str | None
) -> None:
    """A switched edge accepts the old owner's packets for a while. The other edges reject the new owner's."""
    spec = replace(SPEC, session_addresses=("10.10.0.200",))
    wanted = pool_desired(replace(record_in(state), **changes), spec, GROUP)  # type: ignore[arg-type]
    found = {gateway for (_, gateway), result in wanted.items() if isinstance(result, NodePool) and result.holds}
    assert found == ({holder} if holder else set())


def test_desired_state_cases_cover_every_pool_state() -> None:
    assert {p[0] for p in PROJECTIONS} | {S.PENDING, S.TERMINATING} == set(S)


def test_pending_pool_has_no_edge_command_and_is_not_announced() -> None:
    wanted = pool_desired(record_in(S.PENDING), SPEC, GROUP)
    assert set(wanted) == {("node", g) for g in GROUP.gateways}
    assert all(isinstance(w, NodePool) and not w.announce for w in wanted.values())


def test_terminating_pool_sends_edges_a_tombstone() -> None:
    record = record_in(S.TERMINATING)
    assert edge_pool(record, SPEC) == EdgePool(PREFIXES, None, 5, deleted=True)
    assert announcers(record) == frozenset()


def test_a_deleted_shard_has_no_route_but_its_owner_keeps_its_connections() -> None:
    world = settled()
    shard = PoolRecord("web.1", S.TERMINATING, owner=world.machine.standby, epoch=9)
    assert edge_pool(shard, SPEC).owner is None
    event = shards_merged(world.machine, replace(world.view(), departing=(shard,)))
    assert event is not None
    assert [former.gateway for former in event.former] == [shard.owner]


@pytest.mark.parametrize(("edges", "has_plan"), [(1, True), (2, False)])
def test_several_edges_get_the_plans_only_as_a_fallback(edges: int, has_plan: bool) -> None:
    plan = (Plan("gw-b", 6, 5), Plan("gw-c", 7, 6))
    record = replace(record_in(S.ACTIVE_HEALTHY), plan=plan)
    command = pool_desired(record, SPEC, replace(GROUP, edges=GROUP.edges[:edges]))["edge", "edge-1"]
    assert isinstance(command, EdgePool) and (command.plan, command.fallback) == (
        (plan, ()) if has_plan else ((), plan)
    )


def test_edge_command_always_names_an_owner_unless_pending_or_terminating() -> None:
    """Nothing is withdrawn without a target: in each state with an owner, the edge routes to a gateway."""
    for state in S:
        record: PoolRecord = record_in(state)
        if state not in (S.PENDING, S.TERMINATING):
            assert edge_pool(record, SPEC).owner is not None


# ---- slots and addresses -----------------------------------------------------------------------------------------


def test_slot_allocation_keeps_existing_slots_and_fills_gaps() -> None:
    assert allocate_indices({}, ["gw-a", "gw-b"], 9) == {"gw-a": 0, "gw-b": 1}
    assert allocate_indices({"gw-a": 0, "gw-b": 1}, ["gw-b"], 9) == {"gw-b": 1}
    assert allocate_indices({"gw-b": 1}, ["gw-c", "gw-b", "gw-d"], 9) == {"gw-b": 1, "gw-c": 0, "gw-d": 2}


def test_slot_allocation_does_not_depend_on_gateway_order() -> None:
    known = {"gw-a": 3, "gw-b": 0}
    assert allocate_indices(known, ["gw-b", "gw-a"], 9) == allocate_indices(known, ["gw-a", "gw-b"], 9) == known


def test_slot_allocation_rejects_more_than_255_gateways() -> None:
    full = [f"gw-{n}" for n in range(MAX_GATEWAYS)]
    assert sorted(allocate_indices({}, full, MAX_GATEWAYS).values()) == list(range(255))
    with pytest.raises(ValueError, match=r"more than 255 are listed.*gw-late"):
        allocate_indices({}, [*full, "gw-late"], MAX_GATEWAYS)


def test_edge_keeps_its_tunnel_addresses_when_another_edge_is_removed() -> None:
    numbered = replace(GROUP, edge_numbers={"edge-1": 0, "edge-2": 1})
    before = tunnel_configs(numbered, [SPEC], agents())
    after = tunnel_configs(replace(numbered, edges=GROUP.edges[1:]), [SPEC], agents())
    assert after["edge", "edge-2"] == before["edge", "edge-2"]
    assert after["node", "gw-b"].tunnels == before["node", "gw-b"].tunnels[1:]


def test_tunnel_addresses_of_a_full_group_are_unique_and_in_range() -> None:
    """No two tunnels share an address, none is one that edges send their probes from, and all lie in their range."""
    slots, numbers = range(0, MAX_GATEWAYS, 2), range(MAX_EDGES)
    pairs = [(slot, number) for slot in slots for number in numbers]
    for version, of in ((4, tunnel_addresses), (6, tunnel_ipv6_addresses)):
        ends = [address for pair in pairs for address in of(GROUP, *pair)[:2]]
        assert len(set(ends)) == 2 * len(pairs)
        tunnels = [tunnel_of(slot, number) for slot, number in pairs]
        sources = {probe_source(t) if version == 4 else probe_source_ipv6(t) for t in tunnels}
        assert len(sources) == MAX_EDGES and not sources & set(ends)
        whole = ip_network(GROUP.tunnel_ipv4 if version == 4 else GROUP.tunnel_ipv6)
        assert all(ip_address(address) in whole for address in (*ends, *sources))


def tunnel_of(slot: int, number: int) -> Tunnel:
    four, six = tunnel_addresses(GROUP, slot, number), tunnel_ipv6_addresses(GROUP, slot, number)
    return Tunnel("gw", slot, "", "", 0, *four, 64512, 64513, number, *six)


@pytest.mark.parametrize(
    ("slot", "edge_index", "expected"),
    [
        (0, 0, ("10.77.0.0", "10.77.0.1", "10.78.0.1")),
        (1, 0, ("10.77.1.0", "10.77.1.1", "10.78.0.2")),
        (1, 1, ("10.77.1.2", "10.77.1.3", "10.78.0.2")),
        (254, 0, ("10.77.254.0", "10.77.254.1", "10.78.0.255")),
    ],
)
def test_tunnel_ipv4_addresses_follow_from_slot_and_edge_index(
    slot: int, edge_index: int, expected: tuple[str, str, str]
) -> None:
    assert tunnel_addresses(GROUP, slot, edge_index) == expected


@pytest.mark.parametrize(
    ("slot", "edge_index", "expected"),
    [
        (0, 0, ("fd77::", "fd77::1", "fd78::1")),
        (1, 0, ("fd77:0:0:1::", "fd77:0:0:1::1", "fd78::2")),
        (1, 1, ("fd77:0:0:1::2", "fd77:0:0:1::3", "fd78::2")),
        (254, 63, ("fd77:0:0:fe::7e", "fd77:0:0:fe::7f", "fd78::ff")),
    ],
)
def test_tunnel_ipv6_addresses_follow_from_slot_and_edge_index(
    slot: int, edge_index: int, expected: tuple[str, str, str]
) -> None:
    assert tunnel_ipv6_addresses(GROUP, slot, edge_index) == expected


def test_one_ipv6_prefix_gives_every_tunnel_of_the_group_its_ipv6_addresses() -> None:
    both = replace(SPEC, name="both", addresses=("192.0.2.64/26", "2001:db8:2::/64"))
    alone, beside = (tunnel_configs(GROUP, pools, agents()) for pools in ([SPEC], [SPEC, both]))
    for key, base in beside.items():
        assert [t.gateway_ipv4 for t in base.tunnels] == [t.gateway_ipv4 for t in alone[key].tunnels]
        assert all(not (t.edge_ipv6 or t.gateway_ipv6 or t.probe_ipv6) for t in alone[key].tunnels)
        assert all(t.edge_ipv6 and t.gateway_ipv6 and t.probe_ipv6 for t in base.tunnels)
        assert set(base.accept) == {*PREFIXES, "192.0.2.64/26", "2001:db8:2::/64"}


def test_group_keeps_ipv6_tunnel_addresses_while_its_ipv6_flag_is_set() -> None:
    """Otherwise its gateways would drop the addresses before its edges stop probing them."""
    for base in tunnel_configs(replace(GROUP, ipv6=True), [SPEC], agents()).values():
        assert all(tunnel.probe_ipv6 for tunnel in base.tunnels)
    assert not replace(GROUP, ipv6=True).as_declared().ipv6


def test_dual_stack_pool_is_one_command_with_both_prefixes() -> None:
    both = replace(SPEC, addresses=("192.0.2.0/26", "2001:db8:2::/64"))
    wanted = pool_desired(record_in(S.ACTIVE_HEALTHY), both, GROUP)
    assert {command.prefixes for command in wanted.values()} == {both.addresses}


def agents() -> dict[tuple[str, str], Identity]:
    found = {("edge", e.name): Identity("edge", e.name, f"key of {e.name}") for e in GROUP.edges}
    lan = {g: f"10.10.0.{n + 1}" for n, g in enumerate(GROUP.gateways)}
    return found | {("node", g): Identity("node", g, f"key of {g}", lan[g]) for g in GROUP.gateways}


def test_tunnel_configs_connect_every_edge_with_every_gateway() -> None:
    bases = tunnel_configs(GROUP, [SPEC], agents())
    edge, gateway = bases["edge", "edge-2"], bases["node", "gw-b"]
    assert [t.name for t in edge.tunnels] == ["gw-a", "gw-b", "gw-c"]
    assert [t.name for t in gateway.tunnels] == ["edge-1", "edge-2"]
    mine, theirs = edge.tunnels[1], gateway.tunnels[1]
    assert (mine.public_key, theirs.public_key) == ("key of gw-b", "key of edge-2")
    assert replace(mine, name="", public_key="") == replace(theirs, name="", public_key="")
    assert (mine.slot, mine.port, mine.edge_index) == (1, 51821, 1)
    assert edge.accept == gateway.accept == PREFIXES
    assert gateway.lan_peers == ("10.10.0.1", "10.10.0.3") and edge.lan_peers == ()


def test_a_gateway_without_a_certificate_is_no_conntrack_sync_peer() -> None:
    """A gateway of 0.7.0 would accept unauthenticated entries from its address, as it would if the list were None."""
    known = agents()
    known["node", "gw-a"] = replace(known["node", "gw-a"], sync_certificate="AAAA")
    bases = tunnel_configs(GROUP, [replace(SPEC, session_addresses=("10.10.0.200",))], known)
    assert bases["node", "gw-b"].sync_peers == (SyncPeer("gw-a", "10.10.0.1", "AAAA"),)
    assert bases["node", "gw-a"].sync_peers == ()


def test_tunnel_is_configured_only_when_both_public_keys_are_known() -> None:
    known = agents()
    del known["node", "gw-b"]
    known["edge", "edge-2"] = replace(known["edge", "edge-2"], public_key="")
    bases = tunnel_configs(GROUP, [SPEC], known)
    assert [t.name for t in bases["edge", "edge-1"].tunnels] == ["gw-a", "gw-c"]
    assert bases["edge", "edge-2"].tunnels == () and bases["node", "gw-b"].tunnels == ()


@pytest.mark.parametrize(("profile", "bfd_ms", "probe_ms"), [("fast", 50, 50), ("lan", 10, 10), ("wan", 300, 300)])
def test_profile_sets_bfd_and_probe_intervals(profile: str, bfd_ms: int, probe_ms: int) -> None:
    base = tunnel_configs(replace(GROUP, profile=profile), [SPEC], agents())["edge", "edge-1"]
    assert (base.bfd_interval_ms, base.bfd_multiplier, base.probe_interval_ms) == (bfd_ms, 3, probe_ms)


def test_gateways_learn_whether_clients_connect_to_the_addresses_of_the_forwards() -> None:
    def unmapped(**fields: object) -> set[bool]:
        wanted = pool_desired(record_in(S.ACTIVE_HEALTHY), replace(SPEC, **fields), GROUP)  # type: ignore[arg-type]
        return {each.unmapped for each in wanted.values() if isinstance(each, NodePool)}

    forwards = (Forward("192.0.2.1", "tcp", 443, 443, "10.10.0.20", 443),)
    assert unmapped(forwards=forwards) == {True}
    assert unmapped(forwards=forwards, port_mappings=(PortMapping("", "tcp", 443, 443, "192.0.2.1"),)) == {False}
    assert unmapped() == {False}
