"""Generates Services that differ in all that MetalLB's allocation depends on, for a dual-stack cluster."""

from orchestrator.kube.services.service import POOL_ANNOTATION

AGGREGATE, AGGREGATE_IPV6 = "192.0.2.0/24", "2001:db8:2::/48"
POOL_SPECS = {
    "four": {"aggregate": AGGREGATE, "addresses": ["192.0.2.128/26"]},
    "six": {"aggregate": AGGREGATE_IPV6, "addresses": ["2001:db8:2:6::/120"]},
    "dual": {
        "aggregate": AGGREGATE,
        "aggregateIPv6": AGGREGATE_IPV6,
        "addresses": ["192.0.2.64/26", "2001:db8:2:1::/64"],
    },
}
FAMILIES = (
    ("four", "SingleStack", "IPv4"),
    ("four", "PreferDualStack", ""),
    ("four", "PreferDualStack", "IPv6 IPv4"),
    ("six", "SingleStack", "IPv6"),
    ("six", "PreferDualStack", ""),
    ("dual", "SingleStack", "IPv4"),
    ("dual", "SingleStack", "IPv6"),
    ("dual", "PreferDualStack", ""),
    ("dual", "RequireDualStack", "IPv6 IPv4"),
)
SHARING = ("metallb.io/allow-shared-ip", "metallb.universe.tf/allow-shared-ip")


def manifest(name, pool, policy="SingleStack", families=""):
    spec = {"type": "LoadBalancer", "loadBalancerClass": "metallb.io/metallb", "ipFamilyPolicy": policy}
    spec |= {"ports": [{"port": 80}]} | ({"ipFamilies": families.split()} if families else {})
    metadata = {"name": name, "namespace": "default", "annotations": {POOL_ANNOTATION: pool}}
    return {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}


def generate(rng, count):
    services = [manifest(f"generated-{number}", *rng.choice(FAMILIES)) for number in range(count)]
    for each in services:
        each["spec"] |= {
            "ports": [{"port": rng.choice((53, 443)), "protocol": rng.choice(("TCP", "UDP"))}],
            "selector": {"app": rng.choice("ab")},
            "externalTrafficPolicy": rng.choice(("Cluster", "Cluster", "Local")),
        }
        if rng.random() < 0.5:
            each["metadata"]["annotations"][rng.choice(SHARING)] = rng.choice(("dns", "web"))
    return services


def addresses_of(services):
    """The assigned addresses by the Service's name."""
    ingresses = {each["metadata"]["name"]: each["status"]["loadBalancer"].get("ingress", ()) for each in services}
    return {name: sorted(each["ip"] for each in ingress) for name, ingress in ingresses.items()}
