"""Hands one request to the leader, so that it takes effect while its sender waits, or never.

The request's key first holds a ping, which changes nothing. Only a client that sees the leader's answer replaces it
with the request, and the leader discards that unless it can act at once (`orchestrator.leader.requests`).
"""

from contextlib import suppress
from dataclasses import dataclass, field

from fsm.ports import Clock
from fsm.records import Request
from fsm.types import PING_VERB
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.store.port import Delete, Indeterminate, LeaseLost, ModifiedAt, Put, Store, StoreError, Unavailable
from orchestrator.store.schema.records import decode, encode

RESPONSE_TIMEOUT_S = 10.0
LEASE_TTL_S = 12
"""etcd deletes what a killed client leaves unanswered. The leader's answer detaches the key from the lease."""
POLL_S = 0.05

CANCELLED = "the request was cancelled"
STOPPED = f"{CANCELLED} (if it takes several steps, as a prune does, some may be done)"
UNKNOWN = (
    "it is unknown whether the leader has carried out the request; once etcd answers, "
    "'bgplb fsm dump --history 5' lists it if so"
)


@dataclass
class Delivery:
    """One request on its way to the etcd key `key`."""

    store: Store
    clock: Clock
    key: str
    request: Request
    outcome: str = field(default=CANCELLED, init=False)
    """What to tell a user who gets no response."""
    _is_sent: bool = field(default=False, init=False)
    """Whether the request itself may have reached etcd."""

    async def run(self) -> Request:
        """Return the leader's response. Raises BgplbError, or StoreError if the request was never sent."""
        try:
            response = await self._await_response()
        except BaseException:  # above all, the cancellation by an interrupt
            with suppress(StoreError):
                await self._withdraw()
            raise
        try:
            response = response or await self._withdraw()
        except StoreError as error:
            raise BgplbError(ExitCode.UNREACHABLE, f"{error}\n{self.outcome}") from error
        if response is None:
            text = f"no leader answered within {RESPONSE_TIMEOUT_S:.0f} s, and {self.outcome}"
            raise BgplbError(ExitCode.TIMED_OUT, f"{text}; is an orchestrator running ('bgplb status')?")
        return response

    async def _await_response(self) -> Request | None:
        deadline_s = self.clock.now() + RESPONSE_TIMEOUT_S
        lease = (await self.store.grant(LEASE_TTL_S)).lease_id
        while self.clock.now() < deadline_s:
            # etcd may be back in time, and the next read shows whether a write has arrived.
            with suppress(Unavailable, Indeterminate, LeaseLost):
                stored, revision = await self._read()
                if stored is None:  # not written yet, or discarded by a leader that came too late
                    ping = Request(self.request.id, PING_VERB, self.request.id, at_ms=self.request.at_ms)
                    await self.store.txn([ModifiedAt(self.key, 0)], [Put(self.key, encode(ping), lease)])
                elif _is_response(stored):
                    return self._answered(stored)
                elif stored.answer:
                    self._is_sent, self.outcome = True, UNKNOWN
                    await self.store.txn([ModifiedAt(self.key, revision)], [Put(self.key, encode(self.request), lease)])
            await self.clock.sleep(POLL_S)
        return None

    async def _withdraw(self) -> Request | None:
        """Delete the request or its ping, unless the leader has responded. Returns that response."""
        while True:
            stored, revision = await self._read()
            if stored is not None and _is_response(stored):
                return self._answered(stored)
            if stored is None or (await self.store.txn([ModifiedAt(self.key, revision)], [Delete(self.key)])).succeeded:
                self.outcome = STOPPED if self._is_sent else CANCELLED
                return None

    async def _read(self) -> tuple[Request | None, int]:
        kv = await self.store.get(self.key)
        return (None, 0) if kv is None else (decode(kv.value, Request, self.key), kv.mod_revision)

    def _answered(self, response: Request) -> Request:
        self.outcome = f"the leader had already {'accepted' if response.accepted else 'refused'} it: {response.answer}"
        return response


def _is_response(stored: Request) -> bool:
    return bool(stored.answer) and stored.verb != PING_VERB
