"""The objects that steps name, as KIND/NAME, and the manifests that their options stand for."""

import copy
from ipaddress import ip_network

from orchestrator.kube.api.resources import GROUPS, NETWORK_GATEWAYS, PEERS, POLICIES, POOLS, ROUTES
from tests.support.kubernetes import generated_services
from tests.support.kubernetes.kubectl import GROUP, METALLB, OURS

WRITTEN = {
    "group": GROUPS,
    "pool": POOLS,
    "gateway": NETWORK_GATEWAYS,
    "policy": POLICIES.in_namespace("default"),
    "service": OURS,
}
RESOURCES = WRITTEN | {"peer": PEERS, "route": ROUTES, "metallb": METALLB}
VPC = "vpc-1"
INHERITED = "old"
"""The pool that MetalLB had first. The manifests of its Services know only MetalLB's older annotation."""
PIN, SHARING = "metallb.io/loadBalancerIPs", "metallb.io/allow-shared-ip"
FAMILIES = {
    "4": ("SingleStack", "IPv4"),
    "6": ("SingleStack", "IPv6"),
    "both": ("RequireDualStack", "IPv4 IPv6"),
    "prefer": ("PreferDualStack", "IPv4 IPv6"),
}
DEFAULTS = {"service": {"pool": "web", "family": "4"}, "pool": {"length": "29"}}


def kind_of(ref):
    return ref.partition("/")[0]


def name_of(ref):
    return ref.partition("/")[2]


def of_kind(kind, refs):
    return sorted(ref for ref in refs if kind_of(ref) == kind)


def path_of(ref):
    return f"{RESOURCES[kind_of(ref)].path}/{name_of(ref)}"


def claim_name(ref):
    """The object as `bgplb claim` names it."""
    resource = RESOURCES[kind_of(ref)]
    return "/".join(filter(None, (resource.kind, resource.namespace, name_of(ref))))


def locator(gateway):
    return f"2001:db8:a{gateway[-1]}::/48"


def prefixes(pool, length):
    """`public` is `web` under another name, and `out-N` belongs to the NetworkGateway of that name."""
    if pool == INHERITED:
        return [f"192.0.2.64/{length}"]
    if pool.startswith("out-"):
        return [f"192.0.2.20{pool[-1]}/32"]
    if pool == "dual":
        return [f"192.0.2.128/{length}", f"2001:db8:2:1::/{96 + int(length)}"]
    return [f"192.0.2.0/{length}"]


def addresses_in(pool, length="26"):
    return {str(address) for prefix in prefixes(pool, length) for address in ip_network(prefix)}


def manifest(ref, options):
    kind, name = ref.split("/")
    if kind == "service":
        return _service(name, options)
    if kind == "pool":
        spec = {"aggregate": "192.0.2.0/24", "addresses": prefixes(name, options["length"]), "gatewayRef": "group"}
        spec |= {"aggregateIPv6": "2001:db8:2::/48"} if name == "dual" else {}
    elif kind == "gateway":
        spec = {"poolRef": name, "egressSID": locator(name), "inner": [f"100.{64 + int(name[-1])}.0.0/18"]}
    elif kind == "metallb":
        spec = {"addresses": prefixes(name, options["length"]), "autoAssign": False}
    else:
        spec = GROUP if kind == "group" else {"vpcRef": VPC, "vpcAttachmentRef": name}
    resource = RESOURCES[kind]
    return {"apiVersion": resource.api_version, "kind": resource.kind, "metadata": {"name": name}, "spec": spec}


def _service(name, options):
    service = generated_services.manifest(name, options["pool"], *FAMILIES[options["family"]])
    if options["pool"] == INHERITED:
        service["metadata"]["annotations"] = {"metallb.universe.tf/address-pool": INHERITED}
    port = 1000 * int(options.get("ports", 1)) + int(name[1:])  # distinct, so that any two can share an address
    service["spec"] |= {"ports": [{"port": port}], "allocateLoadBalancerNodePorts": False}
    service["metadata"]["annotations"] |= {k: options[x] for x, k in (("share", SHARING), ("ask", PIN)) if x in options}
    return service


def merge_patch(old, new):
    """What a client-side `kubectl apply` sends."""
    patch = dict.fromkeys(old.keys() - new.keys())
    for key, value in new.items():
        if old.get(key) != value:
            patch[key] = merge_patch(old.get(key, {}), value) if isinstance(value, dict) else value
    return patch


def exported(ref, found, *, managers, status):
    """An object as a backup tool creates it again: without its identity and its cluster IPs."""
    resource = RESOURCES[kind_of(ref)]
    found = copy.deepcopy(found) | {"apiVersion": resource.api_version, "kind": resource.kind}
    for field in ("uid", "resourceVersion", *(() if managers else ("managedFields",))):
        found["metadata"].pop(field, None)
    for field in ("clusterIP", "clusterIPs"):
        found["spec"].pop(field, None)
    if not status:
        found.pop("status", None)
    return found


def addresses_of(service):
    return {each["ip"] for each in (service or {}).get("status", {}).get("loadBalancer", {}).get("ingress", ())}


def is_managed(address_pool):
    return address_pool["metadata"].get("labels", {}).get("app.kubernetes.io/managed-by") == "bgplb"


def assignment_of(policy):
    return (policy or {}).get("status", {}).get("assignedGatewayNode")


def condition(found, name):
    """The condition of this type, in any API group, if it is true."""
    conditions = found.get("status", {}).get("conditions", ())
    return next((x for x in conditions if x["type"].rpartition("/")[2] == name and x["status"] == "True"), None)


def may_share(*services):
    keys = {each["metadata"]["annotations"].get(SHARING) for each in services}
    return len(keys) == 1 and None not in keys
