"""Builds a gateway's ``inet bgplb`` rules for a kube-proxy replacement in eBPF. No I/O.

Such a plugin translates a Service's address before netfilter, so these rules see the pod's address and no DNAT.
"""

from collections.abc import Iterable, Sequence

from dataplane.nft.matches import address, one_of, port
from dataplane.nft.rules import Json, chain, is_, meta, rules, ruleset_of
from fsm.numbers import Snat
from fsm.records.cluster import Backend, Replacement

_SEEN, _NOT_A_SERVICE, _UNKNOWN_FLOW = 0x0100_0000, 0x0010_0000, 0x0400_0000
"""Calico's packet marks SEEN, SKIP_FIB and FALLTHROUGH (felix/bpf-gpl/bpf.h)."""
_CILIUM_POD_DEVICES = ("cilium_host", "lxc*")


def translated_requests(plugin: str) -> list[list[Json]]:
    """Return alternative matches for the requests that `plugin` may have translated to a pod.

    They also match some requests that were sent straight to a pod, but none to the LAN or to this host.
    """
    ports = is_(meta("l4proto"), one_of(["tcp", "udp", "sctp"]))
    if plugin == Replacement.CALICO:
        marked = is_({"&": [meta("mark"), _SEEN | _NOT_A_SERVICE | _UNKNOWN_FLOW]}, _SEEN)
        return [[ports, marked, is_(_route("type"), "unicast")]]
    if plugin == Replacement.CILIUM:
        return [[ports, is_(_route("oifname"), device)] for device in _CILIUM_POD_DEVICES]
    return []


def host_requests(backends: Iterable[Backend]) -> list[list[Json]]:
    """Return alternative matches for the requests that a plugin has translated to `hostNetwork` pods on this host."""
    ports: dict[tuple[str, str], set[int]] = {}
    for each in backends:
        ports.setdefault((each.address, each.protocol), set()).add(each.port)
    return [
        [
            is_(address(6 if ":" in to else 4, "daddr"), to),
            is_(port(protocol, "dport"), one_of(sorted(numbers))),
            is_(_route("type"), "local"),
        ]
        for (to, protocol), numbers in ports.items()
    ]


def masquerading(plugin: str, tunnels: Sequence[str], probe_device: str) -> str:
    """Render the source NAT that brings the replies of pods back to this gateway.

    Both plugins translate a health check within connect(), and masquerade nothing. Calico also leaves out the source
    NAT of clients on a layer 3 device, and routes a local pod's replies to them past the policy rules.
    """
    sources = [[is_(meta("iifname"), probe_device)]]
    if plugin == Replacement.CALICO and tunnels:
        sources += ([is_(meta("iifname"), one_of(sorted(tunnels))), *each] for each in translated_requests(plugin))
    by_netfilter: list[Json] = [is_({"ct": {"key": "status"}}, "dnat", "in"), {"accept": None}]
    bodies = [by_netfilter, *([*source, {"masquerade": None}] for source in sources)]
    return ruleset_of(
        [chain("replacement", "nat", "postrouting", Snat.PROXY_REPLACEMENT)], rules("replacement", bodies)
    )


def _route(result: str) -> Json:
    return {"fib": {"result": result, "flags": ["daddr"]}}
