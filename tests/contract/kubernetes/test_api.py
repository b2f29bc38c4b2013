"""bgplb's CRDs on a real API server: validation, error messages and kubectl's output."""

import copy
import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

import pytest
import yaml

from orchestrator.config.problems import VERBATIM_PREFIXES, Problem, split_path
from orchestrator.kube.crds import KINDS, model_schema
from orchestrator.manifests.loader import read_intent, read_objects
from tests.support.config.forms import ADDRESSES, FORMS, with_addresses
from tests.support.config.refusals import GROUPS, ONE
from tests.support.config.texts import BOTH, EDGE_GATEWAY, POOL
from tests.support.kubernetes.cluster import ControlPlane, Refused
from tests.support.kubernetes.kubectl import SERVICE
from tests.support.shares import first_in_check

PLURALS = {kind.name: kind.plural for kind in KINDS}
Json = dict[str, Any]


def path_of(kind: str) -> str:
    return f"/apis/networking.example.net/v1alpha1/{PLURALS[kind]}"


def refusals(api: ControlPlane, made: Json) -> list[str]:
    """The API server's errors for an object in a dry run, each as `FIELD: TEXT`."""
    status, answer = api.call("POST", path_of(made["kind"]) + "?dryRun=All&fieldValidation=Strict", made)
    if status in (200, 201):
        return []
    causes = answer.get("details", {}).get("causes") or [{"field": "", "message": answer["message"]}]
    return [f"{cause.get('field', '')}: {cause['message']}" for cause in causes]


def folder_errors(made: Json) -> tuple[Problem, ...]:
    """The manifest folder's errors for an object, loaded together with the object that it needs."""
    other = EDGE_GATEWAY if made["kind"] == "EIPPool" else POOL
    return read_intent({"a.yaml": yaml.safe_dump(made).encode(), "b.yaml": other.encode()}, "folder").problems


def is_same_error(message: str, problem: Problem) -> bool:
    """Whether both errors match in field and text. A CEL rule cannot name or index an entry of a list or mapping."""
    field, _, text = message.partition(": ")
    problem = replace(problem, field=re.sub(r"\.matchLabels\..*", ".matchLabels", problem.field))
    field = re.sub(r"\.matchLabels\[.*", ".matchLabels", field)
    whole = problem.allowed.partition(", as number ")[0]
    if not whole.startswith(VERBATIM_PREFIXES):
        whole = f"must be {whole}"
    return (field == problem.field or field == re.sub(r"\[\d+].*", "", problem.field)) and whole in text


API_MESSAGES = {
    "unknown field": 'unknown field "spec.colour"',
    "wrong type": "spec.autoAssign in body must be of type boolean",
    "not a list": "spec.addresses in body must be of type array",
    "name": "a lowercase RFC 1123 subdomain",
    "api version": 'version "v1" cannot be handled',
    "no metadata": "name or generateName is required",
    "mtu a text": "spec.tunnel.mtu in body must be of type integer",
    "two edges of one name": "spec.edges[1]: Duplicate value",
    "reserved twice": "spec.reservations[1]: Duplicate value",
    "gateway twice": "spec.gateways[2]: Duplicate value",
    "more edges than there are tables": "spec.edges: Too many: 65: must have at most 64 items",
    "more than a slot can number": "spec.gateways: Too many: 256: must have at most 255 items",
    "portMappings: sources[0]: value '::/0': must be of the same IP": "of the same IP version as to",
    "portMappings: deny[0]: value '::/0': must be of the same IP": "of the same IP version as to",
    "portMappings: denyLists: value 'spam': must be the name of an": "need a manifest folder",
    "portMappings: allowLists: value '[]': must be a list of 1": "allowLists",
    "portMappings: sources[0]: value '10.0.0.1/8': ": "a prefix without host bits",
}
"""What a schema refuses before any rule of ours is asked."""
FOLDER_ONLY_ERRORS = ("unknown gateway reference", "tunnels over a pool", "probes over a pool", "node selector")
"""Errors that depend on other objects, or that apply only to a folder."""


@pytest.mark.parametrize(("label", "text"), [case[:2] for case in (*ONE, *GROUPS)], ids=lambda value: value[:40])
def test_api_server_rejects_bad_manifests_with_the_folders_messages(api: ControlPlane, label: str, text: str) -> None:
    made = yaml.safe_load(text)
    result = refusals(api, made)
    if label in FOLDER_ONLY_ERRORS:
        assert result == []
    elif label in API_MESSAGES:
        assert API_MESSAGES[label] in result[0]
    else:
        assert len(result) == 1, result
        assert is_same_error(result[0], folder_errors(made)[0]), f"{result[0]}\n{folder_errors(made)[0]}"


ACCEPTED = FORMS | {entry: with_addresses(entry) for entry in ADDRESSES}
ACCEPTED["backend by name"] = (
    f"{EDGE_GATEWAY}---\n{POOL}" + "  forwards: [{address: 192.0.2.1, protocol: TCP, port: 80, to: My_NAS.lan.}]\n"
)
ACCEPTED["no aggregate"] = f"{EDGE_GATEWAY}---\n" + POOL.replace("  aggregate: 192.0.2.0/24\n", "")


@pytest.mark.parametrize("form", first_in_check(3, ACCEPTED))
def test_kubectl_and_a_folder_give_the_same_specs(api: ControlPlane, form: str) -> None:
    stored = json.loads(api.kubectl("apply", "--dry-run=server", "-o", "json", "-f", "-", given=ACCEPTED[form]))
    cluster = read_objects([("", each) for each in stored["items"] if each["kind"] in PLURALS])
    folder = read_intent({"all.yaml": ACCEPTED[form].encode()}, "folder")
    assert len(folder.pools) == 1
    assert (cluster.pools, cluster.edge_gateways) == (folder.pools, folder.edge_gateways)


@pytest.mark.parametrize("entries", ["2001:db8::9-2001:db8::1", "192.0.2.1-192.0.2.9, 192.0.2.5"])
def test_the_orchestrator_rejects_ranges_that_cel_cannot_check(api: ControlPlane, entries: str) -> None:
    group, pool = yaml.safe_load_all(with_addresses(entries))
    assert refusals(api, pool) == []
    assert list(read_objects([("a.yaml", group), ("a.yaml", pool)]).refused.values()) == [folder_errors(pool)]


def fields(schema: Json, path: str) -> Iterator[tuple[str, Json]]:
    """Every field of a schema that is no object, with its path as in `spec.edges.0.name`."""
    for name, field in schema.get("properties", {}).items():
        if field["type"] == "object" and "properties" in field:
            yield from fields(field, f"{path}.{name}")
        else:
            yield f"{path}.{name}", field
            if field["type"] == "array" and "properties" in field["items"]:
                yield from fields(field["items"], f"{path}.{name}.0")


EXTREME_VALUES = {"integer": (-1, 2**40), "string": ("", "Ä b", "x" * 300), "array": ([],), "object": ({},)}
"""For each type, values that almost no field accepts."""


def invalid_values(kind: str) -> Iterator[tuple[str, Any]]:
    """Each field of a kind with each value that it may not take."""
    model = next(each.spec for each in KINDS if each.name == kind)
    for path, field in fields(model_schema(model), "spec"):
        for value in EXTREME_VALUES.get(field["type"], ()):
            yield path, value


def put(made: Json, path: str, value: Any) -> Json:
    """The object with another value at a path."""
    made = copy.deepcopy(made)
    *above, last = split_path(path)
    place: Any = made
    for part in above:
        place = place[part] if isinstance(part, int) else place.setdefault(part, {})
    place[last] = value
    return made


SELECTORS = "[{matchLabels: {a: b}, matchExpressions: [{key: a, operator: In, values: [b]}]}]"
LEFT_OUT = "  excluded: [192.0.2.1]\n  reservations: [{address: 192.0.2.2, namespace: a, name: b}]\n"
CHECKED = "  healthCheck: {address: 192.0.2.10, port: 80, path: /}\n"
PORTS = """\
  portMappings: [{protocol: UDP, port: 53, to: 192.0.2.10}]
  sharedPorts: [{protocol: UDP, port: 53}]
  forwards: [{address: 192.0.2.10, protocol: UDP, port: 53}]
"""
LANS = "  lans: [{name: home, gateways: [gw-a]}]\n"
WHOLE = BOTH + f"    namespaceSelectors: {SELECTORS}\n    serviceSelectors: {SELECTORS}\n{LEFT_OUT}{CHECKED}{PORTS}"


@pytest.mark.many
@pytest.mark.parametrize(("kind", "text"), [("EIPPool", WHOLE), ("EdgeGateway", EDGE_GATEWAY + LANS)])
def test_api_server_and_folder_validate_every_field_alike(api: ControlPlane, kind: str, text: str) -> None:
    """The messages match too, except for an overlong string, which the schema rejects first."""
    good = yaml.safe_load(text)
    assert refusals(api, good) == []
    tried, odd = 0, []
    for path, value in invalid_values(kind):
        made = put(good, path, value)
        result, said = refusals(api, made), folder_errors(made)
        tried += 1
        agree = any(is_same_error(one, each) for one in result for each in said) or (
            value == "x" * 300 and result and said
        )
        if (result or said) and not agree:
            odd.append(f"{path} = {value!r:.20}: {result} / {[str(each) for each in said]}")
    assert tried > 20
    assert not odd, "\n".join(odd)


@pytest.fixture(scope="module")
def example(api: ControlPlane) -> Iterator[ControlPlane]:
    """The specification's example objects, unchanged."""
    api.kubectl("create", "namespace", "ingress-system")
    api.kubectl("apply", "-f", "-", given=f"{EDGE_GATEWAY}---\n{POOL}---\n{SERVICE}")
    yield api
    api.kubectl("delete", "-f", "-", given=f"{EDGE_GATEWAY}---\n{POOL}---\n{SERVICE}")
    api.kubectl("delete", "--wait=false", "namespace", "ingress-system")


def test_kubectl_get_supports_short_names_columns_and_selectors(example: ControlPlane) -> None:
    """Names, columns, categories, selectors."""
    status = {
        "owner": "gw-a", "addressesUsed": 1, "addressesFree": 63,
        "conditions": [{"type": "Ready", "status": "True", "reason": "ActiveHealthy", "lastTransitionTime": NOW}],
    }  # fmt: skip
    patch = json.dumps({"status": status})
    example.kubectl("patch", "eip", "external-ip-pool-1", "--subresource=status", "--type=merge", "-p", patch)
    head, row = example.kubectl("get", "eip").splitlines()
    assert head.split() == ["NAME", "ADDRESSES", "GATEWAY", "USED", "FREE", "READY", "AGE"]
    assert row.split()[:6] == ["external-ip-pool-1", '["192.0.2.0/26"]', "gw-a", "1", "63", "True"]
    patch = json.dumps({"status": {"addressesFree": 2**53, "freeByFamily": "63+2^64"}})
    example.kubectl("patch", "eip", "external-ip-pool-1", "--subresource=status", "--type=merge", "-p", patch)
    assert example.kubectl("get", "eip", "--no-headers").split()[3:6] == ["1", "63+2^64", "True"]
    everything = example.kubectl("get", "bgplb", "-o", "name").split()
    assert everything == [
        "edgegateway.networking.example.net/edge-gateway", "eippool.networking.example.net/external-ip-pool-1"
    ]  # fmt: skip
    for selector, found in (("spec.gatewayRef=edge-gateway", 1), ("status.owner=gw-b", 0), ("status.owner=gw-a", 1)):
        assert len(example.get("eip", "--field-selector", selector)["items"]) == found, selector


NOW = "2026-01-02T03:04:05Z"


def test_pool_name_must_be_a_dns_label(api: ControlPlane) -> None:
    """The name becomes part of other objects' names."""
    assert (
        "metadata.name: must be a DNS label"
        in refusals(api, put(yaml.safe_load(POOL), "metadata.name", "a.example"))[0]
    )


def test_kubectl_explain_shows_a_fields_meaning_and_allowed_values(api: ControlPlane) -> None:
    said = " ".join(api.kubectl("explain", "eip.spec.addresses").split())
    assert "of the pool; they always move together." in said
    assert "Allowed: a list of 1 to 64 entries" in said


def test_pool_gateway_ref_is_immutable(example: ControlPlane) -> None:
    with pytest.raises(Refused) as refused:
        example.kubectl("patch", "eip", "external-ip-pool-1", "--type=merge", "-p", '{"spec":{"gatewayRef":"other"}}')
    assert "'edge-gateway' as before; to change it, delete the pool first" in str(refused.value)


@pytest.mark.parametrize(
    ("kind", "spec", "status"),
    [
        (
            "TunnelPeer",
            {"gatewayRef": "edge-gateway", "nodeName": "gw-a.example.com"},
            {"publicKey": "A" * 43 + "=", "edges": [{"name": "edge-1", "handshake": "Fresh", "bgp": "ESTABLISHED"}]},
        ),
        (
            "RouteAdvertisement",
            {"gatewayRef": "edge-gateway", "poolRef": "external-ip-pool-1"},
            {
                "state": "ActiveHealthy", "activePeer": "gw-a", "epoch": 7, "prefixes": ["192.0.2.0/26"], "mtu": 1280,
                "nextHops": [{"edge": "edge-1", "address": "10.77.0.1"}],
                "lastMove": {"from": "gw-b", "to": "gw-a", "at": NOW, "phasesMilliseconds": {"total": 12}},
            },
        ),
    ],
)  # fmt: skip
def test_api_server_preserves_every_field_that_bgplb_writes(
    api: ControlPlane, kind: str, spec: Mapping[str, Any], status: Mapping[str, Any]
) -> None:
    made = {"apiVersion": "networking.example.net/v1alpha1", "kind": kind, "metadata": {"name": "written"}}
    try:
        assert api.call("POST", path_of(kind), {**made, "spec": spec})[0] == 201
        path = f"{path_of(kind)}/written"
        version = api.call("GET", path)[1]["metadata"]["resourceVersion"]
        made["metadata"] = {"name": "written", "resourceVersion": version}
        answer = api.call("PUT", f"{path}/status?fieldValidation=Strict", {**made, "spec": spec, "status": status})
        assert answer[1].get("status") == status, answer
        changed = {**spec, "gatewayRef": "other"}
        made["metadata"] = {"name": "written", "resourceVersion": answer[1]["metadata"]["resourceVersion"]}
        assert "this object is managed by bgplb" in api.call("PUT", path, {**made, "spec": changed})[1]["message"]
    finally:
        api.call("DELETE", f"{path_of(kind)}/written")
