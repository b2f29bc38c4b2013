"""Gives etcd a generation: its first, or a new one that makes the daemons accept it after it was replaced."""

from collections.abc import Collection
from datetime import UTC, datetime
from functools import partial

from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.config.cli import CliConfig
from orchestrator.site.environment import SetupEnv
from orchestrator.site.waiting import wait_until
from orchestrator.store.identity.generation import continued_after
from orchestrator.store.identity.recovery import RecoveryState, read_state, wait_out_leases, write_generation
from orchestrator.store.port import Store
from orchestrator.store.schema.keys import Keys

EDGE_REPORT_TIMEOUT_S, ACCEPT_TIMEOUT_S, POLL_S = 10.0, 10.0, 0.25


async def initialise(env: SetupEnv, generation: str, store: Store, config: CliConfig) -> None:
    """Give an unused etcd its first generation. Raises BgplbError if it has one, or if daemons know another etcd."""
    state = await read_state(store, keys := Keys(config.etcd.prefix))
    if state.meta is not None:
        raise BgplbError(ExitCode.REFUSED, f"etcd is already initialised, with generation {state.meta.generation}")
    if refusing := ", ".join(f"{agent.role} {agent.name}" for agent in state.refusing_agents()):
        text = f"these daemons used a different etcd and reject this one: {refusing}; run 'bgplb store accept'"
        raise BgplbError(ExitCode.REFUSED, text)
    meta = state.next_meta(generation, _timestamp(env))
    if not await write_generation(store, keys, state, meta, state.missing_edges(())):
        raise BgplbError(ExitCode.REFUSED, "another client initialised etcd concurrently")


async def accept(
    env: SetupEnv, generation: str, edges: Collection[str], without: Collection[str], store: Store, config: CliConfig
) -> None:
    """Give etcd a new generation, and wait until no daemon rejects it. Raises BgplbError.

    First `edges`, and those that etcd knows, must report their highest epoch, unless they are in `without`.
    """
    await wait_out_leases(store, keys := Keys(config.etcd.prefix), env.clock)
    read, obstacle = partial(read_state, store, keys), partial(_obstacle, edges, without)
    state = await wait_until(env.clock, read, lambda found: not obstacle(found), EDGE_REPORT_TIMEOUT_S, POLL_S)
    if text := obstacle(state):
        raise BgplbError(ExitCode.REFUSED, text)
    revision = (await store.list(keys.agents_prefix)).revision
    meta = continued_after(state.next_meta(generation, _timestamp(env)), revision, env.wall_ms())
    if not await write_generation(store, keys, state, meta, without):
        raise BgplbError(ExitCode.REFUSED, "etcd changed at the same moment: run the command again")
    for agent in sorted((each for each in state.agents if each.role == "edge"), key=lambda each: each.name):
        env.report(f"edge {agent.name}: highest epoch {agent.highest_epoch}")
    env.report(f"the next epoch is {state.highest_epoch() + 1}; the store has generation {generation}")
    state = await wait_until(env.clock, read, lambda found: not found.refusing_agents(), ACCEPT_TIMEOUT_S, POLL_S)
    if left := state.refusing_agents():
        names = "; ".join(f"{agent.role} {agent.name}: {agent.refuses}" for agent in left)
        raise BgplbError(ExitCode.TIMED_OUT, f"accepted, but still refused by {names}")


def _obstacle(edges: Collection[str], without: Collection[str], state: RecoveryState) -> str:
    """Return why etcd cannot be accepted yet, or ""."""
    if not state.refusing_agents():
        return "no daemon refuses this etcd, so there is nothing to accept; are the daemons running ('bgplb status')?"
    if silent := [name for name in state.missing_edges(edges) if name not in without]:
        return f"the highest epoch of {', '.join(silent)} is not known: start its agent, or give --without NAME"
    if not (state.edges or without):
        return "no edge has reported its highest epoch: start the edge agents, or skip an edge with --without NAME"
    return ""


def _timestamp(env: SetupEnv) -> str:
    return f"{datetime.fromtimestamp(env.wall_ms() // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"
