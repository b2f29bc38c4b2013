"""A reconcile pass writes filters before tunnels, routes and announcements, and deletes nothing that may be wanted."""

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock, Mock, call

import pytest

from dataplane.diff import AddAddress, AddRoute, DeleteLink, DeleteRoute, DeleteRule, SetLink
from dataplane.errors import DataplaneError
from dataplane.model import RULE_PRIORITIES, Address, KernelState, Link, Route, Rule
from orchestrator.agent.controller import DesiredState
from orchestrator.agent.problems import Problems
from orchestrator.agent.reconciler import Reconciler
from orchestrator.agent.runtime import AgentRuntime
from orchestrator.daemons import node_agent
from orchestrator.gateway.controller import GatewayPoolController

PASS = ["retry", "a.prepare", "b.prepare", "converge", "bird", "a.after_apply", "b.after_apply"]


@pytest.mark.parametrize(("failing", "problem"), [("", None), ("a.prepare", "kernel"), ("bird", "bird")])
async def test_controllers_prepare_in_order_before_routes_and_bird_and_a_failure_skips_no_filter(failing, problem):
    steps = AsyncMock(**{f"{failing}.side_effect": DataplaneError("broken")} if failing else {})
    runtime = AgentRuntime.__new__(AgentRuntime)
    runtime.problems, runtime.controllers = Problems(Mock()), (steps.a, steps.b)
    runtime.rules, runtime.reconciler, runtime._configure_bird = steps, steps, steps.bird
    observed = await runtime.reconcile()
    assert [each[0] for each in steps.mock_calls] == PASS
    assert observed is (None if problem == "kernel" else steps.converge.return_value)
    assert [each for each in ("kernel", "bird") if each in runtime.problems] == [problem] * bool(problem)
    assert ("broken" in runtime.unready_reason()) is bool(problem)


async def test_a_gateway_has_all_its_filters_and_its_pools_prepare_first(tmp_path, monkeypatch):
    parts = MagicMock(acquire_host=AsyncMock(), serve=AsyncMock(), _wait_for_certificate=AsyncMock())
    wiring = "node_main", "_extra_controllers", "_egress_controllers"
    for name, value in vars(node_agent).items():
        if callable(value) and name not in wiring:
            monkeypatch.setattr(node_agent, name, getattr(parts, name))
    monkeypatch.setattr(node_agent, "isinstance", lambda *_: False, raising=False)
    await node_agent.node_main(MagicMock(state_dir=tmp_path))
    names = "GatewayPoolController TenantEgress TenantLimits TenantFirewall PortForwards GatewayTunnelFilter"
    expected = [getattr(parts, name).return_value for name in (*names.split(), "RoutedPorts", "_client_guard")]
    controllers = parts.create_runtime.return_value.controllers
    assert controllers[0] is expected[0] and [each for each in controllers if each in expected] == expected


def tunnel_config(*families):
    tunnels = [SimpleNamespace(gateway_ipv6=each == 6) for each in families]
    return SimpleNamespace(tunnels=tunnels, probe_interval_ms=100)


NONE, IPV4, DUAL = tunnel_config(), tunnel_config(4), tunnel_config(6)


def gateway(before, config, *, synced=True):
    """Return a stand-in for a gateway's controller, and the steps that change the kernel."""
    pools, steps = AsyncMock(_passes=1, _synced=synced, state=SimpleNamespace(base=config)), AsyncMock()
    pools.configure_mock(_remove_orphans=Mock(), lan=Mock(targets=lambda: {"b", "a"}))
    pools._prepared = None if before is None else SimpleNamespace(base=before)
    pools._compute_desired, pools._announcer.held = lambda: pools.state.base, ["web"]
    pools._ensure_responder, pools.runtime.reconciler, pools.tunnels = steps.responder, steps, steps
    return pools, steps


@pytest.mark.parametrize(
    ("before", "config", "synced", "routes_first"),
    [
        (None, IPV4, False, False),
        (IPV4, NONE, True, False),
        (IPV4, IPV4, True, False),
        (IPV4, DUAL, True, True),
        *((before, DUAL, True, False) for before in (None, NONE, DUAL)),
    ],
)
async def test_a_gateways_rules_precede_its_tunnels(before, config, synced, routes_first):
    def check():
        assert pools._desired is config

    pools, steps = gateway(before, config, synced=synced)
    steps.ensure_rules.side_effect, steps.converge.side_effect = check, DataplaneError
    await GatewayPoolController.prepare(pools)
    routes = [call.converge()] * routes_first
    assert steps.mock_calls == [call.responder(config), call.ensure_rules(), *routes, call.ensure(config)]
    assert (pools._passes, pools._admitting) == (2, {"web"})
    pools.lan.probe.set_targets.assert_called_once_with(["a", "b"], 100)


async def test_a_gateway_opens_no_tunnel_without_its_rules():
    pools, steps = gateway(None, IPV4)
    steps.ensure_rules.side_effect = DataplaneError
    with pytest.raises(DataplaneError):
        await GatewayPoolController.prepare(pools)
    assert not steps.ensure.called


async def test_a_gateway_without_any_desired_state_changes_nothing():
    pools, steps = gateway(None, NONE, synced=False)
    await GatewayPoolController.prepare(pools)
    assert steps.mock_calls == []


async def test_a_tunnel_config_that_arrives_during_a_pass_is_saved_before_it_is_applied():
    pools, steps = gateway(None, IPV4)
    pools.persisted.flush.side_effect = lambda: setattr(pools.state, "base", DUAL)
    await GatewayPoolController.prepare(pools)
    assert (pools.persisted.flush.call_count, steps.ensure.call_args) == (2, call(DUAL))
    assert pools.cni.adapt.await_count == 2


OLD, KEPT, ABSENT = (Link(f"bgplb-{name}", "dummy", 1400, "bgplb:") for name in ("old", "kept", "absent"))
STALE, RULE = Route("192.0.2.0/24", 254, KEPT.name), Rule("ipv4", min(RULE_PRIORITIES), 10200)
ACTUAL = KernelState(frozenset({OLD, KEPT}), routes=frozenset({STALE}), rules=frozenset({RULE}), nft="filters")


def operations(desired, **fields):
    kernel = SimpleNamespace(sysctls=SimpleNamespace(read=lambda names: dict.fromkeys(names, "0")))
    ops = Reconciler(kernel, None, None, log := Mock())._ops(ACTUAL, DesiredState(desired, **fields))
    assert log.mock_calls == [call("tunnel removed", device=OLD.name)] * (DeleteLink(OLD.name) in ops)
    return ops


def test_only_a_complete_desired_state_deletes_and_never_the_filters_or_a_pending_route():
    desired = KernelState(frozenset({KEPT}))
    assert operations(desired) == (DeleteRule(RULE), DeleteRoute(STALE), DeleteLink(OLD.name))
    assert operations(desired, pending_prefixes={STALE.prefix}) == (DeleteRule(RULE), DeleteLink(OLD.name))
    assert operations(desired, is_complete=False) == ()


def test_a_sysctl_is_not_overwritten_before_its_original_value_is_saved():
    assert operations(KernelState(sysctls={"net.ipv4.ip_forward": "1"}), is_complete=False) == ()


def test_while_an_interface_is_missing_the_others_get_additions_only():
    links = replace(KEPT, mtu=1300), ABSENT
    addresses = [Address(link.name, "10.77.0.0/31") for link in links]
    routes = [Route("198.51.100.0/24", 10200 + n, link.name) for n, link in enumerate(links)]
    blackhole = Route("203.0.113.0/24", 10200, kind="blackhole")
    ops = operations(KernelState(frozenset(links), frozenset(addresses), frozenset({*routes, blackhole})))
    assert ops == (SetLink(links[0]), AddAddress(addresses[0]), AddRoute(routes[0]), AddRoute(blackhole))
