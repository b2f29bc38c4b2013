"""Adapts a gateway to a CNI plugin that replaces kube-proxy with eBPF programs, and checks that they see clients."""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress

from dataplane.errors import DataplaneError
from dataplane.fragmenter import Fragmenter, TunnelLimit
from dataplane.model import KernelState
from dataplane.nft.replacement import masquerading
from dataplane.probe.kube_proxy import KubeProxy
from dataplane.probe.responder import ProbeNamespace
from fsm.health.platform_settings import CALICO_TUNNELS, CILIUM_TUNNELS
from fsm.health.replacement import INTERFACES, NAMES
from fsm.hold_down import HoldDown
from fsm.problems import FaultKind, WarningKind
from fsm.records import PathFault, Precondition, TunnelConfig
from fsm.records.cluster import PodTarget, Replacement, ReplacementReport
from fsm.records.host import HostWarning
from fsm.text import name_list
from orchestrator.agent.controller import Controller, DesiredState
from orchestrator.agent.problems import format_error
from orchestrator.agent.rules.requests import all_or_nothing
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.gateway import marks
from orchestrator.gateway.cluster import OTHER_PROXIES
from orchestrator.gateway.controller import GatewayPoolController
from orchestrator.gateway.state import default_tunnel, device_name, prefixes

MAX_PREFIXES = 64
"""The most prefixes that a fault in a report may name."""
ATTACH_GRACE_S = 6.0
"""How long a plugin may take to attach to an additional tunnel."""
_FIXES: dict[str, str] = {
    Replacement.CALICO: CALICO_TUNNELS,
    Replacement.CILIUM: f"start kube-proxy or, if Cilium replaces it, {CILIUM_TUNNELS}",
}


class ProxyReplacement(Controller):
    """Its rules depend only on the host, so they stay in place without etcd. It reports only with Kubernetes.

    `has_program` tells whether an interface has a BPF program for incoming packets, or returns None if it cannot.
    """

    def __init__(
        self,
        config: NodeAgentConfig,
        pools: GatewayPoolController,
        kube_proxy: KubeProxy,
        has_program: Callable[[str], bool | None],
    ) -> None:
        self._config, self._pools, self._runtime = config, pools, pools.runtime
        self._kube_proxy, self._has_program = kube_proxy, has_program
        self._pods: tuple[PodTarget, ...] | None = None
        self._report: ReplacementReport | None = None
        self._bare = HoldDown[str]()
        """Since when each tunnel without a program has been seen so."""
        self._faults: tuple[PathFault, ...] = ()
        self.translating = ""
        """The plugin that may translate requests from the tunnels, also beside kube-proxy."""

    def on_batch_end(self, tunnel_config: TunnelConfig | None) -> None:
        if tunnel_config is not None:
            self._pods = tunnel_config.pods

    async def setup(self) -> None:
        """Look before the first pass, which would otherwise remove the rules from a gateway that serves clients."""
        await self.check(None)

    def desired_state(self) -> DesiredState:
        if not self.translating or not (tunnels := self._pools.devices()):
            return DesiredState()
        kernel = KernelState(nft=masquerading(self.translating, tunnels, ProbeNamespace().host_device))
        source = all_or_nothing(kernel, f"the source NAT for {self.translating}", "pods' replies may be lost", ())
        return DesiredState(kernel, rules=source)

    async def check(self, observed: KernelState | None) -> Sequence[Precondition]:
        """A missing program is no precondition: pools that forward ports or carry egress work without it."""
        with suppress(DataplaneError):  # keep the last result
            await self._inspect(observed or await self._runtime.kernel.netlink.read(()))
        report, from_host = self._report, self._pools.check_context.from_host
        from_host.clear()
        self._faults = ()
        if self._pods is not None and report is not None and report.plugin:
            from_host.update(self._service_pools() if report.attached is not False else ())
            self._faults = tuple(self._unattached(report))
        return ()

    async def _inspect(self, actual: KernelState) -> None:
        links = {link.name for link in actual.links}
        plugin = next((plugin for interface, plugin in INTERFACES.items() if interface in links), "")
        programs = {device: self._has_program(device) for device in self._pools.devices()} if plugin else {}
        results = set(programs.values())
        attached = True if True in results else False if results == {False} else None
        has_proxy = bool(links & OTHER_PROXIES.difference(INTERFACES))
        if plugin and not has_proxy:
            has_proxy = bool(await asyncio.to_thread(self._kube_proxy.synced_families, actual))
        translating = plugin if attached or not has_proxy else ""
        # Beside kube-proxy, a program of Cilium may serve another purpose, such as its host firewall.
        replaces = translating == Replacement.CALICO or (translating and not has_proxy)
        report = (
            ReplacementReport(plugin, attached) if replaces else ReplacementReport("", None if has_proxy else False)
        )
        self._bare.track((device for device, found in programs.items() if found is False), self._runtime.clock.now())
        if plugin and report != self._report:
            self._runtime.log("kube-proxy replacement checked", plugin=str(report.plugin), attached=attached)
        if translating != self.translating:
            self._runtime.wake.set()
        self._report, self.translating = report, translating

    def _service_pools(self) -> set[str]:
        return {name for name, pool in self._pools.state.pools.items() if not (pool.forwards or pool.locator)}

    def _unattached(self, report: ReplacementReport) -> Iterator[PathFault]:
        total = report.attached is False
        bare = self._bare.lasted(0.0 if total else ATTACH_GRACE_S, self._runtime.clock.now())
        pools, affected = self._pools.state.pools, self._service_pools()
        if not bare or (pools and not affected):
            return
        named = () if len(affected) == len(pools) else prefixes({name: pools[name] for name in affected})
        detail = f"{NAMES[report.plugin]} has no program on {name_list(bare)}, so no Service answers there"
        fix = _FIXES[report.plugin].replace("bgplb-e", f"{self._config.wireguard.interface_prefix}e")
        yield FaultKind.CNI_UNATTACHED.report(detail, named[:MAX_PREFIXES], certain=total, fix=fix)

    def faults(self) -> Sequence[PathFault]:
        return self._faults

    def report_sections(self) -> list[ReplacementReport]:
        return [] if self._pods is None or self._report is None else [self._report]


ETHERNET_HEADER = 14
MAX_RETRY_S = 600.0
UNFRAGMENTED = WarningKind.REPLY_MTU.report()


class RedirectedReplies(Controller):
    """Keeps the tunnel's MTU for the replies that Cilium redirects in BPF, which heeds only the interface's larger one.

    `translating` and `has_program` are those of `ProxyReplacement`.

    A failure is only a warning. Linux before 5.16 has no egress hook, and such a gateway must stay ready.
    """

    def __init__(
        self,
        config: NodeAgentConfig,
        pools: GatewayPoolController,
        fragmenter: Fragmenter,
        translating: Callable[[], str],
        has_program: Callable[[str], bool | None],
    ) -> None:
        self._config = config
        self._pools = pools
        self._fragmenter = fragmenter
        self._translating = translating
        self._has_program = has_program
        self._delay_s = 0.0
        self._retry_at_s = 0.0
        self.warnings: tuple[HostWarning, ...] = ()

    async def setup(self) -> None:
        self._update_headroom()

    async def after_apply(self) -> None:
        self._update_headroom()
        runtime = self._pools.runtime
        if runtime.clock.now() < self._retry_at_s:
            return
        limit = self._limit()
        try:
            await self._fragmenter.ensure(limit)
        except DataplaneError as error:
            runtime.log("cannot fragment Cilium's replies", error=format_error(error))
            self.warnings = (UNFRAGMENTED,) if limit is not None else ()
            self._delay_s = min(2 * self._delay_s + 1, MAX_RETRY_S)
            self._retry_at_s = runtime.clock.now() + self._delay_s
        else:
            self.warnings = ()
            self._delay_s = 0.0

    def _update_headroom(self) -> None:
        """Cilium's lookup counts the Ethernet header against a tunnel's MTU, and drops a packet of the LAN's full size.

        The tunnels may exceed the LAN's MTU only if Cilium uses the LAN interface too, or pods would inherit theirs.
        """
        lan = self._pools.lan.device()
        uses_lan = self._translating() == Replacement.CILIUM and lan and self._has_program(lan)
        self._pools.cni.mtu_headroom = ETHERNET_HEADER if uses_lan else 0

    def _limit(self) -> TunnelLimit | None:
        state = self._pools.state
        if self._translating() != Replacement.CILIUM or state.device_mtu <= state.base.route_mtu:
            return None
        # Cilium looks up the route without a mark, so it finds no other tunnel.
        for tunnel in default_tunnel(state.base, self._pools.tunnels.silent):
            mark = marks.with_mask(self._config, state.mask).marks.value(tunnel.edge_index)
            return TunnelLimit(device_name(self._config, tunnel), tunnel.edge_ipv4, mark, state.base.route_mtu)
        return None
