"""Merges the tunnel configs of an agent's failover groups: tunnels, accepted prefixes and LAN peers."""

from collections.abc import Callable
from dataclasses import replace

from fsm.records import AgentBase
from orchestrator.store.port import Change
from orchestrator.store.records import decode

TOLD_WITHIN_S = 10.0
"""How long the pools may take to follow a group's tunnel config, allowing for a change of leader in between."""


class Groups:
    """The current tunnel config (`AgentBase`) of each failover group that this agent belongs to."""

    def __init__(self, log: Callable[..., None]) -> None:
        self._parts: dict[str, AgentBase] = {}
        self._legacy: AgentBase | None = None
        self._log = log

    def note(self, group: str, change: Change) -> None:
        """Record a failover group's new or deleted tunnel config. On RecordError the previous config stays."""
        if change.value is not None:
            self._parts[group] = decode(change.value, AgentBase, change.key)
        elif self._parts.pop(group, None) is not None and not self._parts:
            self._log("last group config deleted; keeping the tunnels", group=group)

    def note_legacy(self, change: Change) -> None:
        """Record a tunnel config in the older etcd layout, which has one per agent instead of one per failover group.

        It is used only while no group has its own config.
        """
        self._legacy = None if change.value is None else decode(change.value, AgentBase, change.key)

    @property
    def joined(self) -> frozenset[str]:
        """The groups that include this agent. A group removes an agent by publishing an empty config."""
        return frozenset(group for group, part in self._parts.items() if part != AgentBase())

    def together(self) -> AgentBase | None:
        """Merge all groups' tunnel configs. Returns None if there is none: only an empty config removes tunnels.

        Scalars such as the MTU come from the first group, by name, that has tunnels for this agent.
        """
        parts = [part for _, part in sorted(self._parts.items())]
        if not parts:
            return self._legacy
        listed = [part.sync_peers for part in parts if part.sync_peers is not None]
        samples = [part.pods for part in parts if part.pods is not None]
        return replace(
            next((part for part in parts if part.tunnels), parts[0]),
            tunnels=tuple(tunnel for part in parts for tunnel in part.tunnels),
            accept=tuple(dict.fromkeys(prefix for part in parts for prefix in part.accept)),
            lan_peers=tuple(dict.fromkeys(peer for part in parts for peer in part.lan_peers)),
            sync_peers=tuple(dict.fromkeys(peer for peers in listed for peer in peers)) if listed else None,
            pods=tuple(dict.fromkeys(pod for pods in samples for pod in pods)) if samples else None,
        )
