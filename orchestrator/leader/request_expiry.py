"""Decides whether somebody still waits for an operator's request, using only the leader's own clock.

A client first writes a ping, and replaces it with the request once the leader has answered. That answer proves how
recent the request is, however long etcd or a leader was away. etcd's leases cannot: a restart renews them.
"""

from collections.abc import Collection
from math import inf

from fsm.records import Request
from fsm.types import PING_VERB, REQUEST_LIFETIME_S


class RequestExpiry:
    """The times at which this leader first saw each request, or its latest ping."""

    def __init__(self) -> None:
        self._seen_s: dict[str, float] = {}
        self._ping_revisions: dict[str, int] = {}
        self._term = 0

    def begin_term(self, term: int, found: Collection[str]) -> None:
        """Expire the requests that a new leader finds in etcd. `term` is the revision at which it was elected."""
        self._term, self._seen_s, self._ping_revisions = term, dict.fromkeys(found, -inf), {}

    def retain(self, ids: Collection[str]) -> None:
        self._seen_s = {id_: seen_s for id_, seen_s in self._seen_s.items() if id_ in ids}
        self._ping_revisions = {id_: revision for id_, revision in self._ping_revisions.items() if id_ in ids}

    def observe(self, request: Request, revision: int, now: float) -> None:
        """Note an unanswered request. A ping that is answered again after a failed commit keeps its first time."""
        if request.verb == PING_VERB and self._ping_revisions.get(request.id) != revision:
            self._ping_revisions[request.id], self._seen_s[request.id] = revision, now
        self._seen_s.setdefault(request.id, now if revision > self._term else -inf)

    def has_expired(self, request: Request, now: float) -> bool:
        return now - self._seen_s[request.id] > REQUEST_LIFETIME_S
