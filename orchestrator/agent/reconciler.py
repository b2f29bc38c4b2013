"""Reads the kernel state, applies its difference to the controllers' desired state, and repairs what others remove."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from dataclasses import replace
from logging import WARNING
from typing import Protocol

from dataplane.diff import DeleteLink, DeleteRoute, DeleteRule, Op, diff
from dataplane.errors import Conflict, DataplaneError, KernelRefused
from dataplane.kernel import LinuxKernel
from dataplane.model import KernelState
from dataplane.netlink.removals import Removal
from fsm.backoff import Backoff
from fsm.ports import Clock
from orchestrator.agent.controller import DesiredState
from orchestrator.agent.persistence import DISK_TIMEOUT_S
from orchestrator.agent.problems import Problems
from orchestrator.tasks.tasks import wait_for_event


class Reconciler:
    """Brings the kernel's network configuration in line with the controllers' desired state.

    It shares the lock `kernel_lock` with pool moves, so it never applies stale desired state.
    """

    def __init__(
        self,
        kernel: LinuxKernel,
        kernel_lock: asyncio.Lock,
        desired_state: Callable[[], DesiredState],
        log: Callable[..., None],
    ) -> None:
        self._kernel, self._kernel_lock, self._desired_state, self._log = kernel, kernel_lock, desired_state, log
        self._saved_sysctls: set[str] = set()
        """Sysctls whose original values are saved on disk."""
        self._nft_done = False
        """Whether the nft table was already reconciled in this pass."""
        self._ruleset: str | None = None
        self.before_table: list[Callable[[], Awaitable[None]]] = []
        """Each writes the filters in another table without which the nft table must not be written."""
        self.before_sysctls: Callable[[Collection[str]], Awaitable[None]] | None = None
        """Writes the filters without which these sysctls must not be changed. Raises DataplaneError."""
        self.load_table: Callable[[], Awaitable[bool]] | None = None
        """Loads the desired nft table in place of `kernel.nft.ensure`, and may reduce the desired state to do so."""
        self.repairs = 0
        """How often the nft table was written again after another program had changed or removed it."""
        self._saving: tuple[asyncio.Task[None], set[str]] | None = None

    async def ensure_rules(self) -> None:
        """Reconcile the nft table. Runs at the end of a pass unless a controller calls it earlier. Raises KernelError.

        It does not take the kernel lock: it starts a subprocess, and a pool move must not wait for that.
        """
        self._nft_done = True
        await self.load_rules()

    async def load_rules(self) -> None:
        """Like `ensure_rules`, at any time: a pass still does its own."""
        desired = self._desired_state()
        if desired.kernel.nft is not None or desired.is_complete:
            await self._ensure_table(desired.kernel.nft)

    async def _ensure_table(self, ruleset: str | None) -> bool:
        for write in self.before_table:
            await write()
        written = await (self.load_table() if self.load_table else self._kernel.nft.ensure(ruleset))
        self.repairs += bool(written) and ruleset == self._ruleset
        self._ruleset = ruleset
        return written

    async def converge(self) -> KernelState | None:
        """Change the kernel's network configuration to match the controllers' desired state.

        Returns the kernel state, or None if it must be reread. A failed operation does not block the others; the first
        DataplaneError is raised at the end.
        """
        nft_done, self._nft_done = self._nft_done, False
        errors = await self._save_sysctls()
        async with self._kernel_lock:
            desired = self._desired_state()
            actual = await self.read(desired)
            try:
                ops = self._ops(actual, desired)
            except Conflict as conflict:
                errors.append(conflict)
                desired = _without_conflicts(desired, actual)
                ops = self._ops(actual, desired)
            try:
                await self._kernel.apply(ops)
            except DataplaneError:
                errors += await self._apply_each(self._ops(await self.read(desired), desired))
        if not nft_done:
            await self.ensure_rules()
            self._nft_done = False
        if errors:
            raise errors[0]
        is_settled = not ops and desired.is_complete and desired.kernel.nft == self._desired_state().kernel.nft
        return replace(actual, nft=desired.kernel.nft) if is_settled else None

    async def _apply_each(self, ops: Iterable[Op]) -> list[DataplaneError]:
        errors: list[DataplaneError] = []
        for op in ops:
            try:
                await self._kernel.apply((op,))
            except DataplaneError as error:
                errors.append(error)
        return errors

    async def restore(self) -> bool:
        """Restore kernel state that another program removed; return whether any was missing. Raises KernelError."""
        errors = await self._save_sysctls()
        async with self._kernel_lock:
            desired = self._desired_state()
            if not desired.kernel.links:
                return False
            settable = replace(desired.kernel, sysctls=self._settable(desired.kernel.sysctls))
            missing = await self._kernel.restore(settable, desired.tables)
        if desired.kernel.nft is not None:
            is_new = desired.kernel.nft != self._ruleset  # then nothing was lost, although the table is written
            missing = (await self._ensure_table(desired.kernel.nft) and not is_new) or missing
        return missing or bool(errors)

    async def read(self, desired: DesiredState) -> KernelState:
        """Read the managed kernel state, except the nft table."""
        actual = await self._kernel.netlink.read(desired.tables)
        sysctls = self._kernel.sysctls.read(desired.kernel.sysctls)
        return replace(actual, addresses=actual.addresses - desired.leased, sysctls=sysctls)

    async def read_all(self) -> KernelState:
        return replace(await self.read(self._desired_state()), nft=await self._kernel.nft.read())

    def _ops(self, actual: KernelState, state: DesiredState) -> tuple[Op, ...]:
        """Return the kernel operations that turn `actual` into `state`.

        Operations on missing interfaces are left out, as are deletions of objects whose desired state may still arrive.
        """
        present = {link.name for link in actual.links}
        desired = state.kernel
        complete = state.is_complete and all(link.name in present for link in desired.links)
        if not complete:  # missing interfaces are created by their controllers
            desired = replace(
                desired,
                links=frozenset(link for link in desired.links if link.name in present),
                addresses=frozenset(address for address in desired.addresses if address.device in present),
                routes=frozenset(route for route in desired.routes if route.device is None or route.device in present),
            )
        desired = replace(desired, sysctls=self._settable(desired.sysctls))
        ops = diff(actual, replace(desired, nft=actual.nft))
        for op in ops if complete else ():
            if isinstance(op, DeleteLink):
                self._log("tunnel removed", device=op.name)
        return tuple(op for op in ops if not _is_premature(op, state.pending_prefixes, complete))

    # ---- sysctls -----------------------------------------------------------------------------------------------------

    async def release_sysctl(self, name: str) -> None:
        """Restore the original value of a sysctl that no controller needs any more. Raises DataplaneError."""
        self._saved_sysctls.discard(name)
        await asyncio.wait_for(asyncio.to_thread(self._kernel.sysctls.release, name), DISK_TIMEOUT_S)

    def _settable(self, desired: Mapping[str, str]) -> dict[str, str]:
        """Return the `desired` sysctls that are safe to set: already correct, or with their original value saved."""
        actual = self._kernel.sysctls.read(desired)
        unsaved = {name for name in actual if actual[name] != desired[name]} - self._saved_sysctls
        return {name: value for name, value in desired.items() if name not in unsaved}

    async def _save_sysctls(self) -> list[DataplaneError]:
        """Save the original values of the sysctls about to change, and return any errors.

        Runs outside the kernel lock and with a timeout, so that a hung disk delays only sysctls, never a failover.
        """
        if self._saving is None:
            desired = self._desired_state().kernel.sysctls
            actual = self._kernel.sysctls.read(desired)
            names = {name for name in actual if actual[name] != desired[name]}
            try:
                if names and self.before_sysctls is not None:
                    await self.before_sysctls(names)
            except DataplaneError as error:
                return [error]
            if names <= self._saved_sysctls:
                return []
            save = asyncio.to_thread(self._kernel.sysctls.save_originals, desired)
            self._saving = asyncio.create_task(save, name="old sysctls"), names
        save_task, names = self._saving
        if not (await asyncio.wait({save_task}, timeout=DISK_TIMEOUT_S))[0]:
            return [DataplaneError(f"{', '.join(sorted(names))} not set: timed out saving the original values")]
        self._saving = None
        try:
            save_task.result()
        except DataplaneError as error:
            return [error]
        self._saved_sysctls |= names
        return []


def _without_conflicts(desired: DesiredState, actual: KernelState) -> DesiredState:
    """Return `desired` without routes that collide with another program's, so that one pool cannot block the rest.

    A conflict in a table that our rules select stays fatal: they would send packets along the foreign route.
    """
    selected = {rule.table for rule in desired.kernel.rules}
    taken = {route.key for route in actual.routes if not route.ours and route.table not in selected}
    conflicting = {route for route in desired.kernel.routes if route.key in taken}
    kernel = replace(desired.kernel, routes=desired.kernel.routes - conflicting)
    pending = desired.pending_prefixes | {route.prefix for route in conflicting}
    return replace(desired, kernel=kernel, pending_prefixes=pending)


def _is_premature(op: Op, pending_prefixes: frozenset[str], complete: bool) -> bool:
    """Return whether `op` is a deletion that must wait because the desired state for its object may still arrive."""
    if isinstance(op, DeleteRoute) and op.route.prefix in pending_prefixes:
        return True
    return not complete and isinstance(op, DeleteRoute | DeleteLink | DeleteRule)


PROBLEM_KEY = "removals"
DEBOUNCE_S = 0.005
"""Debounce time before a repair: one `ip rule flush` may cause a thousand removal events."""
MAX_DEBOUNCE_S = 0.08
BACKOFF_S = Backoff(0.02, 10.0)
"""Range of the pause between repairs. Some removals are our own, and a persistent remover must not use all our CPU."""
BACKOFF_AFTER_REPAIRS = 10
"""After this many repairs in a row, the other program is reported and the pause starts doubling."""
BACKOFF_RESET_S = 30.0
"""Time without a removal after which the backoff and the problem are cleared."""

Log = Callable[..., None]


class RemovalSource(Protocol):
    """Reports removals of bgplb's kernel state, such as routes. See `dataplane.netlink.removals.RemovalMonitor`."""

    def start(self, on_removal: Callable[[Removal], None]) -> None:
        """Start calling `on_removal` whenever one of bgplb's kernel objects is removed."""

    def close(self) -> None:
        """Stop reporting removals of kernel objects."""


class DriftRepair:
    """Restores kernel state as soon as another program removes it, with backoff if the removals continue.

    `restore` restores missing kernel state and returns whether anything was missing.
    """

    def __init__(
        self, source: RemovalSource, restore: Callable[[], Awaitable[bool]], clock: Clock, problems: Problems, log: Log
    ) -> None:
        self._source, self._restore, self._clock, self._problems, self._log = source, restore, clock, problems, log
        self._removed = asyncio.Event()
        self._foreign_removal: Removal | None = None
        self._consecutive_repairs = 0
        self._last_repair_s = -BACKOFF_S.first

    async def run(self) -> None:
        """Restore kernel state after each removal event, until cancelled.

        If the kernel refuses the event subscription, report that and leave repairs to the periodic reconcile pass.
        """
        try:
            self._source.start(self._on_removal)
            while True:
                await self._wait_for_removal()
                removal, self._foreign_removal = self._foreign_removal, None
                self._removed.clear()
                missing = await self._restore()
                self._last_repair_s = self._clock.now()
                if missing and removal:  # after a removal of our own, the missing state is that of a change under way
                    self._record_repair(removal)
        except KernelRefused as error:
            self._problems.set(PROBLEM_KEY, error)
        finally:
            self._source.close()

    def _on_removal(self, removal: Removal) -> None:
        if not removal.is_own:
            self._foreign_removal = removal
        self._removed.set()

    async def _wait_for_removal(self) -> None:
        """Wait until a kernel object is removed, the backoff pause has passed and the burst of removals has ended."""
        if not await wait_for_event(self._removed, BACKOFF_RESET_S if self._consecutive_repairs else None):
            self._consecutive_repairs = 0
            self._problems.clear(PROBLEM_KEY)
            await self._removed.wait()
        backoff_s = BACKOFF_S.doubled(self._consecutive_repairs - BACKOFF_AFTER_REPAIRS)
        await self._clock.sleep(max(self._last_repair_s + backoff_s - self._clock.now(), 0.0))
        end_s = self._clock.now() + MAX_DEBOUNCE_S
        while self._removed.is_set() and self._clock.now() < end_s:
            self._removed.clear()
            await self._clock.sleep(DEBOUNCE_S)

    def _record_repair(self, removal: Removal) -> None:
        self._consecutive_repairs += 1
        remover = removal.by or "a process that has exited"
        self._log("kernel state restored", level=WARNING, what=removal.what, taken_by=remover)
        if self._consecutive_repairs >= BACKOFF_AFTER_REPAIRS:
            fix = "configure that program to keep it"
            self._problems.set(PROBLEM_KEY, f"{removal.what} of bgplb is removed repeatedly, last by {remover}: {fix}")
