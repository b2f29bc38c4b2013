"""Tenant egress: each policy has one fixed gateway, and all nodes get the resulting desired state."""

from dataclasses import replace

from fsm.egress import srv6
from fsm.records import (
    Attachment,
    EgressRoute,
    GatewayEgress,
    NetworkGatewaySpec,
    Request,
)
from orchestrator.leader import egress
from orchestrator.leader.requests import Decision, decide
from orchestrator.status.egress import inner_addresses, policy_json
from tests.unit.leader.egress_records import GROUP, MAIL, ONE, POOLS, WEB, Store, attachment_on

TWO = NetworkGatewaySpec("two", "egress-2", "2001:db8:a2::/48", ("100.64.1.0/29", "fd64:1::/64"))


def test_egress_policies_configure_compute_nodes_and_gateways() -> None:
    store = Store()
    store.report_attachments("node-1", attachment_on(1, WEB), attachment_on(1, MAIL))
    store.settle((ONE,), WEB, MAIL)
    mail, web = (store.cache.egress_policies()[policy.name].places["node-1"] for policy in (MAIL, WEB))
    assert {mail.number, web.number} == {0, 1}
    inner = tuple(f"{text}{web.number + 1}/{bits}" for text, bits in (("100.64.0.", 32), ("fd64::", 128)))
    assert store.desired("node-1", "tenant", WEB.name) == EgressRoute("vpc-web", "lan", ONE.locator, inner)
    for gateway in GROUP.gateways:
        order = store.desired(gateway, "egress", "one")
        assert isinstance(order, GatewayEgress)
        assert order.addresses == POOLS[0].addresses
        assert {order.tenants[address] for address in inner} == {attachment_on(1, WEB).sid}


def test_egress_policy_keeps_its_gateway_when_others_are_added() -> None:
    policies = [replace(WEB, name=f"team.web-{n}", vpc=f"vpc-{n}") for n in range(20)]
    store = Store()
    store.settle((ONE,), *policies)
    assert {spec.gateway for spec in store.cache.egress_policies().values()} == {"one"}
    store.settle((ONE, TWO), *policies)  # a new gateway, and every policy as its manifest has it: without one
    assert {spec.gateway for spec in store.cache.egress_policies().values()} == {"one"}
    store.settle((ONE, TWO), *policies, replace(MAIL, name="team.late"))
    assert len(store.cache.egress_policies()) == 21


def test_only_an_operator_request_reassigns_an_egress_policy() -> None:
    store = Store()
    store.report_attachments("node-1", attachment_on(1, WEB), attachment_on(1, MAIL))
    store.settle((ONE, TWO), WEB, MAIL)
    before = store.cache.egress_policies()[WEB.name].gateway
    other = {"one": "two", "two": "one"}[before]

    def ask(subject: str, target: str) -> Decision:
        return decide(Request("1", "egress-reassign", subject, target, "why", "op"), store.cache, {})

    assert "there are: team/mail, team/web" in ask("team.none", other).answer
    assert "there are: one, two" in ask(WEB.name, "three").answer
    assert "already" in ask(WEB.name, before).answer
    decision = ask(WEB.name, other)
    assert decision.answer == f"policy team/web is assigned to {other} instead of {before}: its connections break"
    store.write(*decision.writes)
    store.settle((ONE, TWO), WEB, MAIL)
    assert store.cache.egress_policies()[WEB.name].gateway == other
    order = store.desired("node-1", "tenant", WEB.name)
    assert isinstance(order, EgressRoute)
    assert order.locator == {"one": ONE, "two": TWO}[other].locator


def test_pending_egress_policy_is_assigned_to_the_first_gateway() -> None:
    store = Store()
    store.report_attachments("node-1", attachment_on(1, WEB))
    store.settle((), WEB)
    assert store.cache.egress_policies()[WEB.name].gateway == ""
    assert store.desired("node-1", "tenant", WEB.name) is None
    store.settle((TWO,), WEB)
    assert isinstance(store.desired("node-1", "tenant", WEB.name), EgressRoute)


def test_removed_attachment_loses_only_its_own_egress_routes() -> None:
    store = Store()
    store.report_attachments("node-1", attachment_on(1, WEB), attachment_on(1, MAIL))
    store.report_attachments("node-2", attachment_on(2, WEB))
    store.settle((ONE,), WEB, MAIL)
    before = store.cache.egress_policies()[WEB.name].places["node-2"]
    store.report_attachments("node-1", attachment_on(1, MAIL))
    store.settle((ONE,), WEB, MAIL)
    assert store.desired("node-1", "tenant", WEB.name) is None
    assert store.cache.egress_policies()[WEB.name].places == {"node-2": before}
    order = store.desired("gw-a", "egress", "one")
    assert isinstance(order, GatewayEgress)
    assert {*order.tenants.values()} == {attachment_on(2, WEB).sid, attachment_on(1, MAIL).sid}


def test_egress_policy_waits_when_inner_addresses_are_exhausted() -> None:
    policies = [replace(WEB, name=f"team.web-{n}", vpc=f"vpc-{n}") for n in range(8)]
    store = Store()
    store.report_attachments(
        "node-1", *(Attachment(p.vpc, "lan", f"2001:db8:c1:{n + 1}::") for n, p in enumerate(policies))
    )
    store.settle((ONE,), *policies)
    placed = [spec for spec in store.cache.egress_policies().values() if spec.places]
    assert len(placed) == 6, "a /29 has eight addresses, and neither the first nor the last is given"
    assert len({spec.places["node-1"].number for spec in placed}) == 6


def test_thousand_egress_policies_need_one_key_per_gateway() -> None:
    gateway = replace(ONE, inner=("100.64.0.0/18",))
    policies = [replace(WEB, name=f"team.web-{n}", vpc=f"vpc-{n}") for n in range(1000)]
    store = Store()
    store.report_attachments(
        "node-1", *(Attachment(p.vpc, "lan", f"2001:db8:c1:{n + 1:x}::") for n, p in enumerate(policies))
    )
    assert store.settle((gateway,), *policies) <= 5 + len(policies) // egress.POLICIES_PER_PASS
    orders = {place for place in store.cache.egress if place.type == "egress"}
    assert {place.agent for place in orders} == {"gw-a", "gw-b"}
    assert len(orders) == 2


def test_status_and_metrics_map_inner_addresses_to_tenants() -> None:
    """The gateways' metrics identify tenants only by inner address."""
    store = Store()
    store.report_attachments("node-1", attachment_on(1, WEB))
    store.settle((ONE,), WEB)
    shown = policy_json(store.cache.egress_policies()[WEB.name], ONE)
    assert shown["inner"] == {"node-1": ["100.64.0.1", "fd64::1"]}
    named = [(inner, "team/web", "vpc-web", "lan", "node-1") for inner in shown["inner"]["node-1"]]
    assert inner_addresses(store.cache) == named, "metrics name it so"


def test_shrunk_inner_block_keeps_as_many_egress_policies_as_fit() -> None:
    store, policies = Store(), [replace(WEB, name=f"team.web-{n}", vpc=f"vpc-{n}") for n in range(5)]
    store.report_attachments("node-1", *(attachment_on(1, policy) for policy in policies))
    store.settle((ONE,), *policies)
    assert len(inner_addresses(store.cache)) == 2 * len(policies)
    smaller = replace(ONE, inner=("100.64.0.0/30", "fd64::/64"))
    store.settle((smaller,), *policies)
    inner = [inner for inner, *_ in inner_addresses(store.cache) if "." in inner]
    assert len(inner) == len(set(inner)) == srv6.capacity(smaller.inner[0])
