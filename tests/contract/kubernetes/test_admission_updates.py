"""Admission rejects only what a request adds. Each rule of the chart needs an object here that already breaks it."""

import json
import re
from collections.abc import Iterator
from copy import deepcopy
from typing import Any

import pytest
import yaml

from tests.contract.kubernetes.admitted_objects import LABELLED, OURS, THEIRS, advertisement, pool, refusal, service
from tests.contract.kubernetes.chart import CHART, objects
from tests.contract.kubernetes.conftest import running
from tests.support.kubernetes.cluster import ControlPlane, Refused
from tests.support.waiting import until

pytestmark = pytest.mark.slow

ADDRESSES = "metallb.io/loadBalancerIPs"
OPEN_PREFIX = "192.0.2.96/27"
RESERVATION = {"address": "192.0.2.9", "namespace": "default", "name": "mail"}
POOLS = [
    pool("web", "192.0.2.0/27", reservations=[RESERVATION]),
    pool("private", "192.0.2.32/27", serviceAllocation={"namespaces": ["other"]}),
    pool("front", "192.0.2.64/27", serviceAllocation={"serviceSelectors": [{"matchLabels": {"tier": "front"}}]}),
]


def named(name: str, made: Any, **metadata: Any) -> Any:
    return made | {"metadata": made["metadata"] | {"name": name} | metadata}


VIOLATORS = [
    named("all", advertisement({})),
    named("all", advertisement({}) | {"kind": "BGPAdvertisement"}),
    named("by-name", advertisement({"ipAddressPools": ["web"]})),
    named("by-label", advertisement({"ipAddressPoolSelectors": [LABELLED]})),
    pool("overlapping", "192.0.2.16/28"),
    pool("open", OPEN_PREFIX, sharedPorts=[{"protocol": "TCP", "port": 443}]),
    named("malformed", service("default", "web", "x")),
    named("outside", service("default", "web", "198.51.100.1")),
    named("occupier", service("default", "web", "192.0.2.9")),
    named("wrong-namespace", service("default", "private")),
    named("unlabelled", service("default", "front")),
    named("direct", service("default", ""), annotations={THEIRS: "web.reserved"}),
    {
        "apiVersion": "networking.example.net/v1alpha1",
        "kind": "NetworkEgressPolicy",
        "metadata": {"name": "unowned", "namespace": "default"},
        "spec": {"vpcRef": "0jU3kLm9Zx", "vpcAttachmentRef": "4Gf"},
    },
]
BYSTANDERS = [
    named("lan", advertisement({"ipAddressPools": ["lan"]})),
    named("labelled", service("default", "front"), labels={"tier": "front"}),
    named("internal", service("default", "", "192.0.2.9")) | {"spec": {"ports": [{"port": 80}]}},
    named("foreign", service("default", ""), annotations={THEIRS: "lan.reserved"}),
    named("blank", service("default", ""), annotations={THEIRS: ""}),
]
EXISTING = yaml.safe_dump_all([*POOLS, *VIOLATORS, *BYSTANDERS])


def shipped() -> list[Any]:
    rendered = objects("--set=server=203.0.113.10")
    return [deepcopy(each) for each in rendered if each["apiVersion"].startswith("admissionregistration.")]


def rules(policies: list[Any]) -> Iterator[tuple[str, Any]]:
    """Each validation that sees an administrator's updates, with a name for it. test_admission.py has a node's."""
    for each in policies:
        matched = each["spec"].get("matchConstraints", {}).get("resourceRules", ())
        if any({"UPDATE", "*"} & {*rule["operations"]} for rule in matched if "nodes" not in rule["resources"]):
            for number, validation in enumerate(each["spec"].get("validations", ())):
                yield f"<{each['metadata']['name']} {number}>", validation


def broken_rules(cluster: ControlPlane) -> list[str]:
    """The rules that reject new copies of the violators."""
    copies = yaml.safe_dump_all(named("copy", each) for each in VIOLATORS)
    copies = copies.replace(OPEN_PREFIX, "192.0.2.128/27")  # or it would be refused for its overlap
    return re.findall(r"<\S+ \d+>", cluster.run("create", "--dry-run=server", "-f", "-", given=copies).stderr)


@pytest.fixture(scope="module")
def cluster() -> Iterator[ControlPlane]:
    """The objects come first, then the policies. A message is its rule's name, and a CEL error rejects the request."""
    for made in running():
        made.install_crds()
        made.install_metallb()
        made.kubectl("apply", "-f", "-", given=EXISTING)
        policies = shipped()
        for each in policies:
            if "failurePolicy" in each["spec"]:
                each["spec"]["failurePolicy"] = "Fail"
            if "validationActions" in each["spec"]:
                each["spec"]["validationActions"] = ["Deny"]
        for name, validation in rules(policies):
            validation.pop("messageExpression", None)
            validation["message"] = name
        made.apply(*policies)
        until(lambda made=made: len(broken_rules(made)) == len(VIOLATORS), within_s=60, interval_s=0.2)
        yield made


def test_every_rule_of_the_chart_has_an_existing_object_that_breaks_it(cluster: ControlPlane) -> None:
    assert set(broken_rules(cluster)) == {name for name, _ in rules(shipped())}
    templates = "".join(path.read_text() for path in CHART.glob("templates/**/*.yaml"))
    declared = re.findall(r"^kind: \w+AdmissionPolicy", templates, re.MULTILINE)
    assert len(declared) == len(shipped()), "render the chart with the values that turn on the other policies"


@pytest.mark.parametrize(
    "command",
    [
        "apply",
        "apply --server-side --dry-run=server --field-manager=flux",
        "apply --server-side",
        "replace",
        "label team=web",
        "annotate note=kept",
    ],
)
def test_existing_objects_still_apply(cluster: ControlPlane, command: str) -> None:
    cluster.kubectl(*command.split(), "-f", "-", given=EXISTING)
    assert cluster.get("service/blank")["metadata"]["annotations"][THEIRS] == ""


def test_another_pool_may_have_a_name_like_our_reserved_ones(cluster: ControlPlane) -> None:
    assert refusal(cluster, named("new", service("default", ""), annotations={THEIRS: "lan.reserved"})) == ""


def annotated(key: str, value: str) -> Any:
    return {"metadata": {"annotations": {key: value}}}


@pytest.mark.parametrize(
    ("name", "change", "rule"),
    [
        ("l2advertisement/all", {"spec": {"interfaces": ["lan0"]}}, ""),
        ("l2advertisement/by-name", {"spec": {"ipAddressPools": ["web", "lan"]}}, ""),
        ("l2advertisement/by-name", {"spec": {"ipAddressPools": ["web", "front"]}}, "advertisements 1"),
        ("l2advertisement/lan", {"spec": {"ipAddressPools": None}}, "advertisements 0"),
        ("l2advertisement/lan", {"spec": {"ipAddressPools": ["web.reserved"]}}, "advertisements 1"),
        ("l2advertisement/lan", {"spec": {"ipAddressPoolSelectors": [LABELLED]}}, "advertisements 1"),
        ("eip/overlapping", {"spec": {"addresses": ["192.0.2.16/28", "192.0.2.128/28"]}}, ""),
        ("eip/overlapping", {"spec": {"addresses": ["192.0.2.16/28", "192.0.2.32/28"]}}, "pools 0"),
        ("service/outside", annotated(ADDRESSES, "x"), "services 0"),
        ("service/outside", annotated(ADDRESSES, "198.51.100.2"), "services 1"),
        ("service/outside", annotated(ADDRESSES, "192.0.2.9"), "services 2"),
        ("service/internal", {"spec": {"type": "LoadBalancer"}}, "services 2"),
        ("service/unlabelled", annotated(OURS, "private"), "services 3"),
        ("service/wrong-namespace", annotated(OURS, "front"), "services 4"),
        ("service/labelled", {"metadata": {"labels": None}}, "services 4"),
        ("service/direct", annotated(THEIRS, "front.reserved"), "reserved 0"),
        ("networkegresspolicy/unowned", {"spec": {"vpcRef": "1jU3kLm9Zx"}}, "vpc-owner 0"),
    ],
)
def test_a_change_is_rejected_if_it_adds_a_violation(cluster: ControlPlane, name: str, change: Any, rule: str) -> None:
    namespace = "metallb-system" if "advertisement" in name else "default"
    words = ("patch", name, f"--namespace={namespace}", "--dry-run=server", "--type=merge", "-p", json.dumps(change))
    if rule:
        with pytest.raises(Refused, match=f"<bgplb-{rule}>"):
            cluster.kubectl(*words)
    else:
        cluster.kubectl(*words)


def test_finalizers_can_be_removed_from_existing_objects(cluster: ControlPlane) -> None:
    def set_finalizers(*names: str) -> None:
        change = json.dumps({"metadata": {"finalizers": names}})
        cluster.kubectl("patch", "--type=merge", "-p", change, "-f", "-", given=EXISTING)

    set_finalizers("example.org/first", "example.org/second")
    cluster.kubectl("delete", "--wait=false", "-f", "-", given=EXISTING)
    set_finalizers("example.org/second")  # keeps the objects for the other tests


def test_a_policy_without_its_parameters_rejects_nothing(own_kubernetes: ControlPlane) -> None:
    """An API server does not know their kind just after it starts, or while the CRDs come and go."""
    own_kubernetes.install_crds()
    own_kubernetes.install_metallb()
    own_kubernetes.kubectl("apply", "-f", "-", given=EXISTING)
    policies = shipped()
    for each in policies:
        if "paramKind" in each["spec"]:
            each["spec"]["paramKind"]["kind"] = "NotYetKnown"
    own_kubernetes.apply(*sorted(policies, key=lambda each: each["metadata"]["name"] == "bgplb-vpc-owner"))
    until(
        lambda: "bgplb-vpc-owner" in refusal(own_kubernetes, named("copy", VIOLATORS[-1])), within_s=60, interval_s=0.2
    )
    own_kubernetes.kubectl("replace", "-f", "-", given=EXISTING)
