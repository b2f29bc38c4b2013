"""The crash-only runtime of both agents: receives desired state, reconciles the host and reports its status.

Each controller (`orchestrator.agents.controller`) contributes a part of the desired kernel state.
"""

import asyncio
from collections.abc import Callable
from dataclasses import replace

from birdctl.apply import Applier
from dataplane.kernel import LinuxKernel
from dataplane.model import KernelState
from fsm.places import DesiredPlace
from fsm.ports import Clock
from fsm.records import AgentBase, PathFault, Precondition, Tunnel
from orchestrator.agents.bursts import rest_after_s
from orchestrator.agents.controller import Duty, Wanted, together
from orchestrator.agents.drift_repair import Source, Upkeep
from orchestrator.agents.groups import Groups
from orchestrator.agents.problems import MEMORY, SET_ASIDE, Problems
from orchestrator.agents.reconciler import Reconciler
from orchestrator.agents.store_session import AgentLink
from orchestrator.agents.validation import sound_base
from orchestrator.store.keys import Keys
from orchestrator.store.migrations import legacy_config_owner
from orchestrator.store.port import Change
from orchestrator.store.records import RecordError
from orchestrator.store.tasks import wait_for_event

BEAT_S = 1.0
"""Interval at which each controller's `observe` is called."""
RECONCILIATION = "reconciliation"
"""Problem key for an error that aborted a reconcile pass."""
DUTIES = "controllers"
"""Problem key prefix for a conflict between two controllers' desired states."""
MAX_FAULTS = 16
"""The leader rejects a report with more forwarding faults."""

Log = Callable[..., None]


class Shell:
    """The runtime of one agent. Create it, assign its controllers to `duties`, then call `run`."""

    def __init__(
        self,
        *,
        role: str,
        name: str,
        instance: str,
        keys: Keys,
        clock: Clock,
        kernel: LinuxKernel,
        applier: Applier,
        removals: Source,
        log: Log,
    ) -> None:
        self.role, self.name, self.instance, self.keys = role, name, instance, keys
        self.clock, self.kernel, self.applier, self.log = clock, kernel, applier, log
        self.problems = Problems(log)
        self.turn = asyncio.Lock()
        """The lock that serialises kernel changes."""
        self.wake = asyncio.Event()
        """Set this to start a reconcile pass immediately."""
        self.stirred = False
        """Set this to start a reconcile pass within a second."""
        self.duties: tuple[Duty, ...] = ()
        self.preconditions: tuple[Precondition, ...] = ()
        """The latest precondition results of all controllers."""
        self.standby_query = ""
        """Published in a gateway's report, to ask the leader whether it counts as a standby."""
        self.tunnel_guard: Callable[[AgentBase], tuple[AgentBase, dict[str, str]]] = lambda base: (base, {})
        """Removes the tunnels that would harm the host's own networks. Set it before creating the controllers."""
        self.link: AgentLink | None = None
        self.reconciler = Reconciler(kernel, self.turn, self.wanted, log)
        self.groups = Groups(log)
        self._drift_repair = Upkeep(removals, self._restore, clock, self.problems, log)
        self._desired_keys: set[str] = set()
        self._merged: tuple[dict[str, Wanted], Wanted] = {}, Wanted()
        """Cache of each controller's last desired state and the merged result."""

    @property
    def turns(self) -> int:
        return sum(controller.turns for controller in self.duties)

    # ---- the store ---------------------------------------------------------------------------------------------------

    def on_desired(self, changes: tuple[Change, ...]) -> None:
        """Dispatch a batch of desired state changes to the controllers. Invalid records become problems."""
        regrouped = False
        for change in changes:
            (self._desired_keys.discard if change.value is None else self._desired_keys.add)(change.key)
            try:
                place = None if legacy_config_owner(self.keys, change.key) else self.keys.parse(change.key)
                if place is None:
                    self.groups.note_legacy(change)
                    regrouped = True
                elif isinstance(place, DesiredPlace) and place.type == "group":
                    self.groups.note(place.name, change)
                    regrouped = True
                elif isinstance(place, DesiredPlace):
                    for controller in self.duties:
                        if place.type in controller.types:
                            controller.told(place, change)
                self.problems.clear(change.key)
            except (ValueError, RecordError) as error:
                if change.value is None:  # deleting a key that this version does not know resolves its problem
                    self.problems.clear(change.key)
                else:
                    self.problems.set(change.key, error)
        base = self.groups.together() if regrouped else None
        for controller in self.duties:
            controller.heard(base)

    def sound(self, told: AgentBase, before: AgentBase, device: Callable[[Tunnel], str]) -> AgentBase:
        """Return the valid part of the tunnel config `told` and report the rest as problems. See `sound_base`."""
        base, faults = sound_base(told, before, device)
        base, harmful = self.tunnel_guard(base)
        self.problems.exactly(SET_ASIDE, faults | harmful)
        return base

    def tell(self, value: object | None, type_: str = "", name: str = "") -> None:
        """Publish a report on one resource, or on the host if `type_` is empty. None deletes the report."""
        if self.link is not None:
            at = self.keys.observed(self.role, self.name, type_, name) if type_ else None
            self.link.reports.set(at or self.keys.observed_base(self.role, self.name), value)

    def faults(self) -> tuple[PathFault, ...]:
        """Return the forwarding faults that all of the agent's controllers have found on this host."""
        return tuple(fault for controller in self.duties for fault in controller.faults())

    def lacking(self) -> str:
        """Reasons why this agent can't do its work, for /readyz; empty when there is none."""
        return "; ".join(self.problems.told())

    # ---- running -----------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Run until cancelled. The agent starts from its state file and the kernel, so the store may be down."""
        try:
            for controller in self.duties:
                await controller.begin()
            found = None
            with self.problems.contained(RECONCILIATION):
                found = await self.look()
            async with asyncio.TaskGroup() as group:
                group.create_task(self._reconcile_loop(found), name="reconcile")
                group.create_task(self._drift_repair.run(), name="drift repair")
                for controller in self.duties:
                    group.create_task(controller.run(), name=type(controller).__name__)
                if self.link is not None:
                    group.create_task(self.link.run(), name="link")
        finally:
            for controller in self.duties:
                await controller.close()

    async def _reconcile_loop(self, found: KernelState | None) -> None:
        """Repeatedly check preconditions, publish reports, wait and reconcile the host, until cancelled.

        `found` is the kernel state from the initial reconcile pass, or None if it must be reread.
        """
        reconciled = RECONCILIATION not in self.problems
        while True:
            began_s = self.clock.now()
            with self.problems.contained(RECONCILIATION):
                if not reconciled:
                    found = await self.look()
                await self._check(found)
            for controller in self.duties:
                controller.report()
            await self._rest(rest_after_s(len(self._desired_keys), self.clock.now() - began_s))
            await self._wait_for_pass()
            reconciled = False

    async def _rest(self, seconds: float) -> None:
        """Start no reconcile pass for `seconds`, so that a mass move does not cause one after another."""
        while seconds > 0:
            await self.clock.sleep(min(seconds, BEAT_S))
            seconds -= BEAT_S
            for controller in self.duties:
                controller.observe()

    async def _wait_for_pass(self) -> None:
        """Wait until a reconcile pass is due, is requested, or might fix an active problem."""
        for _ in range(min(controller.beats for controller in self.duties)):
            await wait_for_event(self.wake, BEAT_S)
            if self.link is not None:
                self.problems.say(MEMORY, self.link.unsaved)
            for controller in self.duties:
                controller.observe()
            if self.problems.pressing or self.stirred or self.wake.is_set():
                break
        self.wake.clear()
        self.stirred = False

    async def look(self) -> KernelState | None:
        """Run one reconcile pass. Failures are recorded as problems and retried in the next pass.

        Returns the kernel state, or None if it must be reread.
        """
        found = None
        with self.problems.contained("kernel"):
            found = await self._converge()
        with self.problems.contained("bird"):
            await self._configure_bird()
        for controller in self.duties:
            await controller.act()
        return found

    async def _converge(self) -> KernelState | None:
        failure: Exception | None = None
        for controller in self.duties:
            try:
                await controller.prepare()
            except Exception as error:  # noqa: BLE001 - re-raised after the rest is reconciled
                failure = error
        found = await self.reconciler.converge()
        if failure is not None:
            raise failure
        return found

    async def _configure_bird(self) -> None:
        parts = self.wanted().bird
        if parts:
            await self.applier.configure("\n".join(part.text for part in parts))
            disabled = await self.applier.enable_sessions(*(peer for part in parts for peer in part.peers))
            if disabled:
                self.log("re-enabled sessions that BIRD had disabled", peers=disabled)

    async def _check(self, found: KernelState | None) -> None:
        results = [(controller.feature, each) for controller in self.duties for each in await controller.check(found)]
        self.preconditions = tuple(replace(each, feature=feature) if feature else each for feature, each in results)

    def wanted(self) -> Wanted:
        """Return the merged desired state of all controllers, and record conflicts as problems."""
        wanted = {type(controller).__name__: controller.wanted() for controller in self.duties}
        if wanted != self._merged[0]:
            merged, conflicts = together(wanted)
            self.problems.exactly(DUTIES, conflicts)
            self._merged = wanted, merged
        return self._merged[1]

    async def _restore(self) -> bool:
        """Restore kernel state that another program removed. If any was missing, request a reconcile pass."""
        try:
            missing = await self.reconciler.put_back()
        except Exception as error:  # noqa: BLE001 - reported and retried
            missing = True
            self.problems.set("kernel", error)
        if missing:
            self.wake.set()
        return missing
