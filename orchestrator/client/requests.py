"""Sends operator requests to the leader through etcd and waits for the response."""

import uuid
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from fsm.ports import Clock
from fsm.records import EdgeGatewaySpec, PoolSpec, Request
from fsm.shards import pool_name
from fsm.text import name_list
from fsm.types import GATEWAY_VERBS, PING_VERB, POOL_VERBS
from orchestrator.client.environment import Environment, with_store
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.client.interrupts import INTERRUPTS, exit_on_signals
from orchestrator.client.pool_names import KnownPool, resolve_pool
from orchestrator.config.cli import CliConfig
from orchestrator.store.port import Delete, Indeterminate, LeaseLost, ModifiedAt, Put, Store, StoreError, Unavailable
from orchestrator.store.schema.keys import EDGE_GATEWAY_KIND, POOL_KIND, Keys
from orchestrator.store.schema.records import decode, encode


def send_request(
    env: Environment,
    config: Path | None,
    verb: str,
    subject: str,
    reason: str,
    target: str | None = None,
    alone: bool = False,
) -> str:
    """Like `submit`, but return only the text of the leader's reply."""
    return submit(env, config, verb, subject, reason, target, alone).answer


def submit(
    env: Environment,
    config: Path | None,
    verb: str,
    subject: str,
    reason: str,
    target: str | None = None,
    alone: bool = False,
) -> Request:
    """Send an operator request, such as a pool move, to the leading orchestrator through etcd and return it answered.

    Raises BgplbError: NOT_FOUND for an unknown pool or gateway, REFUSED with the leader's reason, or TIMED_OUT after 10
    s. A request that fails or is interrupted cannot take effect later; the error or a note says what became of it.
    """
    delivery: Delivery | None = None

    async def run(store: Store, cli: CliConfig) -> Request:
        nonlocal delivery
        keys = Keys(cli.etcd.prefix)
        name = await _checked_subject(store, keys, verb, subject, target)
        request = Request(
            id=uuid.uuid4().hex,
            verb=verb,
            subject=name,
            target=target,
            reason=reason.strip(),
            by=cli.name or env.user(),
            at_ms=env.wall_ms(),
            alone=alone,
        )
        delivery = Delivery(store, env.clock, keys.request(request.id), request)
        return await delivery.run()

    try:
        with exit_on_signals():
            response = with_store(env, config, run)
    except INTERRUPTS as interrupt:
        interrupt.add_note(delivery.outcome if delivery else CANCELLED)
        raise
    if not response.accepted:
        raise BgplbError(ExitCode.REFUSED, response.answer)
    return response


async def _checked_subject(store: Store, keys: Keys, verb: str, subject: str, target: str | None) -> str:
    """Return the subject's name. Raises BgplbError if it or the target is not in etcd. Needs no leader."""
    if verb.startswith("server-"):
        stored = (await store.list(f"{keys.specs_prefix}{EDGE_GATEWAY_KIND}/")).items
        require_known(
            subject, {x.name for kv in stored for x in decode(kv.value, EdgeGatewaySpec, kv.key).edges}, "server"
        )
    if verb not in (*POOL_VERBS, *GATEWAY_VERBS):
        return subject  # validated by the leader
    gateways: set[str] = set()
    for kv in (await store.list(f"{keys.specs_prefix}{EDGE_GATEWAY_KIND}/")).items:
        gateways |= set(decode(kv.value, EdgeGatewaySpec, kv.key).gateways)
    if verb in GATEWAY_VERBS:
        require_known(subject, gateways, "gateway")
    else:
        subject = await pool_of(store, keys, subject)
    if target is not None:
        require_known(target, gateways, "gateway")
    return subject


async def pool_of(store: Store, keys: Keys, given: str) -> str:
    """Return the name of the pool or shard that the user has `given`. Raises BgplbError."""
    prefix = f"{keys.specs_prefix}{POOL_KIND}/"
    stored = {kv.key.removeprefix(prefix): kv for kv in (await store.list(prefix)).items}
    if pool_name(given) in stored:  # even if a spec cannot be read
        return given
    return resolve_pool(given, (KnownPool.of_spec(decode(kv.value, PoolSpec, kv.key)) for kv in stored.values()))


def require_known(name: str, known: set[str], kind: str) -> None:
    if name not in known:
        raise BgplbError(ExitCode.NOT_FOUND, f"there is no {kind} '{name}'; known {kind}s: {name_list(known)}")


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
    """Hands one request to the leader, so that it takes effect while its sender waits, or never.

    One request on its way to the etcd key `key`.

    The request's key first holds a ping, which changes nothing. Only a client that sees the leader's answer replaces it
    with the request, and the leader discards that unless it can act at once (`orchestrator.leader.requests`).
    """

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
