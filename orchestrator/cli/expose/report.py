"""Prints whether port forwards work, for `bgplb expose add` and `bgplb expose list`."""

import sys
from collections.abc import Collection, Iterator, Sequence
from dataclasses import asdict, replace

from fsm.records import EdgeGatewaySpec, PoolSpec
from fsm.records.forwarding import HOST, NO_CHECK
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.intent.exposures import Json
from orchestrator.site.expose.progress import Outcome, State, check_text

_LOCKOUT_WARNING = (
    "so a few failed logins lock out everyone. Exempt the gateways in PerSourcePenaltyExemptList, fail2ban and ufw"
)
_TRUST_WARNING = "which the service may trust as part of its LAN"
_SHARED_SOURCE_RISKS = {
    **dict.fromkeys((22, 2222), _LOCKOUT_WARNING),
    **dict.fromkeys((25, 465, 587), f"{_TRUST_WARNING}, and so relay mail for anyone"),
    53: f"{_TRUST_WARNING}, and so resolve names for anyone",
    3306: "so one client's aborted connections block all others; see max_connect_errors",
}
"""By well-known port, the harm when all clients have one source address."""


def report(results: Sequence[tuple[PoolSpec, Outcome]], group: EdgeGatewaySpec, own: Collection[str]) -> None:
    """Print whether port forwards work, and how to fix their faults. Raises BgplbError unless all of them work.

    `own` are the edge's addresses, if they are known.
    """
    fixes = ((host, x["kind"], x["fix"]) for _, result in results for host, x in result.faults if x["fix"])
    for host, kind, fix in dict.fromkeys(fixes):
        print(f"On {host}, run:\n    {fix}" if kind in ("dropped", "closed") else f"On {host}: {fix}")
    served = [(spec, result) for spec, result in results if result.state is State.SERVED]
    for spec, result in served:
        (forward,) = spec.forwards
        verb = "forwarded" if spec.check_disabled else "served"
        print(f"{_route(spec, group)} is {verb} by {result.owner}; standby: {result.standby or 'none'}")
        if result.absent:
            print(f"Note: {result.absent}.")
        if spec.check_disabled:
            print("The service is not checked: if it stops, the status stays OK and the pool does not move.")
        else:
            print(f"Checked from the gateways: {check_text(spec, forward)}.")
        if forward.protocol == "udp" and not forward.udp_request and forward.check not in (HOST, NO_CHECK):
            print("A hung or firewalled UDP service passes that check; --udp-request makes it require a reply.")
    for address in dict.fromkeys(spec.port_mappings[0].address for spec, _ in served):
        extra = address and address not in own
        provider = f"delivers {address} to the server" if extra else "lets this traffic reach the server"
        print(f"Not checked: that your provider {provider}.")
    for reason in dict.fromkeys(reason for _, result in served for reason in result.reasons):
        print(f"warning: {reason}", file=sys.stderr)
    if failed := [(spec, result) for spec, result in results if result.state is not State.SERVED]:
        down = any(result.state is State.DOWN for _, result in failed)
        lines = [line for spec, result in failed for line in _failure(spec, group, result)]
        raise BgplbError(ExitCode.CHECK_FAILED if down else ExitCode.TIMED_OUT, "\n".join(lines))


def shared_source_warning(spec: PoolSpec) -> str:
    """Return a warning if the service sees all clients at one address, and its port suggests that this does harm."""
    forward = spec.forwards[0]
    risk = _SHARED_SOURCE_RISKS.get(forward.to_port) or _SHARED_SOURCE_RISKS.get(forward.port)
    if not (risk and forward.to and forward.masquerade):
        return ""
    return f"{forward.target} sees every client at a gateway's address, {risk} (docs/expose.md, 'Client addresses')"


def _route(spec: PoolSpec, group: EdgeGatewaySpec) -> str:
    (mapping,), endpoint = spec.port_mappings, group.edges[0].endpoint
    if not mapping.address and (":" in endpoint) == (mapping.version == 6):
        mapping = replace(mapping, address=endpoint)
    return f"{mapping.label} -> {spec.forwards[0].target}"


def _failure(spec: PoolSpec, group: EdgeGatewaySpec, result: Outcome) -> Iterator[str]:
    (forward,) = spec.forwards
    yield f"{_route(spec, group)} is not served:"
    yield from result.reasons
    if result.service_failing and len(forward.ports) > 1 and forward.check != HOST:
        yield "if the service opens its ports on demand, repeat with --check first-port or --check host"
    yield f"it will be once that is fixed; to give up: bgplb expose remove {spec.name}"


def rows(pool: PoolSpec, result: Outcome) -> Iterator[Json]:
    """Yield the entry of `bgplb expose list` for each port mapping of a pool."""
    for mapping in pool.port_mappings:
        forwards = list(filter(replace(mapping, address=mapping.to).overlaps, pool.forwards))
        yield {
            "ports": mapping.label,
            "target": ", ".join(forward.target for forward in forwards) or mapping.to,
            "state": str(result.state),
            "gateway": result.owner,
            "pool": pool.name,
            "check": "; ".join(check_text(pool, forward) for forward in forwards),
            "reasons": list(result.reasons),
            "mapping": asdict(mapping),
        }
