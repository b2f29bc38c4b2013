"""Adapts a gateway to the CNI plugin of its Kubernetes node. `marks` keeps their packet marks apart.

The node's programs must not detect a gateway's addresses and MTU as the node's own.

Calico takes the first global address of the newest interface, Talos the lowest of any interface that is up, and the
kubelet, k3s and flannel the first of the default route's interface. All of them skip `ADDRESS_HOLDER`, so on a node it
has the global addresses, and the tunnels are unnumbered. Cilium gives pods the smallest MTU of the interfaces, so
beside it only the tunnels' routes have the tunnel MTU, and `RedirectedReplies` covers what bypasses them.
"""

import re
from collections.abc import Callable, Collection, Iterable
from dataclasses import replace

from dataplane.diff import CreateLink, SetLink
from dataplane.errors import Conflict, DataplaneError
from dataplane.model import ADDRESS_HOLDER, Link
from dataplane.netlink.netlink import Netlink
from fsm.health.platform_settings import CALICO_MTU, CILIUM_MTU
from fsm.problems import FaultKind
from fsm.records import PathFault, TunnelConfig
from orchestrator.agent.persistence import PersistedState
from orchestrator.agent.runtime import AgentRuntime
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.gateway import marks
from orchestrator.gateway.lan_tracker import LanTracker
from orchestrator.gateway.preconditions import HostChecks
from orchestrator.gateway.state import NodeState

NODE_ADDRESS = "node address"
"""The problem key for a failure to create `ADDRESS_HOLDER`."""


class CniAdapter:
    """Keeps a gateway's marks, addresses and MTU out of a CNI plugin's way. Each change is saved, and is for good."""

    def __init__(
        self,
        runtime: AgentRuntime,
        config: NodeAgentConfig,
        persisted: PersistedState[NodeState],
        host: HostChecks,
        lan: LanTracker,
        tunnel_devices: Callable[[], Collection[str]],
    ) -> None:
        self._runtime = runtime
        self._persisted = persisted
        self._host = host
        self._lan = lan
        self._tunnel_devices = tunnel_devices
        self.config = config
        """The agent's configuration, with the mark mask that is in use."""
        self.is_cluster_node = False
        """Whether the leader has said that this host is a Kubernetes node."""
        self.mtu_headroom = 0
        """The bytes by which the tunnel interfaces exceed the LAN's MTU; see `RedirectedReplies`."""
        self.faults: tuple[PathFault, ...] = ()
        """What the last `check` found."""

    @property
    def _state(self) -> NodeState:
        return self._persisted.state

    async def adapt(self) -> None:
        """Make the changes that must precede the tunnels. Raises DataplaneError."""
        await self._avoid_marks()
        await self._avoid_autodetection()

    async def _avoid_marks(self) -> None:
        """Change an automatic mark mask, for good, if the interfaces show a CNI plugin that uses its bits."""
        if not self._state.base.tunnels:
            return  # the number of edges is not known yet, and nothing is marked
        if self._host.links is None:
            self._host.links = (await self._runtime.kernel.netlink.read(())).links
        if plugin := marks.plugin_forcing_change(self.config, self._state.base, self._host.links):
            self._runtime.log("mark mask changed", mask=hex(marks.CNI_SAFE_MARKS.mask), plugin=plugin.name)
            self._persisted.save_async(replace(self._state, mask=marks.CNI_SAFE_MARKS.mask))
            self.config = marks.with_mask(self.config, self._state.mask)

    async def _avoid_autodetection(self) -> None:
        """On a Kubernetes node, keep the tunnels' addresses and MTU off their interfaces, for good.

        If that fails, existing tunnels stay as they are, and DataplaneError prevents the first one.
        """
        links = self._host.links or frozenset()
        if not (self._state.unnumbered or self.is_cluster_node or has_cni_plugin(links)):
            return
        try:
            if ADDRESS_HOLDER not in links:
                await ensure_holder(self._runtime.kernel.netlink)
        except DataplaneError as error:
            self._runtime.problems.set(NODE_ADDRESS, f"the cluster may take a tunnel's address for the node's: {error}")
            if any(link.name in self._tunnel_devices() for link in links):
                return
            raise
        self._runtime.problems.clear(NODE_ADDRESS)
        lan_mtu = min_device_mtu(links, self._lan.device())
        mtu = lan_mtu + self.mtu_headroom if lan_mtu else self._state.min_device_mtu
        if not self._state.unnumbered or mtu != self._state.min_device_mtu:
            self._persisted.save_async(replace(self._state, unnumbered=True, min_device_mtu=mtu))
            self._runtime.log(
                "tunnels hidden from autodetection", holder=ADDRESS_HOLDER.name, mtu=self._state.device_mtu
            )

    def check(self, config: NodeAgentConfig, tunnel_config: TunnelConfig) -> None:
        """Set `faults` if a plugin uses mark bits that the agent cannot give up, or has taken the tunnel MTU.

        The arguments are those with which the host was just checked.
        """
        if (links := self._host.links) is None:
            return
        will_adapt = marks.plugin_forcing_change(config, tunnel_config, links)  # in the next pass
        mark_faults = () if will_adapt else marks.overlap_faults(config, links)
        mtu_faults = pod_mtu_faults(links, tunnel_config.device_mtu) if tunnel_config.tunnels else ()
        self.faults = (*mark_faults, *mtu_faults)


_CILIUM = "cilium_host"
_PLUGIN_INTERFACES = re.compile(r"cilium_.+|lxc([0-9a-f]{12}|_health)|cali[0-9a-f]{11}|.+\.cali(co)?|flannel[.-].+")
_DERIVED_MTUS = (
    (re.compile(_CILIUM), (0,), "Cilium", CILIUM_MTU),
    (re.compile(r"cali[0-9a-f]{11}|vxlan(-v6)?\.calico"), (0, 20, 50, 60, 70, 80), "Calico", CALICO_MTU),
)
"""A plugin's interfaces, the encapsulation overheads that it may subtract from the detected MTU, and its setting."""


def has_cni_plugin(links: Iterable[Link]) -> bool:
    """Return whether the host is a node of a cluster, which need not be one that the leader knows."""
    return any(_PLUGIN_INTERFACES.fullmatch(link.name) for link in links)


async def ensure_holder(netlink: Netlink) -> None:
    """Create `ADDRESS_HOLDER`, or finish an interrupted creation. Raises Conflict or KernelError."""
    link = next((each for each in (await netlink.read(())).links if each.name == ADDRESS_HOLDER.name), None)
    if link is None:
        await netlink.apply([CreateLink(ADDRESS_HOLDER)])
    elif not link.ours and (link.alias or link.up or link.kind != ADDRESS_HOLDER.kind):
        raise Conflict((f"interface {link.name} exists but is not managed by bgplb: remove or rename it",))
    await netlink.apply([SetLink(ADDRESS_HOLDER)])


def min_device_mtu(links: Iterable[Link], lan_device: str | None) -> int:
    """Return the MTU below which a tunnel interface would lower that of pods; 0 if there is none or it is unknown."""
    mtus = {link.name: link.mtu for link in links}
    return mtus.get(lan_device or "", 0) if _CILIUM in mtus else 0


def pod_mtu_faults(links: Collection[Link], tunnel_mtu: int) -> tuple[PathFault, ...]:
    """Return a fault if a plugin has derived the pods' MTU from `tunnel_mtu`, unless another interface explains it."""
    foreign = (link for link in links if link.up and not link.ours and link.name != "tunl0")  # Calico's IPIP device
    others = {link.mtu for link in foreign if not _PLUGIN_INTERFACES.fullmatch(link.name)}
    for interfaces, overheads, plugin, fix in _DERIVED_MTUS:
        derived = {tunnel_mtu - each for each in overheads} - {mtu - each for mtu in others for each in overheads}
        if found := [link.mtu for link in links if link.mtu in derived and interfaces.fullmatch(link.name)]:
            detail = f"{plugin} limits the pods' MTU to {min(found)}, which matches the tunnels' {tunnel_mtu}"
            return (FaultKind.POD_MTU.report(f"{detail}: {fix}", fix=fix),)
    return ()
