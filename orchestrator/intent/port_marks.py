"""The annotations of an EIPPool that say how the allow-lists of its ports came about."""

from collections.abc import Iterable, Mapping
from typing import Any

from fsm.records.forwarding import PortMapping
from orchestrator.intent.forwarding import PortMappingSpec

OPEN, INHERITING = "bgplb/open-ports", "bgplb/inheriting-ports"
"""Each lists ports such as `443/tcp`, separated by commas."""

_Json = dict[str, Any]


def marked(annotations: Mapping[str, str | None], mark: str, mappings: Iterable[PortMapping]) -> tuple[str, ...]:
    """Return the labels of the `mappings` that have this mark."""
    listed = _listed(annotations, mark)
    return tuple(each.label for each in mappings if each.label in listed)


def with_mark(document: _Json, index: int, mark: str | None) -> _Json:
    """Return a copy of a manifest in which port mapping `index` has only this mark, if any."""
    label = PortMappingSpec.model_validate(document["spec"]["portMappings"][index]).record().label
    metadata = dict(document["metadata"])
    annotations = dict(metadata.pop("annotations", None) or {})
    for name in (OPEN, INHERITING):
        labels = _listed(annotations, name) - {label} | ({label} if name == mark else set())
        annotations.pop(name, None)
        if labels:
            annotations[name] = ",".join(sorted(labels))
    return document | {"metadata": metadata | ({"annotations": annotations} if annotations else {})}


def _listed(annotations: Mapping[str, str | None], mark: str) -> set[str]:
    return set((annotations.get(mark) or "").replace(",", " ").split())
