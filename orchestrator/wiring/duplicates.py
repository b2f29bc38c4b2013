"""Runs an agent unless another host has its identity. Two gateways with one WireGuard key would cut each other off."""

import asyncio
import os
from contextlib import suppress

from dataplane.diff import DeleteLink
from dataplane.errors import DataplaneError
from dataplane.host.sockets import default_source
from fsm.records.reports import DuplicateReport
from orchestrator.agents.runtime import Shell
from orchestrator.config.sections import Agent
from orchestrator.store.duplicates import is_renewed, wait_until_free
from orchestrator.store.port import Store, StoreError
from orchestrator.store.registration import NameTaken

MARKER = "duplicate"
"""A file in the run directory that tells the agent's next start that it has lost its name."""
PROBLEM = "identity"
FIRST_ANSWER_S = 2.0
"""How long a booting gateway waits for etcd before it starts from its state file."""


async def run_unless_duplicate(agent: Shell, config: Agent, store: Store) -> None:
    """Run `agent` until cancelled. After a boot, the host that is already registered keeps the name.

    Raises NameTaken if the agent loses its name later. A gateway first removes its tunnels.
    """
    marker, gateway = config.run_dir / MARKER, agent.role == "node"
    booted = not any(link.ours for link in (await agent.kernel.netlink.read(())).links)
    if marker.exists() or (booted and gateway and await _is_duplicate(agent, store)):
        agent.problems.set(PROBLEM, f"another host runs as {agent.name}; this one waits until it has gone")
        await wait_until_free(store, agent.keys, agent.clock, agent.role, agent.name, _this_host)
        agent.problems.clear(PROBLEM)
        marker.unlink(missing_ok=True)
    if booted and agent.link is not None:
        agent.link.defer_to_registrant()
    try:
        await agent.run()
    except* NameTaken:
        if await _is_duplicate(agent, store):  # not just the lease of an installation that has been wiped
            with suppress(OSError):
                marker.touch()
            if gateway:
                await _remove_tunnels(agent)
        raise


async def _is_duplicate(agent: Shell, store: Store) -> bool:
    key = agent.keys.agent(agent.role, agent.name)
    with suppress(StoreError, TimeoutError):
        registered = await asyncio.wait_for(store.get(key), FIRST_ANSWER_S)
        return registered is not None and await is_renewed(store, key, agent.clock)
    return False


def _this_host() -> DuplicateReport:
    return DuplicateReport(os.uname().nodename, default_source(4) or default_source(6))


async def _remove_tunnels(agent: Shell) -> None:
    with suppress(DataplaneError):
        links = (await agent.kernel.netlink.read(())).links
        await agent.kernel.apply([DeleteLink(link.name) for link in links if link.ours and link.kind == "wireguard"])
