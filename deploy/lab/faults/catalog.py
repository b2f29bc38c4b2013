"""The fault catalog. Persistent faults are recorded in the lab's state until healed; one-off faults are not."""

from collections.abc import Callable
from dataclasses import dataclass

from bgplb_lab.errors import InvalidState, NotFound, UsageError
from bgplb_lab.faults import clocks, disks, links, load, rules, services
from bgplb_lab.faults.services import HealFn, InjectFn
from bgplb_lab.lab import Lab
from bgplb_lab.topology import Role, Topology


@dataclass(frozen=True)
class FaultArgument:
    """The values that a fault's argument accepts: a keyword in `keywords`, or the name of a host with one of `roles`.

    If both are empty, the argument is an integer percentage.
    """

    name: str
    keywords: tuple[str, ...] = ()
    roles: tuple[Role, ...] = ()

    def choices(self, topology: Topology) -> tuple[str, ...]:
        """Return the host names and keywords that this fault argument accepts; empty if it is a percentage."""
        return (*topology.with_role(*self.roles), *self.keywords)

    def allowed(self, topology: Topology) -> str:
        """Describe the allowed values for an error message."""
        return ", ".join(self.choices(topology)) or "a whole number from 1 to 100"

    def accepts(self, text: str, topology: Topology) -> bool:
        """Whether the text is one of the allowed values."""
        if choices := self.choices(topology):
            return text in choices
        return text.isdecimal() and 1 <= int(text) <= 100


@dataclass(frozen=True)
class Fault:
    """A fault definition. `description` is its description in the help.

    `inject` injects it and returns CLOCK_MONOTONIC in ns just before it takes effect. `heal` undoes it, and is None for
    a one-off fault from which the daemons must recover themselves. `roles`: the hosts it can target; empty for a
    lab-wide fault. `needs`: the kind of lab it requires, such as one with a rate limit (see `LAB_KINDS`).
    """

    name: str
    description: str
    inject: InjectFn
    heal: HealFn | None
    roles: tuple[Role, ...]
    value: FaultArgument | None = None
    needs: str = ""

    def is_supported_by(self, topology: Topology) -> bool:
        """Return whether the topology meets this fault's prerequisite, such as a rate-limited uplink."""
        return not self.needs or LAB_KINDS[self.needs](topology)

    @property
    def is_persistent(self) -> bool:
        """Whether the fault persists until it is healed."""
        return self.heal is not None

    def targets(self, topology: Topology) -> tuple[str, ...]:
        """Return the valid values of `--on`: host names, or `all`."""
        return topology.with_role(*self.roles) if self.roles else ("all",)


RATE_LIMITED, NO_CLUSTER = "a lab with a rate limit", "a lab without Kubernetes"
REAL_NODES = "a lab with real Kubernetes nodes"
LAB_KINDS: dict[str, Callable[[Topology], bool]] = {
    RATE_LIMITED: lambda lab: bool(lab.network.rate_mbit),
    NO_CLUSTER: lambda lab: not lab.with_role(Role.CONTROL_PLANE),
    REAL_NODES: lambda lab: bool(lab.kubelets),
}

ECHO = ("echo-udp", "echo-tcp")
ORCHESTRATOR = ("orchestrator",)
EDGE_AGENT, AGENTS = ("edge-agent",), ("edge-agent", "node-agent")
ETCD, BIRD = ("etcd",), ("bird",)
STOP_ETCD, START_ETCD = services.stop_on_all(Role.ETCD, "etcd")
STOP_ORCHESTRATORS, START_ORCHESTRATORS = services.stop_on_all(Role.ORCHESTRATOR, "orchestrator")

API = ("kube-apiserver",)
SLOW_API, RESTORE_API = services.slow_down(*API)

CONTROL_PLANES = (Role.CONTROL_PLANE,)
MEMBERS, EDGES, GATEWAYS, ORCHESTRATORS = (Role.ETCD,), (Role.EDGE,), (Role.GATEWAY,), (Role.ORCHESTRATOR,)
WITH_BIRD = (*GATEWAYS, *EDGES)
WITH_DAEMON = (*WITH_BIRD, *ORCHESTRATORS)
MANAGED = (*WITH_DAEMON, *MEMBERS, *CONTROL_PLANES)
"""Roles of the hosts on the management network."""
ANY_HOST = (*MANAGED, *(role for role in Role if role not in (*MANAGED, Role.FABRIC)))
ON_LAN = (*GATEWAYS, Role.WORKER)
DIRECTION = FaultArgument("direction", ("in", "out"))
PERCENT = FaultArgument("percent")
JUMP = FaultArgument("jump", tuple(clocks.OFFSETS))
DISK = FaultArgument("disk", disks.MODES)
WHICH_EDGE = FaultArgument("edge", roles=EDGES)
PEER = FaultArgument("other", tuple(links.GROUPS), MANAGED)

killer, starter = services.killer, services.starter
freezer, thawer = services.freezer, services.thawer

ALL_FAULTS = (
    Fault(
        "power-cut",
        "all links go down, then all processes are killed",
        services.cut_power,
        services.restore_power,
        ANY_HOST,
    ),
    Fault(
        "link-cut",
        "all links go down; the host keeps running",
        links.cut_links,
        links.restore_links,
        ANY_HOST,
    ),
    Fault("cluster-link-cut", "the cluster LAN link drops everything", links.cut_lan, links.restore_lan, ON_LAN),
    Fault(
        "one-way-cut",
        "underlay: drop all packets, in or out",
        links.cut_one_way,
        links.restore_one_way,
        WITH_BIRD,
        DIRECTION,
    ),
    Fault(
        "edge-link-cut",
        "underlay: drop packets to and from one edge",
        links.cut_edge_link,
        links.restore_edge_link,
        GATEWAYS,
        WHICH_EDGE,
    ),
    Fault("loss", "underlay: random loss in both directions", links.start_loss, links.stop_loss, WITH_BIRD, PERCENT),
    Fault(
        "narrow-path",
        "underlay: drop large packets (MTU black hole)",
        links.drop_large_packets,
        links.allow_large_packets,
        WITH_BIRD,
    ),
    Fault("nat-remap", "the NAT box flushes mappings and changes ports", links.remap, None, (Role.NAT_BOX,)),
    Fault(
        "wireguard-down",
        "the host's WireGuard tunnels are destroyed",
        services.kill_wireguard,
        None,
        WITH_BIRD,
    ),
    Fault("route-flush", "flush bgplb's routes: `ip route flush proto 77`", rules.FLUSH_ROUTES, None, WITH_BIRD),
    Fault("rule-flush", "flush all policy rules: `ip rule flush`", rules.FLUSH_RULES, None, WITH_BIRD),
    Fault(
        "nft-flush",
        "`nft flush ruleset`; heal restores foreign rules",
        rules.FLUSH_NFTABLES,
        rules.restore_nftables,
        GATEWAYS,
    ),
    Fault(
        "firewall",
        "a firewall drops new forwarded connections",
        rules.add_firewall,
        rules.remove_firewall,
        GATEWAYS,
    ),
    Fault("bird-kill", "bgplb's BIRD dies (SIGKILL)", killer(BIRD), starter(BIRD), WITH_BIRD),
    Fault("bird-freeze", "bgplb's BIRD freezes (SIGSTOP)", freezer(BIRD), thawer(BIRD), WITH_BIRD),
    Fault("agent-kill", "the agent dies (SIGKILL)", killer(AGENTS), starter(AGENTS), WITH_BIRD),
    Fault("agent-freeze", "the agent freezes (SIGSTOP)", freezer(AGENTS), thawer(AGENTS), (*WITH_BIRD, Role.COMPUTE)),
    Fault("edge-agent-kill", "the edge agent dies (SIGKILL)", killer(EDGE_AGENT), starter(EDGE_AGENT), EDGES),
    Fault("edge-bird-kill", "bgplb's BIRD on the edge dies (SIGKILL)", killer(BIRD), starter(BIRD), EDGES),
    Fault("edge-reboot", "the edge is power-cycled", services.reboot, None, EDGES),
    Fault(
        "orchestrator-kill",
        "one orchestrator dies (SIGKILL)",
        killer(ORCHESTRATOR),
        starter(ORCHESTRATOR),
        ORCHESTRATORS,
    ),
    Fault(
        "orchestrator-term",
        "one orchestrator shuts down (SIGTERM)",
        services.stopper("orchestrator"),
        starter(ORCHESTRATOR),
        ORCHESTRATORS,
    ),
    Fault(
        "orchestrator-freeze",
        "one orchestrator freezes (SIGSTOP)",
        freezer(ORCHESTRATOR),
        thawer(ORCHESTRATOR),
        ORCHESTRATORS,
    ),
    Fault("orchestrators-stop", "all orchestrators stop", STOP_ORCHESTRATORS, START_ORCHESTRATORS, ()),
    Fault("etcd-kill", "one etcd member dies (SIGKILL)", killer(ETCD), starter(ETCD), MEMBERS),
    Fault("etcd-freeze", "one etcd member freezes (SIGSTOP)", freezer(ETCD), thawer(ETCD), MEMBERS),
    Fault("etcd-stop", "all etcd members stop", STOP_ETCD, START_ETCD, ()),
    Fault("api-kill", "the cluster's API server dies (SIGKILL)", killer(API), starter(API), CONTROL_PLANES),
    Fault("api-freeze", "the API server freezes (SIGSTOP)", freezer(API), thawer(API), CONTROL_PLANES),
    Fault("api-slow", "the API server answers up to 5 s late", SLOW_API, RESTORE_API, CONTROL_PLANES),
    Fault(
        "clock-jump",
        "the daemons' wall clock jumps by +1h or -1h",
        clocks.jump,
        clocks.jump_back,
        WITH_DAEMON,
        JUMP,
    ),
    Fault(
        "disk",
        "the daemons' disk is slow (0.5 s per fsync) or full",
        disks.degrade,
        disks.restore,
        WITH_DAEMON,
        DISK,
    ),
    Fault(
        "partition", "drop management traffic to and from OTHER", links.partition, links.heal_partition, MANAGED, PEER
    ),
    Fault(
        "uplink-cut",
        "a NAT box's uplink drops tunnel and etcd traffic",
        links.cut_uplink,
        links.restore_uplink,
        (Role.NAT_BOX,),
    ),
    Fault(
        "saturate",
        "TCP transfers fill the owner's uplink, up or down",
        load.start,
        load.stop,
        (),
        FaultArgument("direction", load.DIRECTIONS),
        RATE_LIMITED,
    ),
    Fault("transit-cut", "the edge's transit link drops everything", links.cut_transit, links.restore_transit, EDGES),
    Fault("forward-drop", "a forward chain with policy drop", rules.DROP_FORWARDED, rules.allow_forwarded, WITH_BIRD),
    Fault("vpn-rules", "a VPN takes all IPv4 traffic but 10.0.0.0/8", rules.start_vpn, rules.stop_vpn, GATEWAYS),
    Fault(
        "dnat-missing",
        "the service's DNAT rules are gone",
        rules.remove_dnat,
        rules.restore_dnat,
        GATEWAYS,
        needs=NO_CLUSTER,
    ),
    Fault(
        "overlay-cut",
        "the node's VXLAN packets are dropped",
        links.cut_overlay,
        links.restore_overlay,
        ON_LAN,
        needs=REAL_NODES,
    ),
    Fault("service-kill", "the pod's servers die (SIGKILL)", killer(ECHO), starter(ECHO), (Role.WORKER,)),
)
FAULTS = {fault.name: fault for fault in ALL_FAULTS}


def find(name: str, node: str, topology: Topology) -> Fault:
    """Look up a fault and check that it applies to `node`; raises NotFound listing the alternatives."""
    fault = FAULTS.get(name)
    if fault is None:
        raise NotFound(f"no fault {name}; available: {', '.join(FAULTS)}")
    if not fault.is_supported_by(topology):
        raise NotFound(f"{name} needs {fault.needs}")
    targets = fault.targets(topology)
    if node not in targets:
        raise NotFound(f"{name} does not apply to {node}; valid targets: {', '.join(targets) or 'none in this lab'}")
    return fault


def check_value(fault: Fault, node: str, value: str | None, topology: Topology) -> None:
    """Raise Usage unless `value` is a valid argument for this fault on `node`."""
    argument = fault.value
    if argument is None:
        if value is not None:
            raise UsageError(f"{fault.name} takes no value, got {value}")
        return
    if value is None or not argument.accepts(value, topology):
        given, allowed = value or "nothing", argument.allowed(topology)
        raise UsageError(f"{fault.name} needs a value for {argument.name.upper()}, got {given}; allowed: {allowed}")
    if value == node:
        raise UsageError(f"{fault.name} needs two different hosts, got {node} twice")


def entry(name: str, node: str, value: str | None) -> list[str]:
    """Return the list that represents an active fault in the lab's state file: name, host and optional value."""
    return [name, node] if value is None else [name, node, value]


def command_line(verb: str, name: str, node: str, value: str | None) -> str:
    """Return the `bgplb lab` command that injects or heals a fault."""
    return f"bgplb lab {verb} {' '.join(part for part in (name, value) if part)} --on {node}"


def inject(lab: Lab, name: str, node: str, value: str | None = None) -> int:
    """Inject a fault and return the timestamp in ns just before it took effect.

    Raises RefusedByState if it is already active, and NotFound or Usage for invalid arguments.
    """
    fault = find(name, node, lab.topology)
    check_value(fault, node, value, lab.topology)
    if not fault.is_persistent:
        return fault.inject(lab, node, value)
    recorded = entry(name, node, value)
    with lab.state() as state:
        if recorded in state["faults"]:
            raise InvalidState(f"{name} on {node} is already active: `{command_line('heal', name, node, value)}`")
        # Record it first: healing a fault that never took effect is harmless, but an unrecorded one cannot be healed.
        state["faults"].append(recorded)
    return fault.inject(lab, node, value)


def active_faults(lab: Lab) -> list[tuple[str, str, str | None]]:
    """Return the active faults as (name, host, value)."""
    with lab.state() as state:
        return [(recorded[0], recorded[1], recorded[2] if len(recorded) > 2 else None) for recorded in state["faults"]]


def heal(lab: Lab, name: str, node: str, value: str | None = None) -> None:
    """Undo a fault; raises RefusedByState if it is not active. `value` may be omitted if that is unambiguous."""
    fault = find(name, node, lab.topology)
    if fault.heal is None:
        raise InvalidState(f"{name} is a one-off fault and needs no healing; the daemons recover by themselves")
    values = [v for n, m, v in active_faults(lab) if (n, m) == (name, node) and value in (None, v)]
    if not values:
        raise InvalidState(f"{name} on {node} is not active")
    if len(values) > 1:
        raise InvalidState(f"{name} on {node} is active with {', '.join(map(str, values))}: specify one")
    fault.heal(lab, node, values[0])
    with lab.state() as state:
        state["faults"].remove(entry(name, node, values[0]))


def heal_all(lab: Lab, log: Callable[[str], None]) -> None:
    """Undo all active faults, newest first."""
    for name, node, value in reversed(active_faults(lab)):
        log(command_line("heal", name, node, value))
        heal(lab, name, node, value)
