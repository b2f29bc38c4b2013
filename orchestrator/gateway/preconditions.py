"""Readiness checks that a gateway runs on its host after each reconcile pass. `fsm.problems` has their fixes."""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial

from dataplane.errors import DataplaneError
from dataplane.host.distribution import shell_name
from dataplane.host.sysctl import IPV6_FORWARDING, IPVS_REROUTE
from dataplane.model import KernelState, Link, Rule
from dataplane.nft.foreign import ForeignRule, MarkUsage
from dataplane.nft.table import Nft
from fsm.ports import Clock
from fsm.records import TUNNEL_KNOWN, Precondition, TunnelConfig
from orchestrator.agent.families import disabled_ipv6, scope_to_family
from orchestrator.agent.runtime import AgentRuntime
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.gateway import state as node_state
from orchestrator.gateway.lan_tracker import LanTracker
from orchestrator.gateway.self_fencing import MIN_TTL_MS


def check_forwarding(sysctls: Mapping[str, str], ipv6: bool) -> Precondition:
    names = ["net.ipv4.ip_forward", *([IPV6_FORWARDING] if ipv6 else [])]
    values = {name: sysctls.get(name, "?") for name in names}
    detail = ", ".join(f"{name} = {value}" for name, value in values.items())
    return Precondition("forwarding", set(values.values()) == {"1"}, detail)


def check_lan_reverse_path(sysctls: Mapping[str, str], device: str) -> Precondition:
    """Check that replies from the cluster LAN pass the reverse path filter of its interface.

    With `src_valid_mark`, the reverse lookup uses the reply's mark, which selects the tunnel. A strict filter then
    drops every reply (ip-sysctl.rst, rp_filter and src_valid_mark).
    """
    strict = max(sysctls.get(f"net.ipv4.conf.{c}.rp_filter", "0") for c in ("all", device)) == "1"
    marked = "1" in (sysctls.get(f"net.ipv4.conf.{c}.src_valid_mark", "0") for c in ("all", device))
    detail = f"rp_filter is strict on {device} while src_valid_mark is set: set net.ipv4.conf.{device}.rp_filter = 2"
    return Precondition("lan-reverse-path", not (strict and marked), detail if strict and marked else "")


def check_ipvs_reroute(sysctls: Mapping[str, str]) -> Precondition:
    """Check that IPVS reroutes replies after rewriting their source to the pool address (ipvs-sysctl.rst)."""
    value = sysctls[IPVS_REROUTE]
    return Precondition("ipvs-answers", value != "0", f"{IPVS_REROUTE} = {value}" if value == "0" else "")


def check_store_loss(on_store_loss: str, lease_ttl_ms: int) -> Precondition:
    """Check that the etcd lease TTL is long enough for `onStoreLoss: withdraw`, if that is set."""
    ok = on_store_loss != "withdraw" or lease_ttl_ms >= MIN_TTL_MS
    need = f"onStoreLoss: withdraw needs lease.ttl_ms of at least {MIN_TTL_MS}, not {lease_ttl_ms}; using hold instead"
    return Precondition("store-loss", ok, "" if ok else need)


def matches_desired(name: str, actual: object, desired: object, what: str) -> Precondition:
    """`what` is a plural noun that names the compared objects in the failure message."""
    return Precondition(name, actual == desired, "" if actual == desired else f"{what} differ from the desired state")


def check_tunnels(actual: KernelState, desired: KernelState) -> Precondition:
    """Check that every tunnel interface exists, is up and has the desired MTU."""
    settings = {(link.name, link.mtu, link.up) for link in actual.links}
    missing = sorted(link.name for link in desired.links if (link.name, link.mtu, link.up) not in settings)
    return Precondition("tunnels", not missing, f"missing, down or wrong MTU: {', '.join(missing)}" if missing else "")


def check_routes(actual: KernelState, desired: KernelState) -> Precondition:
    """Check that the return path routes are installed, including their `mtu lock`."""
    missing = sorted(f"{r.prefix} in table {r.table}" for r in desired.routes - actual.routes)
    return Precondition("answer-routes", not missing, f"missing: {', '.join(missing)}" if missing else "")


def check_egress(actual: KernelState, desired: KernelState) -> Precondition:
    """Check that this host's routes and sysctls for tenant egress are in place."""
    missing = sorted(f"{r.prefix} in table {r.table}" for r in desired.routes - actual.routes)
    missing += sorted(name for name, value in desired.sysctls.items() if actual.sysctls.get(name, value) != value)
    return Precondition("egress", not missing, f"missing: {', '.join(missing[:3])}" if missing else "")


def check_fabric_mtu(actual: KernelState, device: str, needed: int, answered: bool) -> Precondition:
    """Check that the fabric interface `device` and its router carry SRv6 packets of `needed` bytes.

    `answered` is False if the router replies to small probes but not to probes of that size.
    """
    mtu = next((link.mtu for link in actual.links if link.name == device), needed)
    detail = "" if answered else f"the fabric's router answers, but not to packets of {needed} bytes (egress.mtu)"
    if mtu < needed:
        detail = f"{device} has MTU {mtu}, but egress.mtu is {needed}"
    return Precondition("fabric-mtu", not detail, detail)


def check_conntrack_sync(known: bool) -> Precondition:
    """Check that conntrack sync is complete. Until then, a move to this gateway would break connections."""
    return Precondition("connections", known, "" if known else "conntrack sync with the other gateways is incomplete")


def check_rules(actual: KernelState, desired: KernelState) -> Precondition:
    """Check that the ip rules which select the return path tables are installed."""
    missing = sorted(f"{r.priority} {r.source or hex(r.fwmark or 0)}" for r in desired.rules - actual.rules)
    return Precondition("answer-rules", not missing, f"missing: {', '.join(missing)}" if missing else "")


def check_foreign_marks(ours: MarkUsage, rules: Iterable[Rule], nft_rules: Iterable[ForeignRule]) -> Precondition:
    """Check that no other program's ip or nft rule matches bgplb's fwmarks or copies them to client requests.

    Rules left over from an older setup may do so.

    The message tells the operator how to remove such rules; the agent never does.
    """
    problems = [
        f"ip rule {rule.priority} (fwmark {rule.fwmark:#x}/{rule.fwmask:#x} to table {rule.table}) is foreign and "
        f"matches bgplb's mark: {shell_name('ip')} "
        f"{'-6 ' if rule.family == 'ipv6' else ''}rule del priority {rule.priority}"
        for rule in sorted(rules, key=lambda rule: (rule.family, rule.priority))
        if not rule.ours and _matches_our_mark(rule, ours)
    ]
    problems += [f"{r.description}: {r.removal}" for r in nft_rules if r.certain]
    detail = "; ".join(problems) + f"; or change marks.mask (now {ours.mask:#x}) to other bits"
    return Precondition("foreign-marks", not problems, detail if problems else "")


def _matches_our_mark(rule: Rule, ours: MarkUsage) -> bool:
    """Whether the rule can match a packet with one of our marks, ignoring the bits outside our mask."""
    if rule.fwmark is None or rule.fwmask is None or not rule.fwmask & ours.mask:
        return False
    return any(not (mark ^ rule.fwmark) & rule.fwmask & ours.mask for mark in ours.marks)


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
            scope_to_family(check_forwarding(sysctls, ipv6), lambda: check_forwarding(sysctls, False)),
            check_tunnels(actual, desired),
            scope_to_family(check_routes(actual, desired), lambda: check_routes(actual, ipv4_part())),
            scope_to_family(check_rules(actual, desired), lambda: check_rules(actual, ipv4_part())),
            matches_desired("nft", actual.nft, runtime.desired_state().kernel.nft, "bgplb's nft rules"),
            check_foreign_marks(ours, actual.rules, foreign),
            *([check_ipvs_reroute(sysctls)] if IPVS_REROUTE in sysctls else []),
            *([check_lan_reverse_path(sysctls, lan)] if lan else []),
            check_store_loss(tunnel_config.on_store_loss, config.lease.ttl_ms),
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
