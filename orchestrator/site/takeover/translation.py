"""Translates an IPAddressPool into the EIPPool that allocates in the same way, and notes the way back. No I/O."""

from collections.abc import Sequence

import msgspec
from pydantic import ValidationError

from fsm.overlap import Span
from fsm.records import PoolSpec
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.config.problems import ConfigError, problems_of
from orchestrator.kube.api.resources import POOLS, Json, Object
from orchestrator.kube.metallb.address_ranges import merge, range_text
from orchestrator.kube.metallb.ownership import spans_of
from orchestrator.manifests.loader import hint
from orchestrator.manifests.manifests import VERSION, EIPPool
from orchestrator.manifests.pools import MAX_ENTRIES
from orchestrator.site.takeover.inventory import Annotated, Inventory


def entries_of(spans: Sequence[Span]) -> list[str]:
    """Write addresses as both programs accept them. Their order stays, unless only merging makes the list fit."""
    return [*map(range_text, spans if len(spans) <= MAX_ENTRIES else merge(spans))]


def allocation_fields(address_pool: Object) -> Json:
    """Return the fields of an EIPPool's spec that mean what the IPAddressPool's do. The defaults differ."""
    spec = address_pool.spec
    fields = {"addresses": entries_of(spans_of(address_pool)), "autoAssign": spec.get("autoAssign", True)}
    if spec.get("avoidBuggyIPs"):
        fields["avoidBuggyIPs"] = True
    if allocation := {name: value for name, value in spec.get("serviceAllocation", {}).items() if value}:
        fields["serviceAllocation"] = allocation
    return fields


def manifest_of(name: str, spec: Json, group: str) -> Json:
    return {"apiVersion": f"{group}/{VERSION}", "kind": POOLS.kind, "metadata": {"name": name}, "spec": spec}


def validated(manifest: Json, source: str) -> PoolSpec:
    """Return what the leader would make of an EIPPool. Raises BgplbError, which names `source`."""
    try:
        return EIPPool.model_validate(manifest).record()
    except ValidationError as error:
        problems = problems_of(error, EIPPool, source, f"{POOLS.kind}/{manifest['metadata']['name']}", hint)
        raise BgplbError(ExitCode.BAD_INPUT, str(ConfigError(problems))) from None


ORIGIN_ANNOTATION = "taken-over"
ADVERTISED_SUFFIX = ".taken-over"
"""Added to a pool's name in an advertisement. MetalLB ignores unknown names, but takes an empty list for all pools."""
KEEP_ANNOTATIONS = {
    "helm.sh/resource-policy": "keep",
    "argocd.argoproj.io/sync-options": "Prune=false,Delete=false",
    "argocd.argoproj.io/compare-options": "IgnoreExtraneous",
    "kustomize.toolkit.fluxcd.io/prune": "disabled",
}
"""With these, deployment tools leave the IPAddressPool alone when its manifest is removed."""


class Origin(msgspec.Struct, rename="camel", frozen=True):
    """The IPAddressPool as it was."""

    spec: Json = {}
    managed_by: str | None = None
    annotations: dict[str, str] = {}
    """Its own values of `KEEP_ANNOTATIONS`."""
    plain_services: list[str] = []
    """The Services that did not have the annotation `metallb.io/address-pool`."""


def origin_of(cluster: Inventory, address_pool: Annotated) -> Origin | None:
    """Return None if the IPAddressPool was not taken over. Raises BgplbError if the note has been damaged."""
    if (text := address_pool.metadata.annotations.get(key := cluster.key(ORIGIN_ANNOTATION))) is None:
        return None
    try:
        return msgspec.json.decode(text, type=Origin)
    except msgspec.MsgspecError as error:
        where = f"IPAddressPool/{address_pool.metadata.name}: metadata.annotations: {key}"
        raise BgplbError(ExitCode.BAD_INPUT, f"{where}: {error}; remove that annotation") from None
