"""The order in which an agent removes rules, routes and translations. Every dependency is a mock."""

from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest
import yaml

from dataplane.errors import KernelRefused, KernelTimeout
from fsm.records import EgressRoute
from orchestrator.agent.controller import DesiredState
from orchestrator.agent.problems import Problems
from orchestrator.egress import controller as egress
from orchestrator.egress import removal
from orchestrator.egress.flows import Ledger
from orchestrator.egress.reload import AttachmentReloader
from orchestrator.egress.requests import egress_source
from orchestrator.egress.state import EgressState, kernel_state
from orchestrator.gateway.state import Uplink
from tests.support.agents.egress_settings import FABRIC, LAN, ORDER
from tests.support.config import egress_texts

ROUTE = EgressRoute("vpc-1", "lan", ORDER.locator, ("10.200.0.1/32",))
NODE = FABRIC.model_copy(update={"tenants": (LAN,)})


def called(mock, *names):
    """Return the calls of these methods, in order."""
    return [each[0] for each in mock.mock_calls if each[0] in names]


@pytest.fixture
def runtime(monkeypatch):
    runtime = Mock(problems=Problems(Mock()), rules=AsyncMock(), probes=AsyncMock(), limits=AsyncMock())
    runtime.desired_state.return_value, runtime.delete.return_value = DesiredState(), 0
    monkeypatch.setattr(removal, "StandInTenant", lambda: runtime.probes)
    monkeypatch.setattr(removal, "ConnectionLimits", {"bgplb-egress": runtime.limits}.get)
    runtime.portless = AsyncMock()
    monkeypatch.setattr(removal, "PortlessFlows", lambda: runtime.portless)
    monkeypatch.setattr(removal, "DEVICE", "bgplb-egress")
    for module in (removal, egress):
        monkeypatch.setattr(module, "delete_translations", runtime.delete)
    return runtime


REMOVAL = "rules.ensure", "probes.remove", "limits.remove", "portless.ensure", "delete", "save"


@pytest.mark.parametrize(
    "saved",
    [
        {"tenants": {"p": ROUTE}},
        {"gateways": {"g": ORDER}},
        *({name: {"10.200.0.1/32": "holder"}} for name in ("translated", "forwarded")),
    ],
)
async def test_removed_egress_loses_its_rules_before_its_limits_and_is_forgotten_last(runtime, saved):
    controller = removal.RemovedEgress(runtime, EgressState(tables=(1001,), **saved), runtime.save)
    runtime.desired_state.return_value = DesiredState(is_complete=False)
    await controller.after_apply()
    assert called(runtime, *REMOVAL) == []
    runtime.desired_state.return_value = DesiredState()
    for _ in range(2):
        await controller.after_apply()
    assert called(runtime, *REMOVAL) == list(REMOVAL)
    runtime.save.assert_called_once_with(EgressState(tables=(1001,)))
    runtime.probes.remove.assert_called_once_with(runtime.kernel.netlink)
    runtime.portless.ensure.assert_called_once_with(())
    addresses, is_outdated = runtime.delete.call_args.args
    assert bytes(4) in addresses and callable(is_outdated)


@pytest.mark.parametrize("step", ["rules.ensure", "delete"])
async def test_removed_egress_is_not_forgotten_after_a_failed_step(runtime, step):
    runtime.configure_mock(**{f"{step}.side_effect": OSError(1, "refused")})
    await removal.RemovedEgress(runtime, EgressState(tenants={"p": ROUTE}), runtime.save).after_apply()
    assert (called(runtime, *REMOVAL)[-1], "egress" in runtime.problems) == (step, True)


@pytest.mark.parametrize("number", [None, 1])
async def test_flows_that_cannot_be_deleted_are_an_error_of_the_kernel(runtime, number):
    runtime.delete.side_effect = OSError(number, "refused")
    with pytest.raises(KernelRefused, match="conntrack entries") as refused:
        await removal.remove_egress(EgressState(tenants={"p": ROUTE}), None)
    assert refused.value.errno == (number or 0)


@pytest.mark.parametrize("failing", [None, "rules.ensure", "delete"])
async def test_a_new_tenant_is_routed_only_after_the_old_rules_and_flows_are_gone(runtime, failing):
    def save(state):
        node.persisted.state = state

    old = Ledger(NODE, EgressState(tenants={"old": ROUTE})).recorded()
    node = egress.TenantEgress(runtime, NODE, lambda: None, Mock(), Mock(), None, None, old, None)
    node.persisted = runtime.persisted = Mock(state=old, save_async=save, flush=AsyncMock())
    runtime.clock.now.return_value = runtime.reconciler.repairs = 0
    node._save(replace(old, tenants={"new": ROUTE}))
    steps = "rules.ensure", "delete", "persisted.flush"
    await node.after_apply()
    assert (called(runtime, *steps), node.routes()) == ([], None), "the routes are still those of the old tenant"
    node._prepared = node._ledger
    if failing:
        runtime.configure_mock(**{f"{failing}.side_effect": KernelTimeout("kernel", 5)})
    await node.after_apply()
    assert node.routes() == (None if failing else {1001: ROUTE})
    assert called(runtime, *steps) == list(steps[: steps.index(failing) + 1] if failing else steps)


def test_what_lacks_its_rules_loses_its_routes_and_a_second_policy_does_not_take_its_place():
    def build(config, state):
        return kernel_state(config, state, Uplink(10200, ("bgplb-e0",)))

    tenants = {"a": ROUTE, "b": replace(ROUTE, inner=("10.200.0.2/32",))}
    state = EgressState({"g": ORDER}, tenants)
    source = egress_source(NODE, state, build)
    isolation, policy, gateway = source.requests
    assert (policy.subject, policy.settings) == ("the policy a", (ROUTE.inner, ROUTE.ports))
    assert (gateway.addresses, gateway.is_essential, gateway.settings) == (ORDER.addresses, True, ORDER.inner)
    assert {(each.option, each.effect) for each in (policy, gateway)} == {("egress", "its tenants' traffic is dropped")}
    assert egress_source(FABRIC, state, build).requests == [policy, gateway] and "isolation" in isolation.option
    assert source.without([]) == build(NODE, state)
    assert source.without([policy]) == build(NODE, replace(state, tenants={}))
    assert source.without([gateway]) == build(NODE, replace(state, gateways={}))
    closed, only_gateway = source.without([isolation]), build(FABRIC, state)
    assert (closed.rules, closed.nft) == (only_gateway.rules, only_gateway.nft)
    assert sorted((x.table, x.kind) for x in closed.routes - only_gateway.routes) == [(1001, "unreachable")] * 2


async def test_a_tenant_is_detached_only_by_a_valid_file_that_was_read_twice(runtime, tmp_path):
    path = tmp_path / "node-agent.yaml"
    reloader = AttachmentReloader(runtime, path, egress_texts.read(tenants=[egress_texts.LAN]), runtime.apply)
    for settings in ({"egress": egress_texts.FABRIC | {"interface": "other"}}, {}, {"egress": 1}):
        path.write_text(yaml.safe_dump(egress_texts.HEAD | settings))
        for _ in range(2):
            await reloader.poll()
        (problem,) = runtime.problems.messages()
        assert str(path) in problem and "cannot be read" not in problem
    path.write_text(yaml.safe_dump(egress_texts.HEAD | {"egress": egress_texts.FABRIC}))
    await reloader.poll()
    assert runtime.problems and not runtime.apply.called
    await reloader.poll()
    runtime.apply.assert_called_once_with(())
