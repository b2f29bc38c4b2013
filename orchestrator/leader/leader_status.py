"""Publishes the leader's problems and the list of orchestrators in etcd.

A registration expires with its lease, so without this list a dead orchestrator would go unnoticed.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from fsm.keys import SpecKey
from fsm.pool.effects import Write
from fsm.text import limit_problems, printable
from orchestrator.leader.folder_copies import FolderCopy
from orchestrator.store.cache import StoreCache
from orchestrator.store.schema.keys import LEADER_STATUS_KIND
from orchestrator.store.session.election import ROLE

ORCHESTRATOR_EXPIRY_MS = 24 * 3600 * 1000
"""An orchestrator that is absent for this long is considered decommissioned."""


def status_writes(
    cache: StoreCache,
    problems: Sequence[str],
    flapping: Collection[str],
    wall_ms: int,
    shutdowns: Mapping[str, str] | None = None,
    folder: FolderCopy | None = None,
) -> tuple[Write, ...]:
    """The write that updates the leader's status record; empty if the record is current."""
    before = cache.leader_status()
    gone = {name: since_ms or wall_ms for name, since_ms in before.orchestrators.items()}
    absent = {name: since_ms for name, since_ms in gone.items() if wall_ms - since_ms < ORCHESTRATOR_EXPIRY_MS}
    present = {name: 0 for role, name in cache.agents if role == ROLE}
    orchestrators = dict(sorted({**absent, **present}.items()))
    texts = tuple(map(printable, limit_problems(problems)))
    restless = tuple(sorted(flapping))
    after = replace(before, problems=texts, orchestrators=orchestrators, restless=restless, shutdowns=shutdowns or {})
    if folder is not None:
        after = folder.recorded_in(after)
    return (Write(SpecKey(LEADER_STATUS_KIND, "leader"), after),) if after != before else ()
