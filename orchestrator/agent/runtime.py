"""The runtime of both agents: receives desired state, reconciles the host and reports its status.

A reconcile pass merges what the controllers (`orchestrator.agent.controller`) want, and applies it to the kernel and
BIRD. An agent may be killed at any point: it needs no clean shutdown.
"""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from itertools import chain
from logging import INFO, WARNING

from birdctl.apply import Applier
from dataplane.kernel import LinuxKernel
from dataplane.model import KernelState
from dataplane.nft.owned import owned_tables
from fsm.keys import DesiredKey
from fsm.ports import Clock
from fsm.records import PathFault, Precondition, Tunnel, TunnelConfig
from orchestrator.agent.bursts import cooldown_s
from orchestrator.agent.controller import Controller, DesiredState, merge_desired
from orchestrator.agent.groups import GroupConfigs
from orchestrator.agent.problems import REJECTED, STORE_IDENTITY, NoRetry, Problems
from orchestrator.agent.reconciler import DriftRepair, Reconciler, RemovalSource
from orchestrator.agent.rules.isolation import RuleIsolation
from orchestrator.agent.store_session import StoreSession
from orchestrator.agent.validation import validate_tunnel_config
from orchestrator.store.port import Change
from orchestrator.store.schema.keys import Keys
from orchestrator.tasks.idle import Pace
from orchestrator.tasks.main_loops import main_loop
from orchestrator.tasks.periodic import ObservedClock, Periodic

TICK_S = 1.0
"""Interval at which each controller's `observe` is called."""
_IDLE_TICK_S, _MAX_IDLE_TICKS = 3.0, 3
"""On an idle site: that interval, and how many of them may pass without a reconcile pass."""
RECONCILIATION = "reconciliation"
"""Problem key for an error that aborted a reconcile pass."""
CONTROLLER_CONFLICT = "controllers"
"""Problem key prefix for a conflict between two controllers' desired states."""
MAX_FAULTS = 16
"""The leader rejects a report with more forwarding faults."""

Log = Callable[..., None]
TunnelFilter = Callable[[TunnelConfig], tuple[TunnelConfig, dict[str, str]]]
"""Returns the acceptable part of a tunnel config, and an error message for each rejected item."""


class AgentRuntime:
    """The runtime of one agent. Create it, assign its controllers to `controllers`, then call `run`."""

    store_session: StoreSession | None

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
        removals: RemovalSource,
        log: Log,
    ) -> None:
        self.role, self.name, self.instance, self.keys = role, name, instance, keys
        self.clock, self.kernel, self.applier, self.log = clock, kernel, applier, log
        self.problems, self.pace = Problems(log), Pace()
        self.observed_clock = ObservedClock(clock)
        self.kernel_lock = asyncio.Lock()
        """Held while changing the kernel, so that a reconcile pass and a failover never interleave."""
        self.wake = asyncio.Event()
        """Set this to start a reconcile pass immediately."""
        self.reconcile_soon = False
        """Set this to start a reconcile pass within a second."""
        self.controllers: tuple[Controller, ...] = ()
        self.preconditions: tuple[Precondition, ...] = ()
        """The latest precondition results of all controllers."""
        self.standby_query = ""
        """Published in a gateway's report, to ask the leader whether it counts as a standby."""
        self.too_big: tuple[str, ...] = ()
        """Published in the host's report: the pool addresses whose UDP datagrams do not fit the tunnels."""
        self.tunnel_guard: TunnelFilter = lambda config: (config, {})
        """Removes the tunnels that would harm the host's own networks. Set it before creating the controllers."""
        self.is_vital: Callable[[Controller], bool] = lambda controller: True
        """Whether an error in a controller's `run` ends the agent. Any other controller is run again."""
        self.store_session = None
        self.reconciler = Reconciler(kernel, self.kernel_lock, self.desired_state, log)
        self.rules = RuleIsolation(
            lambda: self.kernel.nft, clock, self._states, lambda: self.desired_state().kernel.nft, self._on_refusals
        )
        self.reconciler.load_table = self.rules.ensure
        self.groups = GroupConfigs(log)
        self._drift_repair = DriftRepair(removals, self._restore, clock, self.problems, log)
        self._desired_keys: set[str] = set()
        self._merged: tuple[object, DesiredState] = None, DesiredState()
        """Cache of the controllers' last desired states, with the requests that were left out, and the result."""

    @property
    def progress(self) -> int:
        return sum(controller.progress for controller in self.controllers)

    def controller_of[C: Controller](self, type_: type[C]) -> C | None:
        return next((controller for controller in self.controllers if isinstance(controller, type_)), None)

    # ---- the store ---------------------------------------------------------------------------------------------------

    def on_desired(self, changes: tuple[Change, ...]) -> None:
        """Dispatch a batch of desired state changes to the controllers. Invalid records become problems."""
        groups_changed = False
        for change in changes:
            (self._desired_keys.discard if change.value is None else self._desired_keys.add)(change.key)
            try:
                key_ref = self.keys.parse(change.key)
                if isinstance(key_ref, DesiredKey) and key_ref.type == "group":
                    self.groups.on_update(key_ref.name, change)
                    groups_changed = True
                elif isinstance(key_ref, DesiredKey):
                    for controller in self.controllers:
                        if key_ref.type in controller.types:
                            controller.on_update(key_ref, change)
                self.problems.clear(change.key)
            except Exception as error:  # noqa: BLE001 - reported, so that the batch's other keys are delivered
                if change.value is None:  # deleting a key that this version does not know resolves its problem
                    self.problems.clear(change.key)
                else:
                    self.problems.set(change.key, error)
        tunnel_config = self.groups.merged() if groups_changed else None
        self._call_each("update", lambda controller: controller.on_batch_end(tunnel_config))

    def _call_each[T](self, step: str, call: Callable[[Controller], T]) -> list[T]:
        """Return the controllers' results. One that fails becomes a problem, and holds up no other."""
        results = []
        for controller in self.controllers:
            with self.problems.capture(NoRetry(f"{type(controller).__name__} {step}")):
                results.append(call(controller))
        return results

    def validate_tunnel_config(
        self, received: TunnelConfig, before: TunnelConfig, device: Callable[[Tunnel], str]
    ) -> TunnelConfig:
        """Return the valid part of `received`, and report the rest as problems. `device` names a tunnel's interface."""
        tunnel_config, invalid = validate_tunnel_config(received, before, device)
        tunnel_config, harmful = self.tunnel_guard(tunnel_config)
        self.problems.replace_all(REJECTED, invalid | harmful)
        return tunnel_config

    def publish(self, value: object | None, type_: str = "", name: str = "") -> None:
        """Publish a report on one resource, or on the host if `type_` is empty. None deletes the report."""
        if self.store_session is not None:
            key = self.keys.observed(self.role, self.name, type_, name) if type_ else None
            self.store_session.reports.set(key or self.keys.host_report(self.role, self.name), value)

    def faults(self) -> tuple[PathFault, ...]:
        return *self.rules.faults, *chain(*self._call_each("faults", lambda controller: controller.faults()))

    def unready_reason(self) -> str:
        """Reasons why this agent can't do its work, for /readyz; empty when there is none."""
        return "; ".join(self.problems.messages())

    # ---- running -----------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Run until cancelled. The agent starts from its state file and the kernel, so the store may be down."""
        try:
            for controller in self.controllers:
                await controller.setup()
            observed = None
            with self.problems.capture(RECONCILIATION):
                observed = await self.reconcile()
            async with asyncio.TaskGroup() as group:
                group.create_task(self._reconcile_loop(observed), name="reconcile")
                group.create_task(self._drift_repair.run(), name="drift repair")
                group.create_task(self.observed_clock.run(), name="stalls")
                for controller in self.controllers:
                    group.create_task(self._run_controller(controller), name=type(controller).__name__)
                if self.store_session is not None:
                    group.create_task(self.store_session.run(), name="store session")
        finally:
            for controller in self.controllers:
                await controller.close()

    async def _run_controller(self, controller: Controller) -> None:
        if self.is_vital(controller):
            await controller.run()
        else:
            await self.problems.keep_running(type(controller).__name__, controller.run, self.clock)

    def _observe(self) -> None:
        self._call_each("observation", lambda controller: controller.observe())

    @main_loop()
    async def _reconcile_loop(self, observed: KernelState | None) -> None:
        """Check, report, wait and reconcile, until cancelled. `observed` is the result of the first `reconcile`."""
        reconciled = RECONCILIATION not in self.problems
        while True:
            began_s = self.clock.now()
            with self.problems.capture(RECONCILIATION):
                if not reconciled:
                    observed = await self.reconcile()
                await self._check(observed)
            self._call_each("report", lambda controller: controller.report())
            await self._cool_down(cooldown_s(len(self._desired_keys), self.clock.now() - began_s))
            await self._wait_for_pass()
            reconciled = False

    async def _cool_down(self, seconds: float) -> None:
        """Start no reconcile pass for `seconds`, so that a mass move does not cause one after another."""
        while seconds > 0:
            await self.clock.sleep(min(seconds, TICK_S))
            seconds -= TICK_S
            self._observe()

    async def _wait_for_pass(self) -> None:
        """Wait until a reconcile pass is due, is requested, or might fix an active problem."""
        ticks = Periodic(self.clock, TICK_S, self.pace, _IDLE_TICK_S)
        for count in range(1, 1 + min(controller.resync_interval_s for controller in self.controllers)):
            await ticks.wait(self.wake)
            if self.store_session is not None:
                self.problems.set_or_clear(STORE_IDENTITY, self.store_session.save_error)
            self._observe()
            if self.problems.has_retryable or self.reconcile_soon or self.wake.is_set():
                break
            if self.pace.is_idle and count >= _MAX_IDLE_TICKS:
                break
        self.wake.clear()
        self.reconcile_soon = False

    async def reconcile(self) -> KernelState | None:
        """Run one reconcile pass. Failures are recorded as problems and retried in the next pass.

        Returns the kernel state, or None if it must be reread.
        """
        observed = None
        with self.problems.capture("kernel"):
            observed = await self._converge()
        with self.problems.capture("bird"):
            await self._configure_bird()
        for controller in self.controllers:
            await controller.after_apply()
        return observed

    async def _converge(self) -> KernelState | None:
        failure: Exception | None = None
        await self.rules.retry()
        for controller in self.controllers:
            try:
                await controller.prepare()
            except Exception as error:  # noqa: BLE001 - re-raised after the rest is reconciled
                failure = error
        observed = await self.reconciler.converge()
        if failure is not None:
            raise failure
        return observed

    async def _configure_bird(self) -> None:
        fragments = self.desired_state().bird
        if fragments:
            await self.applier.configure("\n".join(fragment.text for fragment in fragments))
            disabled = await self.applier.enable_sessions(*(peer for fragment in fragments for peer in fragment.peers))
            if disabled:
                self.log("re-enabled sessions that BIRD had disabled", peers=disabled)

    async def _check(self, observed: KernelState | None) -> None:
        results: list[Precondition] = []
        for controller in self.controllers:
            for result in await controller.check(observed):
                results.append(replace(result, feature=controller.feature) if controller.feature else result)
        self.preconditions = tuple(results)

    def desired_state(self) -> DesiredState:
        """Return the merged desired state of all controllers, and record conflicts as problems."""
        if (inputs := (self._states(), self.rules.left_out)) != self._merged[0]:
            merged, conflicts = merge_desired(self.rules.reduced(inputs[0]))
            self.problems.replace_all(CONTROLLER_CONFLICT, conflicts)
            self._merged = inputs, merged
        return self._merged[1]

    def _states(self) -> dict[str, DesiredState]:
        return {type(controller).__name__: controller.desired_state() for controller in self.controllers}

    def _on_refusals(self) -> None:
        """Routes follow the rules, and flows that began without their rules are swept as after a repair."""
        self.log(
            "refused rules changed",
            level=WARNING if self.rules.faults else INFO,
            faults=[fault.detail for fault in self.rules.faults],
        )
        self.reconciler.repairs += 1
        self.wake.set()

    async def _restore(self) -> bool:
        """Restore what another program has removed, and return whether that was done. A pass does the rest."""
        try:
            restored = await self.reconciler.restore()
            if restored or any([await table.has_drifted() for table in owned_tables()]):
                self.wake.set()
        except Exception as error:  # noqa: BLE001 - reported and retried
            self.problems.set("kernel", error)
            self.wake.set()
            return False
        return restored
