"""The leader's work outside the state machines: specs, agents' tunnel configuration and operator requests."""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace

from fsm.desired import agent_bases
from fsm.effects import Write
from fsm.places import DesiredPlace, MachineId, RequestPlace
from fsm.pool_view import PoolView
from fsm.records import AgentBase, Request
from orchestrator.leader import deleted_pools, egress
from orchestrator.leader.backoff import Setbacks
from orchestrator.leader.epochs import last_number
from orchestrator.leader.intent import IntentKeeper, departed, finished, identities, let_go
from orchestrator.leader.leader_status import notes
from orchestrator.leader.reconciler import Settler
from orchestrator.leader.requests import PRUNE, decide, refuse
from orchestrator.leader.writes import Batch
from orchestrator.store.cache import Knowledge

REQUEST_KEPT_S = 3600.0
REQUESTS_KEPT = 200
"""Answered requests expire after REQUEST_KEPT_S, except the newest REQUESTS_KEPT, which are the audit trail."""

ASKED_AT_ONCE = 50
"""Requests handled per reconcile pass, so that a flood of them cannot delay a failover."""

BASES_SUBJECT = "intent and bases"

PRUNED_AT_ONCE = 100
"""Objects deleted per transaction; etcd allows 128 operations."""


class Docket:
    """Builds the leader's etcd writes for specs, agents' tunnel configuration and replies to operator requests."""

    def __init__(
        self,
        knowledge: Knowledge,
        intent: IntentKeeper,
        settler: Settler,
        setbacks: Setbacks,
        problems: Callable[[], Sequence[str]],
    ) -> None:
        self._known, self._intent, self._settler, self._problems = knowledge, intent, settler, problems
        self._setbacks = setbacks
        self._answered_s: dict[str, float] = {}

    def bases(self, now: float, restless: Collection[str]) -> list[Batch]:
        """Return batches that update specs, the leader's status, and agents' public keys and tunnel configuration.

        An exception is recorded and yields no batch, so that the pools are still reconciled.
        """
        try:
            batches = self._bases(restless) + deleted_pools.expire(self._known, self._settler.wall_ms())
        except Exception as error:  # noqa: BLE001 - whatever it is: a failover must not wait for it
            self._setbacks.note(BASES_SUBJECT, f"{type(error).__name__}: {error}", now, internal=True)
            return []
        self._setbacks.worked(BASES_SUBJECT)
        return batches

    def _bases(self, restless: Collection[str]) -> list[Batch]:
        intended = self._intent.writes(self._known, self._settler.wall_ms())
        if _has_unreadable_spec(self._known):
            # It would look deleted, and its tunnels or prefixes would be removed. Its manifest may still repair it.
            status = notes(self._known, self._problems(), restless, self._settler.wall_ms())
            drills = (Write(place, None) for place in self._known.drills)
            return [Batch((write,)) for write in (*intended, *status, *drills)]
        back = {write.place for write in intended}
        gone = [drop for drop in finished(self._known) if drop.place not in back]
        writes: list[Write] = [*intended, *identities(self._known), *gone, *departed(self._known)]
        writes += egress.told(self._known)
        writes += notes(self._known, self._problems(), restless, self._settler.wall_ms())
        stored = self._known.bases
        wanted: dict[DesiredPlace, AgentBase] = {}
        for group in self._known.groups().values():  # one that is being deleted, too: its pools may not be gone yet
            pools = [p for p in self._known.pool_specs().values() if p.gateway_ref == group.name]
            for agent, base in agent_bases(group, pools, self._known.identities()).items():
                wanted[DesiredPlace(*agent, "group", group.name)] = base
        # A removed agent gets an empty configuration: a missing key removes no tunnel, and the agent may be offline.
        members = {(place.role, place.agent) for place in wanted}
        wanted |= {place: AgentBase() for place in stored if (place.role, place.agent) not in members}
        writes += [Write(place, base) for place, base in wanted.items() if stored.get(place) != base]
        left = [place for place in stored if place not in wanted]
        # Drill keys are deleted at once, so that an agent that starts later does not repeat the drill.
        writes += [Write(place, None) for place in (*left, *let_go(self._known), *self._known.drills)]
        return [Batch((write,)) for write in writes]

    def requests(self, views: Mapping[MachineId, PoolView], now: float) -> tuple[list[Batch], bool]:
        """Process pending operator requests, oldest first and at most one per pool, gateway or policy in each call.

        Returns the batches of etcd writes with their effects and replies, and whether any requests are still waiting.
        """
        waiting = False
        batches: list[Batch] = []
        taken: set[str] = set()
        counter = last_number(self._known)
        self._answered_s = {id_: since for id_, since in self._answered_s.items() if id_ in self._known.requests}
        requests = sorted(self._known.requests.values(), key=lambda r: r.at_ms)
        for newer, request in zip(range(len(requests) - 1, -1, -1), requests, strict=True):
            if request.answer:
                old = now - self._answered_s.setdefault(request.id, now) > REQUEST_KEPT_S
                if old and newer >= REQUESTS_KEPT:
                    batches.append(Batch((Write(RequestPlace(request.id), None),)))
                continue
            if request.subject in taken or len(taken) == ASKED_AT_ONCE:
                waiting = True
                continue
            taken.add(request.subject)
            if request.verb == PRUNE:
                pruned, more = self._prune(request)
                batches.append(pruned)
                waiting |= more
                continue
            try:
                batch, counter = self._answered(request, views, now, counter)
            except Exception as error:  # noqa: BLE001 - one failing request must not block the others
                reason = f"{type(error).__name__}: {error}"
                self._setbacks.note(f"request {request.id}", reason, now, internal=True)
                text = f"the leader failed at it: {reason}; its log says where"
                batch = Batch((_answer(request, text),))
            batches.append(batch)
            waiting |= batch.more
        return batches, waiting

    def _answered(
        self, request: Request, views: Mapping[MachineId, PoolView], now: float, counter: int
    ) -> tuple[Batch, int]:
        """Execute an operator's request. Returns its etcd writes, including the reply, and the new epoch counter."""
        decision = decide(request, self._known, views)
        if decision.more:
            return Batch(decision.writes, more=True), counter
        batch: Batch | None = None
        if decision.event or decision.record:
            pool = MachineId("pool", request.subject)
            batch, counter = self._settler.settle(pool, views[pool], now, counter, decision.event, decision.record)
            if batch is None:
                decision = refuse(f"pool {request.subject}: nothing to do")
        answer = _answer(request, decision.answer, decision.accepted)
        body = batch or Batch(())
        return replace(body, writes=(*body.writes, *decision.writes, answer)), counter

    def _prune(self, request: Request) -> tuple[Batch, bool]:
        """Return the next batch that deletes stored objects missing from the manifests, and whether more follow.

        The answer is committed with the last deletions, so an answered request is complete even if the leader changes.
        """
        if not self._intent.readable:
            text = "the leader has no good reading of its folder of manifests; see 'bgplb status'"
            return Batch((_answer(request, text),)), False
        cause = f"pruned by {request.by or 'unknown'}: {request.reason}"
        writes = self._intent.prune(self._known, self._settler.wall_ms(), cause=cause)
        if len(writes) > PRUNED_AT_ONCE:
            return Batch(writes[:PRUNED_AT_ONCE]), True
        names = ", ".join(f"{kind}/{name}" for kind, name in self._intent.missing(self._known))
        return Batch((*writes, _answer(request, f"deletes {names or 'nothing'}", True))), False


def _answer(request: Request, text: str, accepted: bool = False) -> Write:
    return Write(RequestPlace(request.id), replace(request, answer=text, accepted=accepted))


def _has_unreadable_spec(known: Knowledge) -> bool:
    """Whether the store has an object from the manifests that cannot be decoded."""
    accepted = known.accepted()
    tails = (key.split("/")[-3:] for key in known.problems)
    return any(head == "spec" and kind in accepted and name not in accepted[kind] for head, kind, name in tails)
