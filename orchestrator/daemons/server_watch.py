"""Assembles the part of the orchestrator that judges the servers, keeps DNS records and sends server events."""

from collections.abc import Callable, Iterable
from functools import cache, partial
from pathlib import Path

from fsm.ports import Clock
from fsm.records import AgentRecord
from orchestrator.config.files import load
from orchestrator.config.orchestrator import OrchestratorConfig
from orchestrator.config.problems import ConfigError
from orchestrator.daemons.sender_process import run_jobs
from orchestrator.dns.evidence import DirectWitness, LocalEdge
from orchestrator.dns.machines import Host, Publisher
from orchestrator.dns.observer import knock
from orchestrator.dns.watch import ServerWatch
from orchestrator.notify.events import Event
from orchestrator.notify.notifier import Notifier
from orchestrator.process.clock import boot_id, iso, wall_ms
from orchestrator.process.process import new_id
from orchestrator.status.edge_snapshot import snapshot_file
from orchestrator.store.cache import StoreCache


def server_watch(
    config: OrchestratorConfig,
    folder: Path,
    current: Callable[[], StoreCache | None],
    registered: Callable[[], Iterable[AgentRecord]],
    notifier: Notifier,
    clock: Clock,
    publisher: Publisher | None,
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
        direct=DirectWitness(config.etcd.endpoints, clock) if config.kubernetes else None,
        new_event=lambda: Event(new_id(), "servers", iso(wall_ms()) or "", config.name, "", "", ""),
        host=Host(publisher, wall_ms, boot_id(), knock),
    )


def _local_edge(file: Path, host: str) -> LocalEdge:
    """Return the edge that `file` configures. If it cannot be read, assume the host's name and the defaults."""
    from orchestrator.config.edge_agent import EdgeAgentConfig

    try:
        config = load(file, EdgeAgentConfig)
    except ConfigError:
        fields = EdgeAgentConfig.model_fields
        prefix = fields["wireguard"].default.interface_prefix
        return LocalEdge(host, prefix, snapshot_file(fields["run_dir"].default, host))
    return LocalEdge(config.name, config.wireguard.interface_prefix, snapshot_file(config.run_dir, config.name))
