"""Asks the leader whether this gateway counts as a standby, for /standbyz."""

from fsm.places import DesiredPlace
from fsm.records import StandbyAnswer
from orchestrator.agents.controller import Duty
from orchestrator.agents.runtime import Shell
from orchestrator.store.port import Change
from orchestrator.store.records import decode


class StandbyQuery(Duty):
    """Asks from the first call of `missing` until the leader confirms. `query` must be unique to this process.

    The confirmation is final. It paces restarts; later faults are the leader's business, and show in its status.
    """

    types = frozenset({"standby"})

    def __init__(self, shell: Shell, query: str) -> None:
        self._shell, self._query = shell, query
        self._missing = "the leader has not answered yet"

    def missing(self) -> str:
        """Return why the leader has not yet counted this gateway as a standby, or "" once it has."""
        if self._missing:
            self._publish(self._query)
        return self._missing

    def told(self, place: DesiredPlace, change: Change) -> None:
        """Record the leader's answer, unless it is meant for an earlier process."""
        if change.value is None or not self._missing:
            return
        answer = decode(change.value, StandbyAnswer, change.key)
        if answer.query != self._query or answer.missing == self._missing:
            return
        self._missing = answer.missing
        if answer.missing:
            self._shell.log("not a standby yet", reason=answer.missing)
        else:
            self._shell.log("counted as a standby")
            self._publish("")

    def _publish(self, query: str) -> None:
        if self._shell.standby_query != query:
            self._shell.standby_query = query
            self._shell.wake.set()
