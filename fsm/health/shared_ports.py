"""Attributes faults of port mappings to the Services that claim those ports of the edges' own address."""

from collections.abc import Iterable, Iterator

from fsm.problems import FaultKind
from fsm.records import Condition, PathFault, PoolSpec
from fsm.records.cluster import PortClaim

SERVICE_REFUSED = "ServiceRefused"
"""A condition: a Service does not get something that it asks for. The pool's other Services are not affected."""


def claim_faults(spec: PoolSpec, faults: Iterable[tuple[str, PathFault]]) -> Iterator[tuple[PortClaim, str, PathFault]]:
    """Yield (claim, edge, fault) for each of the (edge, fault) pairs by which an edge declines a Service's port."""
    for edge, fault in faults:
        if fault.kind == FaultKind.BLOCKED and not fault.certain:
            continue  # its clients may be admitted
        for claim in spec.services.claims if spec.services is not None else ():
            target = [prefix.partition("/")[0] for prefix in fault.prefixes] == [claim.mapping.to]
            if target and fault.mapping == claim.mapping.label:
                yield claim, edge, fault


def refusal_conditions(spec: PoolSpec, faults: Iterable[tuple[str, PathFault]]) -> list[Condition]:
    """Return a condition that names the Services whose requests the leader or an edge has declined, if any."""
    if spec.services is None or spec.deleted:
        return []
    declined = (f"{claim.service}: on {edge}, {fault.detail}" for claim, edge, fault in claim_faults(spec, faults))
    text = "; ".join(dict.fromkeys((*spec.services.refused, *declined)))
    return [Condition(SERVICE_REFUSED, "RequestDeclined", text)] if text else []
