"""Builds the rules by which a gateway resets what it gets from the middle of a connection that is lost. No I/O.

Conntrack takes such a packet for a new flow. Once that is masqueraded to a random port, no backend can continue it.
The backend would say so, unless it has died with the former owner, or its firewall is silent.
"""

from collections.abc import Collection, Iterator, Mapping

from dataplane.nft.matches import (
    any_tunnel,
    arrives_at,
    by_family,
    family,
    nat,
    source,
)
from dataplane.nft.rules import base_chain, ruleset_of
from dataplane.nft.syntax import rule, span
from fsm.numbers import Dnat, Priority
from fsm.overlap import aggregate
from fsm.records.forwarding import Forward

CLOSED_PORT = 9
"""A port of the probe responder on which nothing listens."""
_MASQUERADED = 0x4000
"""kube-proxy's mark for the first packet of a flow that it will masquerade."""
_FROM_THE_MIDDLE = "tcp flags & (syn | ack) == ack"


def forward_resets(
    nat_ports: Mapping[Forward, range], own: Collection[str], responders: Mapping[int, str], interface_prefix: str
) -> str | None:
    """Render the rules for forwards that masquerade their clients to `nat_ports` of one of the addresses `own`.

    They lead to the responder of each IP version, whose kernel answers with a reset. That needs no kernel feature,
    and the reset guard does not hold it back. A gateway that has rebooted so ends its backends' former connections.
    """
    resets: list[str] = []
    for forward, ports in nat_ports.items():
        if ports and (responder := responders.get(forward.version)):
            reset = nat("dnat", responder, str(CLOSED_PORT))
            matches = _lost_packets(forward, ports, own, interface_prefix)
            resets += (f"{_FROM_THE_MIDDLE} {match} {reset}" for match in matches)
    if not resets:
        return None
    return ruleset_of(base_chain("lost", "nat", "prerouting", Dnat.LOST, ["tcp flags syn accept", *resets]))


def _lost_packets(forward: Forward, ports: range, own: Collection[str], interface_prefix: str) -> Iterator[str]:
    """Yield the matches for a client's packets and for the backend's. A privileged client port is not changed."""
    ip = family(forward.version)
    yield f"iifname {any_tunnel(interface_prefix)} {arrives_at(forward)} tcp sport >= {ports[0]}"
    if here := by_family(sorted(own)).get(ip):
        yield rule(
            f"{source(forward.to)} {ip} daddr {here}",
            f"tcp sport {forward.to_port} tcp dport {span(ports[0], ports[-1])}",
            f"tcp dport != {forward.to_port}",  # peer-to-peer programs connect from their own port
        )


def service_resets(prefixes: Collection[str]) -> str | None:
    """Render the rules for Kubernetes Services in `prefixes`. Only the forward hook sees kube-proxy's decision."""
    lost = f"{_FROM_THE_MIDDLE} meta mark & {_MASQUERADED:#x} == {_MASQUERADED:#x}"
    pools = by_family(aggregate(prefixes))
    if not pools:
        return None
    resets = (f"{lost} ct original {ip} daddr {operand} reject with tcp reset" for ip, operand in pools.items())
    rules = ["ct state != new accept", *resets]
    return ruleset_of(base_chain("lost_services", "filter", "forward", Priority.MANGLE, rules))
