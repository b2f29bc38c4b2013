"""Assembles the part of the orchestrator that keeps DNS records and sends server events."""

from collections.abc import Callable, Iterable
from functools import cache, partial
from pathlib import Path

from fsm.ports import Clock
from fsm.records import AgentRecord
from orchestrator.config.files import load
from orchestrator.config.orchestrator import OrchestratorConfig
from orchestrator.config.problems import ConfigError
from orchestrator.daemon.clock import iso, wall_ms
from orchestrator.daemon.process import new_id
from orchestrator.notify.events import Event
from orchestrator.notify.notifier import Notifier
from orchestrator.notify.servers.evidence import LocalEdge
from orchestrator.notify.servers.watch import ServerWatch
from orchestrator.store.cache import StoreCache
from orchestrator.wiring.sender_process import run_jobs


def server_watch(
    config: OrchestratorConfig,
    folder: Path,
    current: Callable[[], StoreCache | None],
    registered: Callable[[], Iterable[AgentRecord]],
    notifier: Notifier,
    clock: Clock,
) -> ServerWatch:
    return ServerWatch(
        name=config.name,
        folder=folder,
        state_dir=config.state_dir,
        cache=current,
        registered=registered,
        local_edge=cache(partial(_local_edge, folder / "edge-agent.yaml", config.name)),
        receivers=notifier.message_receivers,
        transport=run_jobs,
        clock=clock,
        new_event=lambda: Event(new_id(), "servers", iso(wall_ms()) or "", config.name, "", "", ""),
    )


def _local_edge(file: Path, host: str) -> LocalEdge:
    """Return the edge that `file` configures. If it cannot be read, assume the host's name and the default prefix."""
    from orchestrator.config.edge_agent import EdgeAgentConfig

    try:
        config = load(file, EdgeAgentConfig)
    except ConfigError:
        return LocalEdge(host, EdgeAgentConfig.model_fields["wireguard"].default.interface_prefix)
    return LocalEdge(config.name, config.wireguard.interface_prefix)
