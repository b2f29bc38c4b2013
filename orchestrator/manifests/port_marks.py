"""The annotations of an EIPPool that say how its ports came about: their allow-lists, and the file that has them."""

import msgspec

from dataplane import nesting
from orchestrator.manifests.manifests import INHERITING, OPEN, EIPPool

APPLIED = "bgplb/applied"
"""A JSON object with an `Applied` for each port and outbound source that `bgplb apply` owns."""


class Applied(msgspec.Struct, frozen=True, omit_defaults=True, rename="camel"):
    """What a services file last said of a port. It lifts only its own bans, and not those of fail2ban or a person."""

    owner: str
    deny: tuple[str, ...] = ()
    deny_lists: tuple[str, ...] = ()
    folder: str = ""
    """The name of the file's folder, if the owner is only the file's name. It tells two files of that name apart."""


def with_mark(pool: EIPPool, index: int, mark: str | None) -> EIPPool:
    """Return a copy of a manifest in which port mapping `index` has only this mark, if any."""
    label = pool.spec.port_mappings[index].record().label
    for name in (OPEN, INHERITING):
        labels = pool.marked(name) - {label} | ({label} if name == mark else set())
        pool = _annotated(pool, name, ",".join(sorted(labels)))
    return pool


def applied_parts(pool: EIPPool) -> dict[str, Applied]:
    """Return the ports, by label, and the outbound sources that a file owns. A damaged annotation names none."""
    try:
        return nesting.decode((pool.metadata.annotations.get(APPLIED) or "{}").encode(), dict[str, Applied])
    except msgspec.DecodeError:
        return {}


def with_applied(pool: EIPPool, part: str, applied: Applied | None) -> EIPPool:
    """Return a copy of a manifest in which a file owns this port or source, or with None, no file does."""
    parts = {name: each for name, each in (applied_parts(pool) | {part: applied}).items() if each is not None}
    return _annotated(pool, APPLIED, msgspec.json.encode(dict(sorted(parts.items()))).decode() if parts else "")


def _annotated(pool: EIPPool, name: str, text: str) -> EIPPool:
    annotations = pool.metadata.annotations
    if text == (annotations.get(name) or ""):
        return pool
    annotations = annotations | {name: text} if text else {key: x for key, x in annotations.items() if key != name}
    return pool.edited(metadata=pool.metadata.edited(annotations=annotations or None))
