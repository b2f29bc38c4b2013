"""Reads a gateway's host after each reconcile pass, and evaluates the gateway's preconditions."""

from dataplane.host.sysctl import IPV6_FORWARDING, IPVS_REROUTE
from dataplane.model import KernelState, Link
from fsm.records import TUNNEL_KNOWN, AgentBase, Precondition
from orchestrator.agents.families import disabled_ipv6, scoped
from orchestrator.agents.node import lan_address
from orchestrator.agents.node import preconditions as check
from orchestrator.agents.node import state as node_state
from orchestrator.agents.node.foreign_rules import ForeignRules
from orchestrator.agents.runtime import Shell
from orchestrator.config.node_agent import Lan, NodeAgentConfig


class HostChecks:
    """Runs the checks, and remembers what the last one found on the host."""

    def __init__(self, shell: Shell) -> None:
        self._shell = shell
        self._foreign = ForeignRules(shell.kernel.nft, shell.clock)
        self.links: frozenset[Link] | None = None
        self.addresses: frozenset[str] = frozenset()
        self.lan_device: str | None = None
        """The interface that has the LAN address; None while the host has no such address."""
        self.lan = lan_address.LanAddress("", "")
        """The host's latest LAN address: `lan.address`, or the one that has replaced it."""

    def find_lan(self, configured: Lan, actual: KernelState) -> None:
        found = lan_address.find(configured, actual, self.lan)
        self.lan, self.lan_device = found or self.lan, found.device if found else None

    async def run(
        self, config: NodeAgentConfig, base: AgentBase, wanted: KernelState, found: KernelState | None, marks_error: str
    ) -> tuple[Precondition, ...]:
        """Compare the kernel state `found`, or a fresh one if it is None, with `wanted`. Raises DataplaneError.

        `marks_error` says why some tunnels got no fwmark, if any.
        """
        shell, lan, ipv6 = self._shell, config.lan.interface or self.lan_device, node_state.speaks_ipv6(base)
        names = ["net.ipv4.ip_forward", IPV6_FORWARDING, IPVS_REROUTE]
        for device in ("all", *([lan] if lan else [])):
            names += [f"net.ipv4.conf.{device}.rp_filter", f"net.ipv4.conf.{device}.src_valid_mark"]
        actual = found or await shell.reconciler.read_all()
        sysctls = shell.kernel.sysctls.read(names)
        ours = node_state.ours(config, base)
        foreign = await self._foreign.look(ours)
        self.links, self.addresses = actual.links, frozenset(each.cidr.split("/")[0] for each in actual.addresses)
        self.find_lan(config.lan, actual)
        no_lan = "" if self.lan_device else f"no interface has {config.lan.address}"
        devices = tuple(node_state.device_name(config, tunnel) for tunnel in base.tunnels)
        return (
            Precondition(TUNNEL_KNOWN, bool(base.tunnels), "" if base.tunnels else "no tunnel is known yet"),
            Precondition("marks", not marks_error, marks_error),
            *(disabled_ipv6(shell.kernel.sysctls, devices) if ipv6 else ()),
            scoped(check.forwarding(sysctls, ipv6), lambda: check.forwarding(sysctls, False)),
            check.tunnels(actual, wanted),
            scoped(check.routes(actual, wanted), lambda: check.routes(actual, node_state.without_ipv6(wanted))),
            scoped(check.rules(actual, wanted), lambda: check.rules(actual, node_state.without_ipv6(wanted))),
            check.in_place("nft", actual.nft, shell.wanted().kernel.nft, "bgplb's nft rules"),
            check.foreign_marks(ours, actual.rules, foreign),
            *([check.ipvs_answers(sysctls)] if IPVS_REROUTE in sysctls else []),
            *([check.lan_reverse_path(sysctls, lan)] if lan else []),
            check.store_loss(base.on_store_loss, config.lease.ttl_ms),
            Precondition("lan-address", not no_lan, no_lan),
            Precondition("bird", "bird" not in shell.problems, shell.problems.get("bird")),
        )
