"""Holds this host's place in the queue of `orchestrator.status.turns`."""

import asyncio
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import cast

import msgspec

from dataplane import nesting
from orchestrator.client.environment import query_daemon
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.client.status import fetch_status, read_keys
from orchestrator.site.environment import SetupEnv
from orchestrator.site.upgrade.baseline import Baseline
from orchestrator.site.upgrade.old_daemons import Daemon, DaemonTooOld, refuse_old
from orchestrator.site.waiting import wait_until
from orchestrator.status.document import EtcdStatus, Status
from orchestrator.status.turns import Answer, SiteState, Unfinished, answer, answer_key, read_unfinished, ticket_key
from orchestrator.status.verdict import with_verdict
from orchestrator.store.port import LeaseLost, Store, StoreError
from orchestrator.store.schema.keys import Keys
from orchestrator.version import RELEASE

LEASE_S, RENEW_S = 30, 5.0
POLL_S, ANSWER_S, STABLE_S = 0.5, 10.0, 3.0
"""The site must stay no worse than before for STABLE_S, because the effect of a restart takes a moment to show."""
UNFINISHED_MS = 7 * 86_400_000


def _harm(site: SiteState, interrupts: bool, hands_over: bool) -> str:
    if interrupts and site.needed:
        return f"interrupt traffic, because {site.needed}"
    return "break connections, because the standby does not have them" * (hands_over and site.unprotected)


class Turn:
    """The ticket of the host whose daemon `role` is called `name` and has `socket`. Close it to leave the queue."""

    def __init__(self, env: SetupEnv, store: Store, keys: Keys, role: str, name: str, socket: Path) -> None:
        self._env, self._store, self._keys, self._role, self._name = env, store, keys, role, name
        self._socket, self._was_running = socket, socket.exists()
        self._key, self._lease, self._has_begun = ticket_key(keys, role, name), 0, False
        self.is_ok = False
        """Whether the status was OK at the end of the last wait."""
        self._baseline, self._is_new = Baseline(), True
        self._is_unverified = False
        """A step may have run, and the site has not been seen to recover from it."""
        self._renewals = asyncio.create_task(self._renew())

    async def wait(self, timeout_s: float, *, interrupts: bool = False, hands_over: bool = False) -> None:
        """Wait until it is this host's turn and the site is no worse than before. Raises BgplbError.

        With `interrupts`, also wait until the site's traffic does not depend on this host. With `hands_over`, wait
        until a move keeps the connections that it should.
        """
        clock, shown = self._env.clock, set[str]()
        began_s = clear_s = clock.now()
        while True:
            found = await self._ask()
            obstacle = self._baseline.obstacle(found, clock.now(), self._env.wall_ms())
            if not obstacle and found.site and (harm := _harm(found.site, interrupts, hands_over)):
                obstacle = f"the next step would {harm}; --allow-interruption accepts that"
                self._is_unverified = False
            if obstacle:
                clear_s = clock.now()
                topic = obstacle.partition(":")[0]  # the details of a fault change with each attempt
                is_new = topic not in shown
                yields_anew = found.yields and bool(shown) and not self._has_begun
                if is_new and (found.is_queued or yields_anew):  # a long queue is no fault while it moves
                    began_s = clear_s
                if clear_s - began_s >= timeout_s:
                    done = "run this again to continue" if self._has_begun else "nothing was restarted"
                    text = f"{obstacle}; gave up after {timeout_s:.0f} s, and {done}. --force does not wait"
                    raise BgplbError(ExitCode.TIMED_OUT, text)
                if is_new and (found.is_queued or not self._has_begun or clear_s - began_s > ANSWER_S):
                    shown.add(topic)
                    self._env.progress(f"waiting: {obstacle}")
            elif clock.now() - clear_s >= STABLE_S and self._baseline.settle(clock.now()):
                break
            await clock.sleep(POLL_S)
        if found.missing and not self._has_begun:
            self._env.progress(f"going on although {found.missing}")
        self._has_begun, self._is_unverified, self.is_ok = True, False, not found.missing

    async def wait_until_unused(self, timeout_s: float) -> bool:
        """After `wait`, give this gateway's connections up to `timeout_s` to end. Returns whether they have."""
        deadline_s, is_shown = self._env.clock.now() + timeout_s, False
        while (site := (await self._ask()).site) is None or site.in_use:
            if self._env.clock.now() >= deadline_s:
                return False
            if not is_shown:
                is_shown = True
                self._env.progress(f"waiting up to {timeout_s:.0f} s for the connections through this gateway to end")
            await self._env.clock.sleep(POLL_S)
        return True

    def begin_step(self) -> None:
        self._is_unverified = True

    async def aclose(self) -> None:
        self._renewals.cancel()
        with suppress(StoreError):  # it expires
            if self._is_unverified:
                left = Unfinished(self._env.wall_ms() + UNFINISHED_MS, self._baseline.faults)
                await self._store.put(self._key, msgspec.json.encode(left if self._has_begun else self._baseline.own))
            if self._lease:
                await self._store.revoke(self._lease)

    async def _ask(self) -> Answer:
        try:
            await self._resume()
            self._lease = self._lease or (await self._store.grant(LEASE_S)).lease_id
            revision = await self._store.put(self._key, b"" if self._has_begun else RELEASE.encode(), self._lease)
            found = await (self._decide() if self._role == "orchestrator" else self._ask_leader(revision))
            if found.yields and not self._has_begun:
                await self._store.delete(self._key)
        except StoreError as error:
            if isinstance(error, LeaseLost):
                self._lease = 0
            return Answer("", f"cannot use etcd: {error}")
        except DaemonTooOld:
            raise
        except BgplbError as error:
            return Answer("", f"this host's {self._role} daemon is not ready: {error}")
        return found

    async def _resume(self) -> None:
        """Take over what an earlier run has left. Its key must go, or this host would jump the queue."""
        if self._is_new and (left := read_unfinished(await self._store.get(self._key), self._name)):
            self._baseline.own, self._is_unverified = left, True
            await self._store.delete(self._key)
        self._is_new = False

    async def _decide(self) -> Answer:
        """An orchestrator's host needs no answer, so it can go first whichever version the leader has."""
        stored = await read_keys(self._store, self._keys.specs_prefix, self._keys.observed_all_prefix)
        status = await asyncio.to_thread(self._read_status)
        if not self._has_begun:  # a host may have returned while this one waited
            refuse_old(Daemon(each["role"], each["name"], each["version"]) for each in status.get("agents", ()))
        if self._key not in stored:
            return Answer("", "this host's place in the queue has expired")
        return answer(self._keys, stored[self._key], stored.values(), status)

    def _read_status(self) -> Status:
        """Ask only the local orchestrator, because the site can be OK although it has not come back."""
        members = cast(EtcdStatus, query_daemon(self._socket, {"cmd": "etcd"}))
        status = fetch_status(self._env, None, None, self._socket)
        status["etcd"] = members
        return with_verdict(status)

    async def _ask_leader(self, revision: int) -> Answer:
        if self._has_begun and self._was_running:  # the site need not miss a compute node
            await asyncio.to_thread(query_daemon, self._socket, {"cmd": "version"})
        found = await wait_until(self._env.clock, partial(self._read_answer, revision), bool, ANSWER_S, POLL_S)
        return found or Answer("", "no leader answers; upgrade the orchestrators first", yields=True)

    async def _read_answer(self, revision: int) -> Answer | None:
        stored = await self._store.get(answer_key(self._keys, self._role, self._name))
        with suppress(msgspec.DecodeError):
            if stored and (found := nesting.decode(stored.value, Answer)).query == str(revision):
                return found
        return None

    async def _renew(self) -> None:
        while True:
            await self._env.clock.sleep(RENEW_S)
            with suppress(StoreError):  # the next write shows a lost lease
                if self._lease:
                    await self._store.keepalive(self._lease)
