"""Sends operator requests to the leader through etcd and waits for the response."""

import uuid
from pathlib import Path

from fsm.records import EdgeGatewaySpec, Request
from fsm.shards import pool_name
from fsm.text import name_list
from fsm.types import GATEWAY_VERBS, POOL_VERBS
from orchestrator.client.environment import Environment, with_store
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.config.cli import CliConfig
from orchestrator.store.port import CreatedAt, Delete, Indeterminate, ModifiedAt, Put, Store
from orchestrator.store.schema.keys import EDGE_GATEWAY_KIND, POOL_KIND, Keys
from orchestrator.store.schema.records import decode, encode

RESPONSE_TIMEOUT_S = 10.0
POLL_S = 0.05


def send_request(
    env: Environment,
    config: Path | None,
    verb: str,
    subject: str,
    reason: str,
    target: str | None = None,
    alone: bool = False,
) -> str:
    """Send an operator request, such as a pool move, to the leading orchestrator through etcd and return its reply.

    Raises BgplbError: NOT_FOUND for an unknown pool or gateway, REFUSED with the leader's reason, or TIMED_OUT after 10
    s. A request that times out is deleted, so that it cannot take effect later.
    """
    if not reason.strip():
        raise BgplbError(ExitCode.BAD_INPUT, "the reason is empty; say why, it is kept in the history")

    async def run(store: Store, cli: CliConfig) -> Request:
        keys = Keys(cli.etcd.prefix)
        await _check_names(store, keys, verb, subject, target)
        request = Request(
            id=uuid.uuid4().hex,
            verb=verb,
            subject=subject,
            target=target,
            reason=reason.strip(),
            by=cli.name or env.user(),
            at_ms=env.wall_ms(),
            alone=alone,
        )
        return await _put_and_wait(env, store, keys, request)

    response = with_store(env, config, run)
    if not response.accepted:
        raise BgplbError(ExitCode.REFUSED, response.answer)
    return response.answer


async def _check_names(store: Store, keys: Keys, verb: str, subject: str, target: str | None) -> None:
    """Raise BgplbError if an operator request names a pool or host that is not in etcd. Needs no leader."""
    if verb.startswith("server-"):
        stored = (await store.list(f"{keys.specs_prefix}{EDGE_GATEWAY_KIND}/")).items
        require_known(
            subject, {x.name for kv in stored for x in decode(kv.value, EdgeGatewaySpec, kv.key).edges}, "server"
        )
    if verb not in (*POOL_VERBS, *GATEWAY_VERBS):
        return  # validated by the leader
    gateways: set[str] = set()
    for kv in (await store.list(f"{keys.specs_prefix}{EDGE_GATEWAY_KIND}/")).items:
        gateways |= set(decode(kv.value, EdgeGatewaySpec, kv.key).gateways)
    pools_prefix = f"{keys.specs_prefix}{POOL_KIND}/"
    pools = {kv.key.removeprefix(pools_prefix) for kv in (await store.list(pools_prefix)).items}
    if verb in GATEWAY_VERBS:
        require_known(subject, gateways, "gateway")
    else:
        require_known(pool_name(subject), pools, "pool")
    if target is not None:
        require_known(target, gateways, "gateway")


def require_known(name: str, known: set[str], kind: str) -> None:
    if name not in known:
        raise BgplbError(ExitCode.NOT_FOUND, f"there is no {kind} '{name}'; known {kind}s: {name_list(known)}")


async def _put_and_wait(env: Environment, store: Store, keys: Keys, request: Request) -> Request:
    key = keys.request(request.id)
    deadline = env.clock.now() + RESPONSE_TIMEOUT_S
    try:
        await store.txn([CreatedAt(key, 0)], [Put(key, encode(request))])
    except Indeterminate:
        if await store.get(key) is None:
            raise
    while True:
        kv = await store.get(key)
        if kv is None:
            text = f"the request {request.id} was removed from the store before it was answered"
            raise BgplbError(ExitCode.REFUSED, text)
        response = decode(kv.value, Request, key)
        if response.answer:
            return response
        if env.clock.now() >= deadline:
            cancelled = await store.txn([ModifiedAt(key, kv.mod_revision)], [Delete(key)])
            if cancelled.succeeded:
                break
            continue  # the response arrived just before the delete
        await env.clock.sleep(POLL_S)
    text = "no leader answered within 10 s, and the request was cancelled; is an orchestrator running ('bgplb status')?"
    raise BgplbError(ExitCode.TIMED_OUT, text)
