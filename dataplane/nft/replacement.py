"""Builds a gateway's ``inet bgplb`` rules for a kube-proxy replacement in eBPF. No I/O.

Such a plugin translates a Service's address before netfilter, so these rules see the pod's address and no DNAT.
"""

from collections.abc import Iterable, Sequence

from dataplane.nft.matches import (
    destination,
)
from dataplane.nft.rules import base_chain, ruleset_of
from dataplane.nft.syntax import interfaces, one_of, quoted, transport
from fsm.numbers import Snat
from fsm.records.cluster import Backend, Replacement

_SEEN, _NOT_A_SERVICE, _UNKNOWN_FLOW = 0x0100_0000, 0x0010_0000, 0x0400_0000
"""Calico's packet marks SEEN, SKIP_FIB and FALLTHROUGH (felix/bpf-gpl/bpf.h)."""
_CILIUM_POD_DEVICES = ("cilium_host", "lxc*")


def translated_requests(plugin: str) -> list[str]:
    """Return alternative matches for the requests that `plugin` may have translated to a pod.

    They also match some requests that were sent straight to a pod, but none to the LAN or to this host.
    """
    with_ports = "meta l4proto { tcp, udp, sctp }"
    if plugin == Replacement.CALICO:
        marked = f"meta mark & {_SEEN | _NOT_A_SERVICE | _UNKNOWN_FLOW:#x} == {_SEEN:#x}"
        return [f"{with_ports} {marked} fib daddr type unicast"]
    if plugin == Replacement.CILIUM:
        return [f"{with_ports} fib daddr oifname {quoted(device)}" for device in _CILIUM_POD_DEVICES]
    return []


def host_requests(backends: Iterable[Backend]) -> list[str]:
    """Return alternative matches for the requests that a plugin has translated to `hostNetwork` pods on this host."""
    ports: dict[tuple[str, str], set[int]] = {}
    for each in backends:
        ports.setdefault((each.address, each.protocol), set()).add(each.port)
    return [
        f"{destination(to)} {transport(protocol)} dport {one_of(sorted(numbers))} fib daddr type local"
        for (to, protocol), numbers in ports.items()
    ]


def masquerading(plugin: str, tunnels: Sequence[str], probe_device: str) -> str:
    """Render the source NAT that brings the replies of pods back to this gateway.

    Both plugins translate a health check within connect(), and masquerade nothing. Calico also leaves out the source
    NAT of clients on a layer 3 device, and routes a local pod's replies to them past the policy rules.
    """
    sources = [f"iifname {quoted(probe_device)}"]
    if plugin == Replacement.CALICO and tunnels:
        sources += (f"iifname {interfaces(tunnels)} {request}" for request in translated_requests(plugin))
    rules = ["ct status dnat accept", *(f"{match} masquerade" for match in sources)]
    return ruleset_of(base_chain("replacement", "nat", "postrouting", Snat.PROXY_REPLACEMENT, rules))
