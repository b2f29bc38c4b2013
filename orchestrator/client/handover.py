"""Asks the leader to hand over, and waits until its successor is at work."""

import uuid
from pathlib import Path

from fsm.records import AgentRecord, LeaderStatus, Request
from fsm.types import HANDOVER_VERB, PING_VERB
from orchestrator.client.environment import Environment, with_store
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.client.interrupts import leaves_behind
from orchestrator.client.requests import LEASE_TTL_S, POLL_S, RESPONSE_TIMEOUT_S, require_known, submit
from orchestrator.client.status import read_keys
from orchestrator.config.cli import CliConfig
from orchestrator.status.records import Reader
from orchestrator.store.port import Store
from orchestrator.store.schema.keys import LEADER_STATUS_KIND, Keys
from orchestrator.store.schema.records import decode, encode
from orchestrator.store.session.election import ROLE, decode_leader


def hand_over(env: Environment, config: Path | None, to: str | None, reason: str) -> Request:
    """Make `to`, or any ready orchestrator, the leader, and return the answered request. Raises BgplbError."""
    with_store(env, config, lambda store, cli: _check(store, cli, to))
    response = submit(env, config, HANDOVER_VERB, "leader", reason, to)
    if not response.no_effect:
        with leaves_behind(f"{response.subject} has handed over to {response.target}"):
            leader = with_store(env, config, lambda store, cli: _working_leader(env, store, cli))
        if leader != response.target:
            now = f"{leader} leads instead" if leader else "no leader answers"
            text = f"{response.subject} handed over to {response.target}, but {now}; see 'bgplb status'"
            raise BgplbError(ExitCode.CHECK_FAILED if leader else ExitCode.TIMED_OUT, text)
    return response


async def _check(store: Store, cli: CliConfig, to: str | None) -> None:
    """Raise BgplbError if `to` is unknown, or if the leader would not understand the request."""
    keys = Keys(cli.etcd.prefix)
    agents, status_key = f"{keys.agents_prefix}{ROLE}/", keys.spec(LEADER_STATUS_KIND, "leader")
    reader = Reader(await read_keys(store, agents, status_key), keys)
    registered = reader.all(agents, AgentRecord)
    if to is not None:
        status = reader.one(status_key, LeaderStatus) or LeaderStatus()
        require_known(to, {*registered, *status.orchestrators}, "orchestrator")
    leader = registered.get(await _leader(store, keys) or "")
    if leader is not None and HANDOVER_VERB not in leader.capabilities:
        text = f"the leader {leader.name} runs {leader.version}, which cannot hand over"
        raise BgplbError(ExitCode.REFUSED, f"{text}; upgrade or restart it, and another orchestrator takes over")


async def _leader(store: Store, keys: Keys) -> str | None:
    stored = await store.get(keys.leader)
    return decode_leader(stored).name if stored else None


async def _working_leader(env: Environment, store: Store, cli: CliConfig) -> str | None:
    """Return the leader once it has answered a ping. The leader key alone does not show that its holder runs."""
    keys = Keys(cli.etcd.prefix)
    id_ = uuid.uuid4().hex
    key, ping = keys.request(id_), encode(Request(id_, PING_VERB, id_, at_ms=env.wall_ms()))
    lease = (await store.grant(LEASE_TTL_S)).lease_id
    deadline_s = env.clock.now() + RESPONSE_TIMEOUT_S
    while env.clock.now() < deadline_s:
        if (stored := await store.get(key)) is None:  # a new leader discards what it finds
            await store.put(key, ping, lease)
        elif decode(stored.value, Request, key).answer:
            return await _leader(store, keys)
        await env.clock.sleep(POLL_S)
    return None
