"""Builds the input of the egress policy state machine from the cached etcd records."""

from weakref import WeakKeyDictionary

from fsm.policy.view import Attachments, PolicyView
from orchestrator.store.cache import Knowledge

_indexes: WeakKeyDictionary[Knowledge, Attachments] = WeakKeyDictionary()


def policy_view(known: Knowledge) -> PolicyView:
    """Return the input for evaluating egress policies: cached NetworkGateways, pools, tenant networks and agent state.

    It is cheap enough to call for each policy: the attachment index is rebuilt only after a node's report changes.
    """
    index = _indexes.get(known)
    if index is None or not _is_current(index, known):
        index = _indexes[known] = Attachments(known.attachments)
    return PolicyView(known.network_gateways(), known.pools, index, known.egress, known.reports)


def _is_current(index: Attachments, known: Knowledge) -> bool:
    reports = known.attachments
    return len(reports) == len(index.reports) and all(index.reports.get(n) is each for n, each in reports.items())
