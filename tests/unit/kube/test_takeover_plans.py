"""The plans of `bgplb cluster take-over` and `hand-back`, and what they refuse."""

from dataclasses import replace

import pytest

from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.kube.api.resources import BasicMetadata, Metadata
from orchestrator.kube.metallb.advertisements import resources, selecting
from orchestrator.kube.metallb.ownership import MANAGED_LABELS
from orchestrator.kube.services.service import Service
from orchestrator.site.takeover.hand_back import plan_hand_back
from orchestrator.site.takeover.inventory import Advertisement, Annotated, AnnotatedMetadata, Inventory
from orchestrator.site.takeover.take_over import plan_take_over

SHOP = Service(BasicMetadata("shop", "default"), addresses=frozenset({"192.0.2.0"}), allocated_from="public")
WEB = {"addresses": ["192.0.2.0/28"], "gatewayRef": "default"}


def named(name, spec, **metadata):
    return {name: Annotated(AnnotatedMetadata(name, "metallb-system", **metadata), spec)}


def cluster(*addresses, name="public", **changes):
    address_pools = named(name, {"addresses": [*addresses] or ["192.0.2.0/28"]})
    return replace(Inventory("networking.example.net", address_pools, (), [SHOP], {}, ["default"]), **changes)


@pytest.mark.parametrize(
    ("written", "expected"),
    [
        (["192.0.2.77/26", "2001:DB8::0010 - 2001:db8::20"], ["192.0.2.64/26", "2001:db8::10-2001:db8::20"]),
        (["192.0.2.9-192.0.2.9", "192.0.2.1/32"], ["192.0.2.9/32", "192.0.2.1/32"]),
        ([f"192.0.2.{number}/32" for number in range(1, 101)], ["192.0.2.1-192.0.2.100"]),
    ],
)
def test_addresses_are_read_as_metallb_reads_them(written, expected):
    spec = plan_take_over(cluster(*written), "public").manifest["spec"]
    assert spec == {"addresses": expected, "autoAssign": True, "gatewayRef": "default"}


def with_pool(**spec):
    return cluster(pools=named("public", WEB | spec))


RESERVED = [{"address": "192.0.2.0", "namespace": "default", "name": "shop"}]
UNRECORDED = Service(BasicMetadata("mail", "default"), addresses=frozenset({"192.0.2.1"}))
"""As a MetalLB before 0.14.9 leaves it, whose annotations have other names."""


@pytest.mark.parametrize(
    ("found", "code", "text"),
    [
        (cluster(name="lan"), ExitCode.NOT_FOUND, "no IPAddressPool 'public'; MetalLB has: lan"),
        (cluster("10.0.0.0/8"), ExitCode.BAD_INPUT, "IPAddressPool/public: EIPPool/public: spec.addresses[0]: value"),
        (cluster(edge_gateways=[]), ExitCode.PREREQUISITE, "install bgplb first"),
        (cluster(services=[UNRECORDED]), ExitCode.PREREQUISITE, "default/mail; upgrade MetalLB to 0.14.9"),
        (cluster(edge_gateways=["a", "b"]), ExitCode.BAD_INPUT, "one of a, b with --edge-gateway"),
        (cluster(pools=named("web", WEB)), ExitCode.REFUSED, "kubectl delete eip web"),
        (with_pool(addresses=["192.0.2.8/29"]), ExitCode.REFUSED, "spec.addresses: the Service default/shop would"),
        (with_pool(avoidBuggyIPs=True), ExitCode.REFUSED, "spec.avoidBuggyIPs: the Service default/shop would"),
        (with_pool(reservations=RESERVED), ExitCode.REFUSED, "spec.reservations: the Service default/shop would"),
        (with_pool(serviceAllocation={"namespaces": ["other"]}), ExitCode.REFUSED, "spec.serviceAllocation: differs"),
    ],
)
def test_a_take_over_is_refused_with_its_cause(found, code, text):
    with pytest.raises(BgplbError) as refusal:
        plan_take_over(found, "public")
    assert refusal.value.code == code and text in str(refusal.value)


def test_the_services_of_another_load_balancer_do_not_make_metallb_seem_old():
    assert plan_take_over(cluster(services=[SHOP, UNRECORDED]), "public").steps
    assert plan_take_over(cluster("198.51.100.0/28", services=[UNRECORDED]), "public").steps


def test_an_eip_pool_that_its_author_wrote_is_kept():
    plan = plan_take_over(with_pool(addresses=["192.0.2.0/24"], serviceAllocation={"priority": 3}), "public")
    assert not [step for step in plan.steps if "EIPPool" in step.text]
    assert plan.notes == ["new Services must now name public, because the EIPPool has no autoAssign"]


def test_a_service_on_its_way_to_another_pool_is_left_alone():
    other = named("other", WEB | {"addresses": ["198.51.100.0/28"]})
    services = [
        SHOP,
        Service(BasicMetadata("mail", "default"), "other", addresses=SHOP.addresses, allocated_from="public"),
    ]
    said = [step.text for step in plan_take_over(cluster(pools=other, services=services), "public").steps]
    assert [text for text in said if "Service" in text] == ["annotate the Service default/shop, which keeps 192.0.2.0"]


def test_an_advertisement_of_other_pools_is_left_alone():
    l2, _ = resources("metallb-system")
    specs = {"lan": {"ipAddressPools": ["lan"]}, "zone": {"ipAddressPoolSelectors": [{"matchLabels": {"zone": "a"}}]}}
    found = cluster(advertisements=[Advertisement(l2, Metadata(name), spec) for name, spec in specs.items()])
    assert not [step for step in plan_take_over(found, "public").steps if "Advertisement" in step.text]


def test_an_advertisement_can_select_a_taken_pool_by_its_authors_labels():
    by_kind = {"L2Advertisement": named("zone", {"ipAddressPoolSelectors": [{"matchLabels": {"zone": "a"}}]}).values()}
    taken = named("public", {}, labels=MANAGED_LABELS | {"zone": "a"})["public"]
    assert selecting("public", by_kind, taken) == ("L2Advertisement/zone",)
    assert selecting("public", by_kind, None) == ()


def test_a_pool_with_what_metallb_lacks_is_not_handed_back():
    with pytest.raises(BgplbError, match=r"spec\.reservations: MetalLB cannot do this"):
        plan_hand_back(with_pool(reservations=RESERVED), "public")


def test_a_damaged_note_of_the_take_over_is_named():
    damaged = named("public", WEB, annotations={"networking.example.net/taken-over": "yes"})
    with pytest.raises(BgplbError, match=r"IPAddressPool/public: metadata\.annotations: .*taken-over"):
        plan_hand_back(cluster(address_pools=damaged), "public")
