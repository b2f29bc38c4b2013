"""Publishes the leader's problems and the list of orchestrators in etcd.

A registration expires with its lease, so without this list a dead orchestrator would go unnoticed.
"""

from collections.abc import Collection, Sequence

from fsm.effects import Write
from fsm.listing import listed
from fsm.places import SpecPlace
from fsm.records import Notes
from fsm.wording import shown
from orchestrator.store.cache import Knowledge
from orchestrator.store.election import ROLE
from orchestrator.store.keys import NOTES_KIND

FORGOTTEN_AFTER_MS = 24 * 3600 * 1000
"""An orchestrator that is absent for this long is considered decommissioned."""


def notes(known: Knowledge, problems: Sequence[str], restless: Collection[str], wall_ms: int) -> tuple[Write, ...]:
    """The write that updates the leader's status record; empty if the record is current."""
    before = known.notes()
    gone = {name: since_ms or wall_ms for name, since_ms in before.orchestrators.items()}
    silent = {name: since_ms for name, since_ms in gone.items() if wall_ms - since_ms < FORGOTTEN_AFTER_MS}
    present = {name: 0 for role, name in known.agents if role == ROLE}
    orchestrators = dict(sorted({**silent, **present}.items()))
    now = Notes(tuple(map(shown, listed(problems))), orchestrators, tuple(sorted(restless)))
    return (Write(SpecPlace(NOTES_KIND, "leader"), now),) if now != before else ()
