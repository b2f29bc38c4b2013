"""Names, prefixes and addresses used to build the standard lab.

Code that works on a running lab should read them from its `Topology` instead.
"""

from dataclasses import dataclass

POOL = "external-ip-pool-1"
AGGREGATE, AGGREGATE_IPV6 = "192.0.2.0/24", "2001:db8:2::/48"
POOL_PREFIXES = ("192.0.2.0/26", "2001:db8:2::/64")
UPPER_HALF = ("192.0.2.32/27", "2001:db8:2:0:8000::/65")
"""The more specific prefixes that the second edge announces to transit."""
BASELINE_PREFIX = "192.0.2.240/28"
SERVICE, SERVICE_IPV6 = "192.0.2.10", "2001:db8:2::10"
SECOND_SERVICE, SECOND_SERVICE_IPV6 = "192.0.2.42", "2001:db8:2:0:8000::10"
"""The service's addresses in the upper half of the pool."""
SERVICES, SECOND_SERVICES = (SERVICE, SERVICE_IPV6), (SECOND_SERVICE, SECOND_SERVICE_IPV6)
UDP_PORT, TCP_PORT = 7, 8080
BULK_PORT = 8081
"""Bulk transfers, in labs with a rate limit."""
POD, POD_IPV6 = "10.244.1.10", "fd10:244:1::10"
CLIENT = "198.51.100.10"
OUTSIDE_IPV6 = "2001:db8:b{}"
"""IPv6 prefix behind a NAT box; format it with the box's number."""
EDGE_ASN, TRANSIT_ASN, GATEWAY_ASN = 64512, 64601, 64513

GATEWAYS = {"gw-a": "10.10.0.11", "gw-b": "10.10.0.12", "gw-c": "10.10.0.14"}
"""Cluster LAN address of each gateway. A lab has the first two, or all three."""
WORKER = "10.10.0.13"
PROBE_PREFIXES = dict(zip(GATEWAYS, ("10.78.0.1/32", "10.78.0.2/32", "10.78.0.3/32"), strict=True))
"""Probe prefix of each gateway, announced while its BGP session is up, whether or not it owns a pool."""
ETCD = {"etcd-1": "10.99.0.11", "etcd-2": "10.99.0.12", "etcd-3": "10.99.0.13"}
CONTROL_PLANE, WORKER_MANAGEMENT = "10.99.0.51", "10.99.0.61"
"""Management addresses that exist only in a lab with Kubernetes."""
CONTROL_PLANE_LAN = "10.10.0.51"
"""The API server reaches the kubelets from this address."""
ORCHESTRATORS = {"orch-1": "10.99.0.21", "orch-2": "10.99.0.22", "orch-3": "10.99.0.23"}


@dataclass(frozen=True)
class EdgeSite:
    """The links and addresses of one edge.

    `underlay`: per NAT box, the edge's and the box's address in a /30. `underlay_ipv6`: that link's IPv6 prefix, with a
    placeholder for the box's number. `more_specifics`: prefixes announced to transit in addition to the aggregates.
    """

    name: str
    address: str
    address_ipv6: str
    transit: str
    transit_ipv6: str
    management: str
    underlay: dict[str, tuple[str, str]]
    underlay_ipv6: str
    tag: str = "edge"
    """Identifies the edge in bridge names."""
    more_specifics: tuple[str, ...] = ()


SITES = (
    EdgeSite(
        "edge-1",
        "203.0.113.1",
        "2001:db8:113::1",
        "203.0.113.2",
        "2001:db8:113::2",
        "10.99.0.31",
        {
            "a": ("203.0.113.5", "203.0.113.6"),
            "b": ("203.0.113.9", "203.0.113.10"),
            "c": ("203.0.113.13", "203.0.113.14"),
        },
        "2001:db8:a{}",
    ),
    EdgeSite(
        "edge-2",
        "203.0.113.17",
        "2001:db8:114::1",
        "203.0.113.18",
        "2001:db8:114::2",
        "10.99.0.32",
        {
            "a": ("203.0.113.21", "203.0.113.22"),
            "b": ("203.0.113.25", "203.0.113.26"),
            "c": ("203.0.113.29", "203.0.113.30"),
        },
        "2001:db8:c{}",
        tag="edge-2",
        more_specifics=UPPER_HALF,
    ),
)
"""The available edges; a lab with N edges uses the first N."""
NAT_BOXES = {"a": 1, "b": 2, "c": 3}
"""Letter and number of each gateway's NAT box."""
