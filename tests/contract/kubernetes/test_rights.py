"""The API server's authorizer allows each bgplb account only the calls that it makes."""

import itertools
from collections.abc import Mapping, Sequence
from dataclasses import replace

import pytest

from orchestrator.kube.api.resources import EVENTS, GROUPS, NODES, PEERS, POOLS, ROUTES, SERVICES, SLICES, Resource
from orchestrator.kube.enrolment.enroller import REQUESTS, SIGNER
from orchestrator.kube.metallb.advertisements import resources
from tests.support.kubernetes.cluster import ControlPlane

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

METALLB = Resource("metallb.io/v1beta1", "IPAddressPool", "ipaddresspools", "metallb-system")
VERBS = ("get", "list", "watch", "create", "update", "patch", "delete", "deletecollection", "escalate", "bind")
Calls = Mapping[tuple[Resource, str], Sequence[str]]
"""Verbs by resource and subresource."""

LEADER: Calls = {
    **dict.fromkeys(((each, "") for each in (POOLS, GROUPS)), ("list", "watch", "patch")),
    **dict.fromkeys(((each, "") for each in (PEERS, ROUTES, METALLB)), ("list", "watch", "create", "patch", "delete")),
    **dict.fromkeys(
        ((each, "") for each in (NODES, SERVICES, SLICES, *resources("metallb-system"))), ("list", "watch")
    ),
    **dict.fromkeys(((each, "") for each in (EVENTS, replace(EVENTS, namespace="web"))), ("create",)),
    **dict.fromkeys(((each, "status") for each in (POOLS, GROUPS, PEERS, ROUTES, SERVICES)), ("patch",)),
}
"""Applying what is not there yet asks for both patch and create."""
NODE: Calls = {(REQUESTS, ""): ("get", "create")}
ENROLLER: Calls = {
    **dict.fromkeys(((each, "") for each in (REQUESTS, PEERS)), ("list", "watch")),
    **dict.fromkeys(((REQUESTS, part) for part in ("status", "approval")), ("patch",)),
}
OTHERS = (
    Resource("v1", "Secret", "secrets", "bgplb-system"),
    Resource("v1", "Secret", "secrets", "kube-system"),
    Resource("v1", "Pod", "pods", "bgplb-system"),
    Resource("v1", "ServiceAccount", "serviceaccounts", "bgplb-system"),
    Resource("rbac.authorization.k8s.io/v1", "ClusterRole", "clusterroles"),
    *resources("default"),
    replace(METALLB, namespace="default"),
    NODES,
)


def is_allowed(
    cluster: ControlPlane, account: str, verb: str, resource: Resource, part: str = "", name: str = ""
) -> bool:
    """Whether the authorizer allows this call by the account NAMESPACE:NAME."""
    group = resource.api_version.rpartition("/")[0].partition("/")[0]
    call = {"group": group, "resource": resource.plural, "subresource": part, "verb": verb, "name": name}
    namespace = account.partition(":")[0]
    groups = ["system:authenticated", "system:serviceaccounts", f"system:serviceaccounts:{namespace}"]
    who = {"user": f"system:serviceaccount:{account}", "groups": groups}
    spec = who | {"resourceAttributes": call | {"namespace": resource.namespace}}
    head = {"apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview"}
    status, answer = cluster.call("POST", "/apis/authorization.k8s.io/v1/subjectaccessreviews", head | {"spec": spec})
    assert status == 201, answer
    return bool(answer["status"]["allowed"])


@pytest.mark.parametrize(
    ("account", "needed"),
    [
        ("bgplb-system:bgplb-orchestrator", LEADER),
        ("bgplb-nodes:bgplb-node", NODE),
        ("bgplb-system:bgplb-enroller", ENROLLER),
    ],
)
def test_service_accounts_have_exactly_the_permissions_they_need(
    accounts: ControlPlane, account: str, needed: Calls
) -> None:
    wrong = []
    resources = dict.fromkeys((*(resource for resource, _ in needed), *OTHERS))
    parts = ("", *dict.fromkeys(["status", *(part for _, part in needed if part)]))
    for resource, part, verb in itertools.product(resources, parts, VERBS):
        wanted = verb in needed.get((resource, part), ())
        if is_allowed(accounts, account, verb, resource, part) != wanted:
            wrong.append(f"{verb} {resource.path}/{part} is {'refused' if wanted else 'allowed'}")
    assert wrong == []


def test_only_the_enroller_may_approve_or_sign_csrs_and_only_for_the_bgplb_signer(accounts: ControlPlane) -> None:
    signers = Resource(REQUESTS.api_version, "Signer", "signers")
    people = ("bgplb-system:bgplb-enroller", "bgplb-system:bgplb-orchestrator", "bgplb-nodes:bgplb-node")
    names = (SIGNER, "kubernetes.io/kube-apiserver-client", "kubernetes.io/kubelet-serving")
    allowed = {
        (account, name)
        for account, name, verb in itertools.product(people, names, ("approve", "sign"))
        if is_allowed(accounts, account, verb, signers, name=name)
    }
    assert allowed == {("bgplb-system:bgplb-enroller", SIGNER)}
