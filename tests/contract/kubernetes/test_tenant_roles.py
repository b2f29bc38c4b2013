"""What a namespace's own users may do with bgplb's objects. Each user is named after its ClusterRole."""

import json
from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.contract.kubernetes.chart import CHART, objects
from tests.support.kubernetes.cluster import ControlPlane, Refused
from tests.support.waiting import until

pytestmark = pytest.mark.slow

GROUP = "networking.example.net"
WRITERS, READERS = ("admin", "edit", "bgplb-tenant-edit"), ("view", "bgplb-tenant-view")
READ, WRITE = {"get", "list", "watch"}, {"create", "update", "patch", "delete", "deletecollection"}


@pytest.fixture(scope="module")
def cluster() -> Iterator[ControlPlane]:
    """A cluster with the kustomize base, in which team-a owns vpc-1."""
    with closing(ControlPlane()) as made:
        made.start()
        made.start_controllers()
        made.install_crds()
        for name in ("metallb-system", "team-a", "team-b"):
            made.kubectl("create", "namespace", name)
        made.kubectl("apply", "--server-side", "--kustomize", str(CHART.parent / "base"))
        made.kubectl("label", "namespace", "team-a", f"vpc.{GROUP}/vpc-1=")
        for role in (*WRITERS, *READERS):
            made.kubectl("create", "rolebinding", role, "-n", "team-a", f"--clusterrole={role}", f"--user={role}-user")
            until(lambda role=role: bool(rights(made, role, "team-a")), within_s=60, interval_s=0.2)
        foreign = policy("foreign", "vpc-2")
        until(
            lambda: "no label" in made.run("create", "--dry-run=server", "-f", "-", given=foreign).stderr,
            within_s=60,
            interval_s=0.2,
        )
        yield made


def run_as(cluster: ControlPlane, role: str, *words: str, given: str = "") -> str:
    return cluster.kubectl("--namespace=team-a", *words, given=given, config=cluster.kubeconfig(f"{role}-user"))


def policy(name: str, vpc: str = "vpc-1", attachment: str = "lan") -> str:
    head = {"apiVersion": f"{GROUP}/v1alpha1", "kind": "NetworkEgressPolicy"}
    spec = {"vpcRef": vpc, "vpcAttachmentRef": attachment}
    return json.dumps(head | {"metadata": {"name": name, "namespace": "team-a"}, "spec": spec})


def rights(cluster: ControlPlane, role: str, namespace: str) -> set[tuple[str, str]]:
    """Each resource and verb of bgplb's API group that the authorizer grants the user."""
    path = "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews"
    answer = run_as(
        cluster, role, "create", f"--raw={path}", "-f-", given=json.dumps({"spec": {"namespace": namespace}})
    )
    rules = [rule for rule in json.loads(answer)["status"]["resourceRules"] if {GROUP, "*"} & {*rule["apiGroups"]}]
    return {(resource, verb) for rule in rules for resource in rule["resources"] for verb in rule["verbs"]}


@pytest.mark.parametrize("role", [*WRITERS, *READERS])
def test_tenants_have_rights_only_on_the_policies_of_their_namespace(cluster: ControlPlane, role: str) -> None:
    verbs = READ | WRITE if role in WRITERS else READ
    assert rights(cluster, role, "team-a") == {("networkegresspolicies", verb) for verb in verbs}
    assert rights(cluster, role, "team-b") == set()


@pytest.mark.parametrize("role", WRITERS)
def test_a_tenant_creates_changes_and_deletes_its_policy(cluster: ControlPlane, role: str) -> None:
    for attachment in ("lan", "storage"):
        run_as(cluster, role, "apply", "-f-", given=policy(role, attachment=attachment))
        assert run_as(cluster, "view", "get", "nep", role, "--output=jsonpath={.spec.vpcAttachmentRef}") == attachment
    run_as(cluster, role, "delete", "nep", role)


def test_a_tenant_cannot_choose_its_network_gateway(cluster: ControlPlane) -> None:
    status = {"status": {"assignedGatewayNode": "other"}}
    run_as(cluster, "admin", "apply", "-f-", given=json.dumps(json.loads(policy("chosen")) | status))
    patch = ("patch", "nep", "chosen", "--type=merge", f"--patch={json.dumps(status)}")
    run_as(cluster, "admin", *patch)
    with pytest.raises(Refused, match=r"Forbidden.*networkegresspolicies/status"):
        run_as(cluster, "admin", *patch, "--subresource=status")
    assert "status" not in cluster.get("nep", "chosen", "--namespace=team-a")


def test_a_tenant_cannot_use_or_claim_a_foreign_vpc(cluster: ControlPlane) -> None:
    with pytest.raises(Refused, match="must be a VPC of namespace team-a"):
        run_as(cluster, "admin", "apply", "-f-", given=policy("foreign", "vpc-2"))
    with pytest.raises(Refused, match='cannot patch resource "namespaces"'):
        run_as(cluster, "admin", "label", "namespace", "team-a", f"vpc.{GROUP}/vpc-2=")


@pytest.mark.parametrize(
    ("values", "aggregated"),
    [
        ("vpcLabel=vpc.example.org/", True),
        ("aggregateTenantRoles=false", False),
        ("vpcLabel=", False),
        ("vpcLabel=,aggregateTenantRoles=true", True),
    ],
)
def test_roles_are_aggregated_by_default_only_if_vpcs_have_owners(values: str, aggregated: bool) -> None:
    roles = [each["metadata"] for each in objects(f"--set={values}") if "bgplb-tenant-" in each["metadata"]["name"]]
    assert ["aggregate-to" in str(role["labels"]) for role in roles] == [aggregated] * 2
