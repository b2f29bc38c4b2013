"""Which ports and addresses an edge takes for its port mappings, given its own addresses, routers and listeners."""

from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from dataplane.errors import KernelError
from dataplane.host.sockets import Listener
from dataplane.netlink.lookup import Hop
from dataplane.nft.forwarding import mapping_rules
from fsm.fence import AcceptedCommand, FenceState
from fsm.records import EdgePool, EdgeSpec, NodePool
from fsm.records.address_lists import ListRef
from fsm.records.forwarding import PortMapping
from fsm.records.outbound import SourceNat
from orchestrator.agent.controller import DesiredState
from orchestrator.agent.validation import check_pool
from orchestrator.edge.keeping import Hold, Keeping
from orchestrator.edge.leak_guard import is_diverting
from orchestrator.edge.port_mappings import PortMappings, _HostNetwork
from orchestrator.edge.state import EdgeState
from orchestrator.manifests.exposures import SPARE_RANGES
from tests.support.agents.edge_world import EdgeWorld
from tests.support.agents.fakes import EDGES, make_tunnel_config
from tests.support.agents.flow_table import flow, flow_table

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
    controller._lookup.read_rules, steering.runtime.kernel.sysctls.read = tuple, lambda names: {}
    steering.runtime.problems.capture, steering.desired_state = nullcontext, DesiredState

    async def prepare(command, sshd="0.0.0.0", more=(), edges=(), listeners=()):
        subnets = dict.fromkeys((f"{OWN}/24", f"{SECOND}/24", *more), 2)
        host = _HostNetwork(subnets, {4: Hop(2, 254, ROUTER)}, [Listener("tcp", sshd, 22), *listeners], {4: OWN})
        host = replace(host, ipv4_devices={2: "eth0"})
        controller._read_host = AsyncMock(return_value=host)
        steering.state = EdgeState(
            "key",
            replace(make_tunnel_config("edge", "edge-1"), independent_edges=edges),
            FenceState({"web": AcceptedCommand(command, 1)}),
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


@pytest.mark.parametrize("failing", ["", "stage", "ensure_rules"])
async def test_a_port_opens_after_its_filter_is_staged_and_the_old_filters_go_last(prepared, failing):
    edge = await prepared(pool())
    steps = edge._lists = edge._runtime.reconciler = AsyncMock(has_filters=True, loaded={})
    if failing:
        getattr(steps, failing).side_effect = KernelError("nft")
    with pytest.raises(KernelError) if failing else nullcontext():
        await prepared(pool(restricted := replace(mapping("", 443), sources=("203.0.113.0/24",))))
    order = ["stage", "ensure_rules", "commit"]
    assert [each[0] for each in steps.method_calls] == order[: order.index(failing or "commit") + 1]
    assert (edge.desired_state().kernel.nft is None) == (failing == "stage")
    steps.stage.assert_called_once_with([restricted], ())


@pytest.mark.parametrize("lists", [None, AsyncMock(has_filters=False, loaded={})], ids=["no table", "refused table"])
async def test_the_main_table_has_the_filters_that_the_lists_table_lacks(prepared, lists):
    (await prepared(pool()))._lists = lists
    edge = await prepared(pool(replace(mapping("", 443), sources=("203.0.113.0/24",))))
    assert "203.0.113.0" in edge.desired_state().kernel.nft


@pytest.mark.parametrize("lacking", ["", "allow", "deny", "limit"])
async def test_a_pool_is_confirmed_only_with_all_its_filters_in_force(prepared, lacking):
    filtered = replace(mapping("", 443), allow_lists=(ListRef("a", "allow"),), deny_lists=(ListRef("d", "deny"),))
    edge, command = await prepared(pool()), pool(filtered)
    edge._lists = AsyncMock(loaded={"allow", "deny"} - {lacking})
    edge.enforces_limits = lambda *asked: asked == ("web", (filtered,)) and lacking != "limit"
    await prepared(command)
    confirmed = edge._controller.reporter.mapped
    assert (confirmed.get("web") == command.mapped, "web" in confirmed) == (not lacking, lacking in ("", "limit"))


@pytest.mark.parametrize("address", [ROUTER, EDGES[0].endpoint])
async def test_port_mapping_refuses_the_routers_address_and_the_pre_nat_address(prepared, address):
    edge = await prepared(pool(mapping(address, 443)))
    assert (edge.desired_state().kernel.nft, edge._proxied) == (None, set())
    assert [fault.kind for fault in edge.faults()] == ["in-use"]


async def test_the_port_of_a_tunnel_is_never_mapped_and_gets_its_own_fix(prepared):
    port = make_tunnel_config("edge", "edge-1").tunnels[0].port
    edge = await prepared(pool(replace(mapping("", port), protocol="udp")), listeners=[Listener("udp", "::", port)])
    (fault,) = edge.faults()
    assert edge.desired_state().kernel.nft is None
    assert fault.kind == "in-use" and "tunnel.portBase" in fault.fix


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


@pytest.mark.parametrize(
    ("source", "stated", "used", "kinds"),
    [
        (f"{POOL}/32", "", OWN, []),
        (f"{POOL}/32", EXTRA, EXTRA, []),
        (f"{POOL}/32", ROUTER, "", ["in-use"]),
        (f"{POOL6}/128", "", "", ["uplink"]),
    ],
)
async def test_pool_with_only_source_nat_gets_its_public_address_or_a_fault(prepared, source, stated, used, kinds):
    command = EdgePool((source,), "gw-a", 1, source_nat=(SourceNat(source, stated),))
    edge = await prepared(command)
    assert edge.desired_state().kernel.nft == mapping_rules((), "bgplb-", [SourceNat(source, used)])
    assert ([fault.kind for fault in edge.faults()], edge._proxied) == (kinds, {used} & {EXTRA})
    assert edge._controller.reporter.mapped == {"web": command.mapped}


@pytest.fixture
async def guarded(prepared):
    """An edge with a tunnel, before its first pool with source NAT. `rp_filter` is what all its sysctls read."""
    edge = await prepared(pool())
    edge.rp_filter, edge._controller.tunnels.links = "2", {"gw-a": SimpleNamespace(device="bgplb-g0")}
    edge._runtime.kernel.sysctls.read = lambda names: dict.fromkeys(names, edge.rp_filter)
    edge._lookup.read_rules = lambda: edge.desired_state().kernel.rules
    return edge


OUTBOUND = replace(pool(), source_nat=(SourceNat(f"{POOL}/32", ""),))


def diverted(edge):
    return [(rule.source, rule.iif) for rule in edge.desired_state().kernel.rules if is_diverting(rule)]


async def test_leak_guard_diverts_a_pool_only_once_the_table_marks_it_and_outlasts_the_agent(prepared, guarded):
    guarded._runtime.reconciler.ensure_rules.side_effect = KernelError("refused")
    with pytest.raises(KernelError):
        await prepared(OUTBOUND)
    assert diverted(guarded) == []
    guarded._runtime.reconciler.ensure_rules.side_effect = None
    await prepared(OUTBOUND)
    assert diverted(guarded) == [(f"{POOL}/32", "bgplb-g0")]
    assert "source_nat_mark" in guarded.desired_state().kernel.nft
    await guarded.close()
    guarded._runtime.kernel.netlink.apply.assert_awaited_once_with([])


async def test_a_leak_guard_for_a_former_owner_alone_ends_with_the_agent(guarded):
    keeping = {"web": Keeping("gw-b", (Hold("gw-b", 1, 0.0, 60),))}
    guarded._controller.state = replace(guarded._controller.state, keeping=keeping)
    await guarded.prepare()
    assert diverted(guarded) == [(f"{POOL}/32", "bgplb-g0")]
    await guarded.close()
    (deletions,) = guarded._runtime.kernel.netlink.apply.await_args.args
    assert [is_diverting(deletion.rule) for deletion in deletions] == [True, False]


@pytest.mark.parametrize(
    ("protocol", "address", "is_guarded"),
    [
        ("udp", POOL, True),
        *(("udp", each.partition("/")[0], True) for each in SPARE_RANGES[4]),
        ("udp", "192.0.2.1", False),
        ("tcp", POOL, False),
    ],
)
async def test_leak_guard_covers_a_private_pool_while_it_has_a_udp_port(
    prepared, guarded, protocol, address, is_guarded
):
    await prepared(pool(PortMapping("", protocol, 53, 53, address)))
    assert diverted(guarded) == [(f"{address}/32", "bgplb-g0")] * is_guarded
    await prepared(pool())
    assert guarded.desired_state().kernel == DesiredState().kernel


async def test_leak_guard_yields_to_strict_rp_filter_before_its_marks_go(prepared, guarded):
    runtime = (await prepared(OUTBOUND))._runtime
    for value, clash in (("2", False), ("1", True)):
        guarded.rp_filter, runtime.reconcile_soon = value, False
        guarded.observe()
        assert runtime.reconcile_soon is clash
    runtime.reset_mock()
    await prepared(OUTBOUND)
    assert diverted(guarded) == []
    assert [call[0] for call in runtime.mock_calls] == ["kernel.netlink.apply", "reconciler.ensure_rules"]


LAN_HOST = SourceNat("192.168.1.20/32", POOL)
GATEWAY = NodePool((f"{POOL}/32",), True, 1, outbound=(LAN_HOST,), next_hops=("192.168.1.240",))


@pytest.mark.parametrize(
    ("invalid", "error"),
    [
        (pool(replace(mapping("", 22), sources=("::/0",))), "not an IPv4 prefix"),
        (pool(replace(mapping("", 22), sources=("10.0.0.1/8",))), "host bits"),
        (replace(pool(), source_nat=(SourceNat("10.79.0.0/24", ""),)), "not in the pool"),
        (replace(pool(), source_nat=(SourceNat(f"{POOL}/32", OWN6),)), "another IP version"),
        (replace(GATEWAY, outbound=(replace(LAN_HOST, to=OWN),)), "not in the pool"),
        (replace(GATEWAY, outbound=(replace(LAN_HOST, to=""),)), "does not appear to be"),
        (replace(GATEWAY, outbound=(LAN_HOST,) * 1025), "more than 1024"),
        (replace(GATEWAY, outbound_excluded=("fe80::%eth0/64",)), "not a plain prefix"),
        (replace(GATEWAY, next_hops=("127.0.0.1",)), "not an address of another host"),
    ],
)
def test_agent_rejects_an_invalid_allow_list_or_outbound_setting(invalid, error):
    check_pool(GATEWAY)
    with pytest.raises(ValueError, match=error):
        check_pool(invalid)


@pytest.mark.parametrize(("endpoint", "claimed"), [(EXTRA, set()), ("2001:db8::9", {EXTRA})])
async def test_an_edge_does_not_claim_the_address_of_another_server(prepared, endpoint, claimed):
    edge = await prepared(pool(mapping(EXTRA, 443)), edges=(EdgeSpec("edge-2", endpoint, 64512),))
    assert (edge._proxied, edge.faults()) == (claimed, [])


async def test_narrowing_an_allow_list_ends_the_open_flows_that_it_no_longer_admits(prepared, monkeypatch):
    monkeypatch.setattr("orchestrator.edge.port_mappings.ensure_proxies", lambda wanted: set())
    flows = [flow(f"{client}:5000", f"{OWN}:443", dnat=f"{POOL}:443") for client in ("192.0.2.1", "192.0.2.9", EXTRA)]
    table = flow_table(monkeypatch, *flows)
    for sources, left in (((), flows), (("192.0.2.0/24",), flows[:2]), (("192.0.2.1/32",), flows[:1])):
        edge = await prepared(pool(replace(mapping("", 443), sources=sources)))
        await edge.after_apply()
        assert table == set(left)
