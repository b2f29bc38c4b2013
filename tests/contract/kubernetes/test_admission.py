"""The API server enforces constraints between objects through admission policies, without a webhook."""

import json
from collections.abc import Iterator
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest
import yaml

from orchestrator.manifests.pools import MAX_ENTRIES
from tests.contract.kubernetes.admitted_objects import LABELLED, OURS, THEIRS, advertisement, pool, refusal, service
from tests.contract.kubernetes.chart import objects
from tests.support.config.texts import EDGE_GATEWAY
from tests.support.kubernetes.cluster import ControlPlane, Refused
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def guarded(api: ControlPlane) -> Iterator[ControlPlane]:
    """A cluster with a pool, MetalLB's CRDs and the admission policies. A CEL error rejects every request here."""
    api.install_metallb()
    api.apply(*({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": {"team": name}}}
                for name in ("adm-web", "adm-db")))  # fmt: skip
    policies = [deepcopy(each) for each in objects() if each["apiVersion"].startswith("admissionregistration.")]
    for each in policies:
        if "failurePolicy" in each["spec"]:
            each["spec"]["failurePolicy"] = "Fail"
    # Before the policies: one may be in force some moments before the server knows the pools that it compares with.
    api.apply(pool("adm-pool", "192.0.2.0/26", serviceAllocation={"namespaces": ["adm-web"]}))
    api.apply(*policies)
    until(lambda: "overlap" in refusal(api, pool("adm-other", "192.0.2.0/27")), within_s=60, interval_s=0.2)
    until(
        lambda: "separated by commas" in refusal(api, service("adm-web", "adm-pool", address="x")),
        within_s=60,
        interval_s=0.2,
    )
    until(lambda: "every pool" in refusal(api, advertisement({})), within_s=60, interval_s=0.2)
    yield api
    api.kubectl("delete", "--ignore-not-found", "-f", "-", given=yaml.safe_dump_all(policies))
    api.kubectl("delete", "eip", "adm-pool")
    api.kubectl("delete", "--wait=false", "namespace", "adm-web", "adm-db")


@pytest.mark.smoke
def test_admission_rejects_a_prefix_that_overlaps_another_pool(guarded: ControlPlane) -> None:
    said = refusal(guarded, pool("adm-other", "192.0.2.64/26", "192.0.2.32/27"))
    assert "spec.addresses: must be a prefix that does not overlap 192.0.2.0/26 of EIPPool/adm-pool" in said
    assert refusal(guarded, pool("adm-other", "192.0.2.64/26")) == ""
    guarded.apply(pool("adm-pool", "192.0.2.0/26", "192.0.2.128/26", serviceAllocation={"namespaces": ["adm-web"]}))
    guarded.apply(pool("adm-pool", "192.0.2.0/26", serviceAllocation={"namespaces": ["adm-web"]}))


def test_admission_compares_single_addresses_and_ranges_like_prefixes(guarded: ControlPlane) -> None:
    def any_pool(name: str, *addresses: str) -> Any:
        made = pool(name, *addresses)
        made["spec"].pop("aggregate")
        return made

    single, span, single6, span6 = "192.0.2.70", "192.0.2.90 - 192.0.2.110", "2001:DB8::5", "2001:db8::ff-2001:db8::1:0"
    overlaps = {
        "192.0.2.70": single,
        "192.0.2.68/30": single,
        "192.0.2.69-192.0.2.71": single,
        "192.0.2.100": span,
        "192.0.2.96/30": span,
        "192.0.2.110-192.0.2.120": span,
        "192.0.2.80-192.0.2.90": span,
        "192.0.2.9-192.0.2.10": "192.0.2.0/26",
        "2001:db8:0::5": single6,
        "2001:db8::a00/120": span6,
        "2001:db8:0:0:0:0:1:0": span6,
    }
    free = ["192.0.2.71", "192.0.2.71-192.0.2.89", "192.0.2.111", "192.0.2.112/28", "2001:db8::fe", "2001:db8::1:1"]
    guarded.apply(any_pool("adm-forms", single, span, single6, span6))
    try:
        until(
            lambda: "EIPPool/adm-forms" in refusal(guarded, any_pool("adm-other", single)), within_s=60, interval_s=0.2
        )
        for entry, taken in overlaps.items():
            assert f"does not overlap {taken} of" in refusal(guarded, any_pool("adm-other", entry)), entry
        for entry in free:
            assert refusal(guarded, any_pool("adm-other", entry)) == "", entry
        for address in (single, "192.0.2.90", "192.0.2.110", "2001:db8::5", "2001:db8::ffff"):
            assert refusal(guarded, service("adm-web", "adm-forms", address)) == "", address
        for address in ("192.0.2.89", "192.0.2.111", "2001:db8::1:1"):
            assert f"adm-forms; got {address}" in refusal(guarded, service("adm-web", "adm-forms", address))
    finally:
        guarded.kubectl("delete", "eip", "adm-forms")


def test_admission_compares_two_pools_of_the_largest_size_within_the_cost_limit(guarded: ControlPlane) -> None:
    def largest(name: str, group: int) -> Any:
        entries = (f"2001:db8:aaaa:bbbb:{number:x}:{group}::/96" for number in range(1, MAX_ENTRIES + 1))
        return pool(name, *entries, aggregate="2001:db8::/32")

    guarded.apply(largest("adm-large", 1))
    try:
        until(lambda: "EIPPool/adm-large" in refusal(guarded, largest("adm-other", 1)), within_s=60, interval_s=0.2)
        assert refusal(guarded, largest("adm-other", 2)) == ""
    finally:
        guarded.kubectl("delete", "eip", "adm-large")


def test_admission_blocks_deleting_a_pool_in_use_without_the_annotation(guarded: ControlPlane) -> None:
    def used(count: int) -> None:
        patch = json.dumps({"status": {"addressesUsed": count}})
        guarded.kubectl("patch", "eip", "adm-pool", "--subresource=status", "--type=merge", "-p", patch)

    used(2)
    with pytest.raises(Refused, match="2 addresses of this pool in use, which Services would lose at once"):
        guarded.kubectl("delete", "--dry-run=server", "eip", "adm-pool")
    guarded.kubectl("annotate", "eip", "adm-pool", "networking.example.net/delete-in-use=yes")
    guarded.kubectl("delete", "--dry-run=server", "eip", "adm-pool")
    guarded.kubectl("annotate", "eip", "adm-pool", "networking.example.net/delete-in-use-")
    used(0)
    guarded.kubectl("delete", "--dry-run=server", "eip", "adm-pool")


def test_admission_rejects_services_that_may_not_use_the_pool(guarded: ControlPlane) -> None:
    assert refusal(guarded, service("adm-web", "adm-pool")) == ""
    assert refusal(guarded, service("adm-web", "adm-pool", "192.0.2.10")) == ""
    said = refusal(guarded, service("adm-web", "adm-pool", "192.0.2.10, 192.0.2.99"))
    assert "must be within 192.0.2.0/26 of EIPPool/adm-pool; got 192.0.2.99" in said
    said = refusal(guarded, service("adm-db", "adm-pool"))
    assert "namespace adm-db may not use EIPPool/adm-pool; allowed: adm-web" in said
    assert refusal(guarded, service("adm-db", "", "198.51.100.1")) == "", "somebody else's Service"


def test_admission_enforces_pool_namespace_and_service_selectors(guarded: ControlPlane) -> None:
    allocation = {
        "namespaceSelectors": [{"matchLabels": {"team": "adm-db"}}],
        "serviceSelectors": [{"matchExpressions": [{"key": "tier", "operator": "In", "values": ["front"]}]}],
    }
    guarded.apply(pool("adm-labels", "192.0.2.192/27", serviceAllocation=allocation))
    try:
        wanted = service("adm-db", "adm-labels")
        until(lambda: "serviceSelectors of EIPPool/adm-labels" in refusal(guarded, wanted), within_s=60, interval_s=0.2)
        wanted["metadata"]["labels"] = {"tier": "front"}
        assert refusal(guarded, wanted) == ""
        wanted["metadata"]["namespace"] = "adm-web"
        assert "namespace adm-web may not use EIPPool/adm-labels" in refusal(guarded, wanted)
    finally:
        guarded.kubectl("delete", "eip", "adm-labels")


def test_admission_allows_a_reserved_address_only_for_the_service_it_is_reserved_for(guarded: ControlPlane) -> None:
    kept = [{"address": "192.0.2.230", "namespace": "adm-web", "name": "own"}]
    guarded.apply(pool("adm-kept", "192.0.2.224/27", reservations=kept))
    try:
        wanted = service("adm-web", "adm-kept", "192.0.2.230")
        until(
            lambda: "is reserved for the Service adm-web/own" in refusal(guarded, wanted), within_s=60, interval_s=0.2
        )
        assert "is reserved for the Service adm-web/own" in refusal(guarded, service("adm-web", "", "192.0.2.230"))
        wanted["metadata"]["name"] = "own"
        assert refusal(guarded, wanted) == ""
        wanted["metadata"]["annotations"] = {THEIRS: "adm-kept.reserved"}
        assert "must not name a pool of reserved addresses" in refusal(guarded, wanted)
    finally:
        guarded.kubectl("delete", "eip", "adm-kept")


def test_admission_keeps_the_metallb_pool_annotation_in_step(guarded: ControlPlane) -> None:
    guarded.apply(pool("adm-second", "192.0.2.64/27"))
    try:
        guarded.kubectl("apply", "-f", "-", given=json.dumps(service("adm-web", "adm-pool")))

        def annotated_pool() -> Any:
            return guarded.get("service", "web", "--namespace=adm-web")["metadata"]["annotations"].get(THEIRS)

        assert annotated_pool() == "adm-pool"
        guarded.kubectl("annotate", "--overwrite", "service", "web", "--namespace=adm-web", f"{OURS}=adm-second")
        assert annotated_pool() == "adm-second"
        guarded.kubectl("annotate", "service", "web", "--namespace=adm-web", f"{OURS}-")
        assert annotated_pool() is None
        guarded.kubectl("annotate", "service", "web", "--namespace=adm-web", f"{THEIRS}=theirs")
        assert annotated_pool() == "theirs", "whoever speaks to MetalLB alone is left alone"
        guarded.kubectl(
            "annotate", "--overwrite", "service", "web", "--namespace=adm-web", f"{OURS}=adm-pool", f"{THEIRS}="
        )
        assert annotated_pool() == "", "so that MetalLB finds a reserved address"
    finally:
        guarded.kubectl("delete", "--ignore-not-found", "service", "web", "--namespace=adm-web")
        guarded.kubectl("delete", "eip", "adm-second")


def test_admission_gives_no_warning_for_a_local_policy_service_without_a_load_balancer_class(
    guarded: ControlPlane,
) -> None:
    made = service("adm-web", "adm-pool", externalTrafficPolicy="Local")
    del made["spec"]["loadBalancerClass"]
    done = guarded.run("create", "--dry-run=server", "-f", "-", given=json.dumps(made))
    assert done.returncode == 0, done.stderr
    assert "Warning: " not in done.stderr


OTHERS = {"matchExpressions": [{"key": "app.kubernetes.io/managed-by", "operator": "NotIn", "values": ["bgplb"]}]}


@pytest.mark.parametrize(
    ("spec", "said"),
    [
        ({}, "would announce every pool, including those of bgplb"),
        ({"ipAddressPools": ["adm-pool"]}, "EIPPool/adm-pool is announced by bgplb; remove it from this advertisement"),
        ({"ipAddressPoolSelectors": [LABELLED]}, "EIPPool/adm-pool is announced by bgplb"),
        ({"ipAddressPools": ["theirs"]}, ""),
        ({"ipAddressPoolSelectors": [OTHERS]}, ""),
    ],
)
def test_admission_rejects_metallb_advertisements_of_our_pools(guarded: ControlPlane, spec: Any, said: str) -> None:
    found = refusal(guarded, advertisement(spec))
    assert said in found if said else found == ""


def test_a_namespace_owns_a_vpc_only_in_the_case_of_its_label(guarded: ControlPlane) -> None:
    def policy(vpc: str) -> Any:
        kind = {"apiVersion": "networking.example.net/v1alpha1", "kind": "NetworkEgressPolicy"}
        metadata = {"name": "internet", "namespace": "adm-web"}
        return kind | {"metadata": metadata, "spec": {"vpcRef": vpc, "vpcAttachmentRef": "4Gf"}}

    guarded.kubectl("label", "namespace", "adm-web", "vpc.networking.example.net/0jU3kLm9Zx=")
    until(
        lambda: "no label vpc.networking.example.net/0ju3klm9zx" in refusal(guarded, policy("0ju3klm9zx")),
        within_s=60,
        interval_s=0.2,
    )
    until(lambda: refusal(guarded, policy("0jU3kLm9Zx")) == "", within_s=60, interval_s=0.2)
    assert "a case-sensitive id" in refusal(guarded, policy("0jU3_kLm9Zx"))


@pytest.mark.parametrize(
    ("allocation", "is_open"),
    [
        ({}, True),
        ({"namespaces": [], "priority": 1}, True),
        ({"serviceSelectors": [{"matchLabels": {"tier": "front"}}]}, True),  # tenants label their own Services
        ({"namespaces": ["adm-web"]}, False),
        ({"namespaceSelectors": [{}]}, False),
    ],
)
def test_a_pool_with_shared_ports_must_say_who_may_take_them(guarded: ControlPlane, allocation, is_open) -> None:
    ports = [{"protocol": "TCP", "port": 443}]
    made = pool("adm-shared", "192.0.2.192/27", sharedPorts=ports, serviceAllocation=allocation)
    done = guarded.run("create", "--dry-run=server", "-f", "-", given=json.dumps(made))
    assert done.returncode == 0, "a rebuilt cluster must be able to create it"
    assert ("spec.serviceAllocation: required with sharedPorts" in done.stderr) == is_open


class Kubelet:
    """A node's own requests to the API server, under NodeRestriction."""

    name = "adm-node"

    def __init__(self, api: ControlPlane) -> None:
        self.api, self.config = api, api.kubeconfig(f"system:node:{self.name}", "system:nodes")

    def register(self, labels: dict[str, str]) -> str:
        node = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": self.name, "labels": labels}}
        return self.api.run("create", "-f", "-", given=json.dumps(node), config=self.config).stderr

    def label(self, labels: dict[str, str | None], *options: str, config: Path | None = None) -> str:
        patch = ("--type=merge", "--patch", json.dumps({"metadata": {"labels": labels}}))
        return self.api.run("patch", "node", self.name, *patch, *options, config=config or self.config).stderr

    def report(self, labels: dict[str, str], config: Path | None = None) -> str:
        """Update the status, which also takes the labels that come with it."""
        node = self.api.get("node", self.name)
        node["metadata"]["labels"] |= labels
        words = ("replace", f"--raw=/api/v1/nodes/{self.name}/status", "-f", "-")
        return self.api.run(*words, given=json.dumps(node), config=config or self.config).stderr


@pytest.fixture
def kubelet(guarded: ControlPlane) -> Iterator[Kubelet]:
    yield Kubelet(guarded)
    guarded.kubectl("delete", "--ignore-not-found", f"node/{Kubelet.name}", "edgegateway/adm-group")


@pytest.mark.parametrize("label", ["networking.example.net/gateway", "networking.example.net/compute"])
def test_a_node_cannot_give_itself_a_role_but_keeps_one_that_it_was_given(kubelet: Kubelet, label: str) -> None:
    refused, admin = f"may not give itself the label {label}", kubelet.api.kubeconfig()
    assert refused in kubelet.register({label: "true"})
    assert kubelet.register({label: "false"}) == ""
    assert refused in kubelet.label({label: "true"})
    assert refused in kubelet.report({label: "true"})
    assert refused in kubelet.report({label: "true"}, admin), "as a CNI plugin's pod"

    assert kubelet.label({label: "true"}, config=admin) == ""
    assert kubelet.report({"example.net/rack": "1"}) == ""
    assert "(Forbidden)" in kubelet.register({label: "true"}), "after which a restarted kubelet uses its Node"
    assert kubelet.api.run("uncordon", kubelet.name, config=kubelet.config).returncode == 0, "as Talos does"


def test_a_node_cannot_make_itself_match_a_node_selector(kubelet: Kubelet) -> None:
    group = yaml.safe_load(EDGE_GATEWAY) | {"metadata": {"name": "adm-group"}}
    del group["spec"]["gateways"]
    group["spec"]["nodeSelector"] = {"kubernetes.io/os": "linux", "example.net/uplink": "fibre"}
    kubelet.api.apply(group)
    assert kubelet.register({"kubernetes.io/os": "linux"}) == ""
    matching = {"example.net/uplink": "fibre"}
    until(lambda: "EdgeGateway/adm-group selects" in kubelet.label(matching, "--dry-run=server"), interval_s=0.2)
    assert kubelet.label({"example.net/uplink": "dsl"}) == ""
    assert kubelet.label(matching, config=kubelet.api.kubeconfig()) == ""
    assert kubelet.label({"example.net/rack": "1"}) == ""
