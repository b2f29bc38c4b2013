"""Detects MetalLB advertisements that select bgplb's pools, which would announce an address from two places."""

from collections.abc import Iterable, Mapping

from orchestrator.kube.api.resources import Json, Object, Resource
from orchestrator.kube.status.patches import MANAGED_LABELS
from orchestrator.kube.status.pools import RESERVED_SUFFIX

METALLB = "metallb.io/v1beta1"
KINDS = ("L2Advertisement", "BGPAdvertisement")
EXCLUDE_SELECTOR = (
    "ipAddressPoolSelectors: "
    "[{matchExpressions: [{key: app.kubernetes.io/managed-by, operator: NotIn, values: [bgplb]}]}]"
)
"""The selector with which an advertisement excludes bgplb's pools."""


def resources(namespace: str) -> tuple[Resource, ...]:
    return tuple(Resource(METALLB, kind, f"{kind.lower()}s", namespace) for kind in KINDS)


def selecting(pool: str, by_kind: Mapping[str, Iterable[Object]]) -> tuple[str, ...]:
    """Return KIND/NAME of each MetalLB advertisement that selects the pool. `by_kind` lists them all by kind."""
    specs = ((f"{kind}/{obj.metadata.name}", obj.spec) for kind in by_kind for obj in by_kind[kind])
    return tuple(sorted(name for name, spec in specs if selects_any(spec, (pool,))))


def selects_any(spec: Json, pools: Iterable[str]) -> bool:
    """Whether an advertisement selects one of these pools. Without pool names or selectors it selects every pool."""
    names, selectors = spec.get("ipAddressPools") or (), spec.get("ipAddressPoolSelectors") or ()
    by_name = any(pool + suffix in names for pool in pools for suffix in ("", RESERVED_SUFFIX))
    return by_name or not (names or selectors) or any(map(_selects, selectors))


def _selects(selector: Json) -> bool:
    """Whether a label selector matches the labels on bgplb's IPAddressPools."""
    if any(MANAGED_LABELS.get(key) != value for key, value in (selector.get("matchLabels") or {}).items()):
        return False
    return all(_matches(each) for each in selector.get("matchExpressions") or ())


def _matches(expression: Json) -> bool:
    value, values = MANAGED_LABELS.get(expression.get("key", "")), expression.get("values") or ()
    results = {"In": value in values, "NotIn": value not in values, "Exists": value is not None}
    return results.get(expression.get("operator", ""), value is None)
