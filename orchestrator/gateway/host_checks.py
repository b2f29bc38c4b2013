"""Reads a gateway's host after each reconcile pass, and evaluates the gateway's preconditions."""

from contextlib import suppress
from functools import partial

from dataplane.errors import DataplaneError
from dataplane.host.sysctl import IPV6_FORWARDING, IPVS_REROUTE
from dataplane.model import KernelState, Link
from dataplane.nft.foreign import ForeignRule, MarkUsage
from dataplane.nft.table import Nft
from fsm.ports import Clock
from fsm.records import TUNNEL_KNOWN, Precondition, TunnelConfig
from orchestrator.agent.families import disabled_ipv6, scope_to_family
from orchestrator.agent.runtime import AgentRuntime
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.gateway import preconditions as check
from orchestrator.gateway import state as node_state
from orchestrator.gateway.lan_tracker import LanTracker


class HostChecks:
    """Runs the checks, and remembers the interfaces that the last one found."""

    def __init__(self, runtime: AgentRuntime, lan: LanTracker) -> None:
        self._runtime = runtime
        self._lan = lan
        self._foreign = ForeignRules(runtime.kernel.nft, runtime.clock)
        self.links: frozenset[Link] | None = None

    async def run(
        self,
        config: NodeAgentConfig,
        tunnel_config: TunnelConfig,
        desired: KernelState,
        observed: KernelState | None,
        marks_error: str,
    ) -> tuple[Precondition, ...]:
        """Compare the kernel state `observed`, or a fresh one if it is None, with `desired`. Raises DataplaneError.

        `marks_error` says why some tunnels got no fwmark, if any.
        """
        runtime, lan, ipv6 = self._runtime, self._lan.device(), node_state.has_ipv6(tunnel_config)
        names = ["net.ipv4.ip_forward", IPV6_FORWARDING, IPVS_REROUTE]
        for device in ("all", *([lan] if lan else [])):
            names += [f"net.ipv4.conf.{device}.rp_filter", f"net.ipv4.conf.{device}.src_valid_mark"]
        actual = observed or await runtime.reconciler.read_all()
        sysctls = runtime.kernel.sysctls.read(names)
        ours = node_state.mark_usage(config, tunnel_config)
        foreign = await self._foreign.scan(ours)
        self.links = actual.links
        self._lan.observe(actual)
        no_lan = "" if self._lan.has_address() else f"no interface has {config.lan.address}"
        devices = tuple(node_state.device_name(config, tunnel) for tunnel in tunnel_config.tunnels)
        ipv4_part = partial(node_state.without_ipv6, desired)
        return (
            Precondition(TUNNEL_KNOWN, bool(devices), "" if devices else "no tunnel is known yet"),
            Precondition("marks", not marks_error, marks_error),
            *(disabled_ipv6(runtime.kernel.sysctls, devices) if ipv6 else ()),
            scope_to_family(check.forwarding(sysctls, ipv6), lambda: check.forwarding(sysctls, False)),
            check.tunnels(actual, desired),
            scope_to_family(check.routes(actual, desired), lambda: check.routes(actual, ipv4_part())),
            scope_to_family(check.rules(actual, desired), lambda: check.rules(actual, ipv4_part())),
            check.matches_desired("nft", actual.nft, runtime.desired_state().kernel.nft, "bgplb's nft rules"),
            check.foreign_marks(ours, actual.rules, foreign),
            *([check.ipvs_reroute(sysctls)] if IPVS_REROUTE in sysctls else []),
            *([check.lan_reverse_path(sysctls, lan)] if lan else []),
            check.store_loss(tunnel_config.on_store_loss, config.lease.ttl_ms),
            Precondition("lan-address", not no_lan, no_lan),
            Precondition("bird", "bird" not in runtime.problems, runtime.problems.get("bird")),
        )


SCAN_INTERVAL_S = 30.0
"""Scan interval. A scan lists all of the host's rules, which may be many thousands."""


class ForeignRules:
    """Finds other programs' nftables rules that conflict with bgplb's packet marks, and caches the result."""

    def __init__(self, nft: Nft, clock: Clock) -> None:
        self._nft, self._clock = nft, clock
        self._conflicts: tuple[ForeignRule, ...] = ()
        self._scanned_for: MarkUsage | None = None
        self._due_s = 0.0

    async def scan(self, ours: MarkUsage) -> tuple[ForeignRule, ...]:
        """Return other programs' nftables rules that conflict with the marks and tunnels in `ours`.

        The host's ruleset is scanned again after SCAN_INTERVAL_S, or when `ours` changes.

        While there are conflicts, every call rescans, so that their removal shows at once. A failed or timed-out scan
        keeps the last result: a broken nft is reported when our own table is checked.
        """
        now_s = self._clock.now()
        if self._conflicts or ours != self._scanned_for or now_s >= self._due_s:
            self._scanned_for, self._due_s = ours, now_s + SCAN_INTERVAL_S
            with suppress(DataplaneError):
                self._conflicts = tuple(rule for rule in await self._nft.conflicts(ours) if rule.certain)
        return self._conflicts
