"""The catalogue of problems: each code's meaning, severity, wording, fix and causes.

Other modules detect a problem and supply its details. docs/reference/problems.md is generated from these tables.
An agent of another version may send a code that is not listed, which then counts as `UNLISTED`.
"""

from enum import Enum, IntEnum, StrEnum, auto
from functools import partial
from typing import NamedTuple


class Level(StrEnum):
    """Verdict severity, from best to worst."""

    OK = "OK"
    """Everything works as it was set up, which may be without a standby."""
    DEGRADED = "DEGRADED"
    """Every pool is served, but something is impaired: the next failure may cause a long outage."""
    UNKNOWN = "UNKNOWN"
    """The data is stale, or there is no evidence that a pool is served."""
    OUTAGE = "OUTAGE"
    """At least one pool is not served."""


class Layer(IntEnum):
    """What a reason is about. A fault tends to cause faults in later layers, so reasons are listed in this order."""

    CONFIGURATION = auto()
    EDGE = auto()
    SHARED = auto()
    DEAD_GATEWAY = auto()
    GATEWAY_PATH = auto()
    GATEWAY = auto()
    ETCD = auto()
    ORCHESTRATOR = auto()
    PROBE = auto()
    POOL = auto()
    EGRESS = auto()
    CONSEQUENCE = auto()


class Part(Enum):
    """Something that a fault can break. The comments say whose."""

    LEADER = auto()  # the site's, like the following
    HEARTBEATS = auto()
    EDGE_AGENT = auto()  # a group's
    STANDBYS = auto()  # a group's
    ALL_TUNNELS = auto()  # an edge's
    LINE = auto()  # a gateway's, like the following
    SESSION = auto()
    FORWARDING = auto()
    LAN = auto()
    READINESS = auto()
    CHECKS = auto()
    STANDBY = auto()  # a pool's, like the following
    CHECK = auto()
    SERVICE = auto()


class Problem(NamedTuple):
    """One kind of problem. `fix`, `text` and `brief` are format strings, which are filled in where it is detected."""

    meaning: str
    fix: str = ""
    """Empty if the host that reports it words the fix, or if `default_fix` applies."""
    layer: Layer = Layer.POOL
    severity: Level = Level.DEGRADED
    """OK makes it a note."""
    text: str = "{detail}"
    brief: str = ""
    """A short form for the summary line. `text` may include it."""
    causes: tuple[Part, ...] = ()
    """It is shown as a consequence of a problem that `breaks` one of these for the same pool, host or group."""
    breaks: tuple[Part, ...] = ()
    blocks: bool = False
    """The pool is not served, whatever its state and its owner's health."""
    transient: bool = False
    """It usually ends or gets worse within seconds, so a notification waits longer."""


PROBE_FIX = "that gateway must forward ICMP and TCP 443 from its tunnels to bgplb-p0: see docs/firewall.md"
_OR_REMOVE = "if it is gone for good: bgplb gateway remove {host}"
LAYER_FIXES = {
    Layer.CONFIGURATION: "correct what the message names; on a host that it names, 'bgplb doctor' says more",
    Layer.ETCD: "on that host: systemctl status etcd",
    Layer.ORCHESTRATOR: (
        "on each orchestrator's host: systemctl status bgplb-orchestrator; for pods: bgplb doctor --kubeconfig FILE"
    ),
    Layer.PROBE: PROBE_FIX,
    Layer.POOL: "'bgplb status -o wide' and 'bgplb history' show the details",
    Layer.EGRESS: "'bgplb egress status' shows the details",
    Layer.CONSEQUENCE: "'bgplb status -o wide' shows the state of each gateway",
}

OWNER = (Part.READINESS, Part.LINE)
"""The causes of a condition that restates a fault of the pool's owner."""
_OWNER_PATH = (*OWNER, Part.FORWARDING, Part.LAN)
_EDGE = (Part.EDGE_AGENT,)
_STANDBYS = (Part.STANDBY, Part.STANDBYS)
_CLIENTS = (Part.STANDBY, Part.CHECK)

_note = partial(Problem, severity=Level.OK)
_doubt = partial(Problem, severity=Level.UNKNOWN, layer=Layer.PROBE)
_outage = partial(Problem, severity=Level.OUTAGE)
_blocking = partial(_outage, blocks=True, breaks=(Part.SERVICE,))
_failed_owner = partial(_outage, layer=Layer.CONSEQUENCE, causes=OWNER, breaks=(Part.SERVICE,))
_consequence = partial(Problem, layer=Layer.CONSEQUENCE)
_silent_edge = partial(Problem, layer=Layer.EDGE, causes=(Part.HEARTBEATS,), breaks=(Part.EDGE_AGENT, Part.SERVICE))
_failed_check = partial(Problem, causes=(Part.CHECK, Part.CHECKS), breaks=(Part.STANDBY,), transient=True)
_gateway = partial(
    Problem,
    layer=Layer.GATEWAY,
    text="{brief}: {detail}",
    brief="gateway {host} is {state}",
    causes=(Part.LINE, Part.EDGE_AGENT, Part.SESSION, Part.FORWARDING, Part.LAN),
    breaks=(Part.SERVICE, Part.READINESS, Part.STANDBYS, Part.CHECKS),
)

UNLISTED = Problem("This version does not know the code.")

REASONS = {
    "Problem": Problem("A daemon reports an error, such as a rejected manifest.", layer=Layer.CONFIGURATION),
    "HostWarning": Problem("A host is about to fail, for example because its disk is full.", layer=Layer.CONFIGURATION),
    "EdgeNotReporting": _silent_edge("An edge's agent sends no heartbeats.", text="edge {host}: its agent is {state}"),
    "EdgeNotReporting/dead": _silent_edge("A whole server is down.", text="server {host} is down: no gateway hears it"),
    "ServerDown": Problem(
        "A server is Down. If etcd also shows its agent's silence, the code is EdgeNotReporting.",
        "check the power and uplink of {host}",
        layer=Layer.EDGE,
        text="{brief}; {detail}",
        brief="server {host} is down: no gateway hears it",
        breaks=(Part.ALL_TUNNELS,),
    ),
    "ServerFaulty": Problem(
        "A server fails a port that another serves.", layer=Layer.PROBE, text="server {host}: {detail}"
    ),
    "ServerFaulty/closed": Problem(
        "A port answers at another server's public address, but not at this one's.",
        "open it in the provider's firewall; if clients do reach it: bgplb server accept {host} --reason TEXT",
        layer=Layer.PROBE,
        text="{brief}, but does at another server's; check its provider's firewall",
        brief="{detail} does not answer at the address of server {host}",
    ),
    "EdgeProblem": Problem(
        "An edge's agent reports an error.",
        layer=Layer.EDGE,
        text="edge {host}: {detail}",
        causes=_EDGE,
        breaks=(Part.ALL_TUNNELS,),
    ),
    "PathFault": Problem(
        "A firewall rule or route on an edge or gateway blocks traffic. Most faults bring their own fix.",
        "see docs/firewall.md",
        layer=Layer.GATEWAY_PATH,
        text="{role} {host}: {detail}",
        breaks=(Part.SERVICE, *_CLIENTS),
    ),
    "PathUnproven": Problem(
        "A gateway is ready, but one of its probes has never passed.",
        layer=Layer.PROBE,
        text="{role} {host}: {detail}",
        causes=(Part.FORWARDING, Part.LAN),
    ),
    "PathUnproven/service": _doubt(
        "The probe of a pool's Kubernetes Services has no result yet.",
        "wait with 'bgplb status --wait 60'",
        text="no Service of {pool} has answered through {gateway} yet",
        causes=_OWNER_PATH,
    ),
    "TcpProbeFailing": _doubt(
        "A pool's owner may be rejecting new connections.",
        text="{pool}: {brief}, {detail}",
        brief="the TCP probe (port 443) does not pass through {gateway}",
        causes=(*OWNER, Part.FORWARDING),
    ),
    "GatewayDead": _gateway("A gateway has no BGP session and answers no probes.", layer=Layer.DEAD_GATEWAY),
    "GatewayNotReady": _gateway("A gateway cannot take a pool."),
    "GatewayShutDown": _gateway(
        "A gateway's agent was stopped cleanly.",
        "start {host}, or its container or bgplb-node-agent on it; " + _OR_REMOVE,
        causes=(),
    ),
    "GatewayDrained": _gateway("A pool waits for a drained gateway.", "bgplb gateway undrain GATEWAY --reason TEXT"),
    "SharedFault": Problem(
        "An edge sees the same fault on all gateways, or they are returning from one.",
        layer=Layer.SHARED,
        causes=(Part.ALL_TUNNELS,),
        breaks=(Part.LINE,),
    ),
    "StoreStale": _doubt("The daemon has no current data from etcd.", layer=Layer.ETCD, text="etcd does not answer"),
    "StoreStale/unread": _doubt("It has no data yet.", layer=Layer.ETCD, text="etcd has not been read since startup"),
    "StoreStale/alone": Problem(
        "One of several servers shows what its own edge sees.",
        layer=Layer.ETCD,
        text="{brief}, so nothing can be changed, and this is the view of {host} alone",
        brief="etcd does not answer",
    ),
    "StoreStale/refused": Problem(
        "etcd answers with the error in `store.refusal`, such as a full database.",
        layer=Layer.CONFIGURATION,
        text="{brief}: {detail}",
        brief="etcd refuses the orchestrator",
        breaks=(Part.LEADER, Part.HEARTBEATS),
    ),
    "EtcdMemberDown": Problem("An etcd member is silent.", layer=Layer.ETCD, text="etcd {member} does not answer"),
    "OrchestratorNotReporting": Problem(
        "An orchestrator sends no heartbeats.",
        layer=Layer.ORCHESTRATOR,
        text="orchestrator {name} is not reporting",
        causes=(Part.EDGE_AGENT, Part.HEARTBEATS),
        breaks=(Part.LEADER,),
    ),
    "NotRenewed": _doubt(
        "The stored reports prove nothing until their daemons renew them.",
        "wait with 'bgplb status --wait 60'",
        layer=Layer.CONFIGURATION,
        text="{brief}: {detail}",
        brief="waiting for new heartbeats after a start or stall",
    ),
    "NoLeader": Problem(
        "No orchestrator leads.",
        layer=Layer.ORCHESTRATOR,
        text="{brief}: edges can fail over only by their armed plans",
        brief="no leader",
        causes=(Part.LEADER,),
        breaks=(Part.LEADER,),
    ),
    "PoolHeld": Problem("Failover is paused.", "bgplb pool release POOL --reason TEXT", brief="{pool} is held"),
    "PoolUnserved": _outage("A pool is not served, and no host's fault explains it.", causes=(Part.LEADER, *_EDGE)),
    "PoolUnobserved": _doubt(
        "Neither an edge nor the owner reports on a pool.",
        "run 'bgplb doctor' on the edge and on the pool's owner",
        text="no agent reports on {pool}",
        causes=_EDGE,
    ),
    "EgressUnconfirmed": Problem("An egress policy is not confirmed to work.", layer=Layer.EGRESS),
}
"""By `ReasonCode`. A key CODE/CASE is a case of that code with its own wording."""

CONDITIONS = {
    "EdgeDown": _blocking(
        "No edge agent reports, and the owner receives nothing.", "restore the edge or its uplink", causes=_EDGE
    ),
    "PathBlocked": _blocking("A host drops or misroutes the pool's traffic.", "run 'bgplb doctor' on that host"),
    "FamilyDown": _blocking(
        "One of IPv4 and IPv6 works through no gateway.", "run 'bgplb doctor' on the edge and the owner", causes=OWNER
    ),
    "ServiceDown": _blocking(
        "The pool's health check fails on the owner, because of the service or its DNAT rule.",
        "start the service, or correct the target; it must accept connections from the gateways",
        brief="the service of {pool} is down",
        causes=(Part.CHECK, Part.SERVICE),
        breaks=(Part.SERVICE, Part.STANDBY),
    ),
    "NoLocalEndpoints": _blocking(
        "All its Services are Local, and the owner runs none of their pods.", "start a pod of the Service on a gateway"
    ),
    "OwnerUnfit": _failed_owner(
        "The pool is held on a failed owner.",
        "repair the owner, or let the pool fail over: bgplb pool release POOL --reason TEXT",
    ),
    "OwnerDown": _failed_owner("Flap damping keeps the pool on a failed owner.", "wait, or run 'bgplb pool move'"),
    "OrderAwaited": _failed_owner(
        "The owner failed, and failover is Manual.", "bgplb pool move POOL --to GATEWAY --reason TEXT", layer=Layer.POOL
    ),
    "ServiceUnreachable": Problem(
        "Kubernetes Services of the pool do not answer an edge. If none answers any edge, the verdict is UNKNOWN.",
        "run 'bgplb doctor --kubeconfig FILE', and check the Service's port and NetworkPolicies: docs/cni.md",
        layer=Layer.PROBE,
        brief="no Service of {pool} answers through {gateway}",
        causes=_OWNER_PATH,
    ),
    "ServiceDegraded": _failed_check(
        "The health check fails on a standby, or has no stable result on the owner.",
        "repair the service there; if you removed it on purpose: bgplb pool accept POOL --reason TEXT",
        brief="the health check of {pool} does not pass on every gateway",
    ),
    "ServiceDegraded/AnswersOnlyClients": _failed_check(
        "Replies to clients or to an edge have overruled a failing check.",
        "let the service admit the gateways' checks, or change the check: docs/health.md",
        brief="{pool} answers clients, but not its health check",
    ),
    "FiltersPending": Problem(
        "An edge still serves the pool with its previous lists and limits.",
        "wait a few seconds; if this lasts, run 'bgplb doctor' on that edge",
        brief="a changed list or limit of {pool} is not yet in force",
        causes=_EDGE,
        transient=True,
    ),
    "LocalEndpointsMissing": Problem("The owner runs no pod of some of the pool's Local Services."),
    "ServiceRefused": Problem("A Service does not get what it asks for, such as a port (docs/reference/services.md)."),
    "UnsupportedByCni": Problem(
        "A limit in docs/ebpf.md#limits applies.", brief="{pool} asks for something that the CNI plugin prevents"
    ),
    "FlowsUnprotected": Problem(
        "Conntrack sync is impaired, or cannot replicate the translations of IPVS or eBPF.",
        brief="a move of {pool} would break its connections",
        causes=(Part.CHECKS, Part.SESSION),
    ),
    "NoStandby": _consequence(
        "No other gateway is ready to take the pool.",
        "repair or undrain the other gateway; to do without it, see docs/health.md#without-a-standby",
        brief="there is no standby for {pool}",
        causes=_STANDBYS,
    ),
    "FewStandbys": _consequence(
        "Fewer standbys are ready than the EdgeGateway asks for.",
        "repair or undrain the gateways named above, add another, or lower 'standbys' in the EdgeGateway",
        causes=_STANDBYS,
    ),
    "DrainPending": Problem(
        "The owner is drained, but the obstacle in the message keeps the pool there.",
        "remove that obstacle, or: bgplb gateway undrain GATEWAY --reason TEXT",
        brief="{pool} cannot leave its drained gateway",
    ),
    "Damped": _consequence("Flap damping delays the pool's next move.", "'bgplb history' shows why it moved"),
    "Makeshift": _consequence("The owner took over as a last resort, although it is not ready.", causes=OWNER),
    "Suspect": _consequence("Traffic flows through the owner, but its agent sends no heartbeats.", causes=OWNER),
    "Impaired": _consequence("The owner passes small probes, but fails something that clients need.", causes=OWNER),
    "PartialPath": Problem("The owner is down at some edges, while others reach it.", causes=OWNER),
    "EdgesSplit": Problem("The edges route the pool to different gateways.", causes=OWNER),
    "AdvertisementPending": Problem("An edge does not receive the owner's BGP announcement.", causes=OWNER),
    "EdgeUnreachable": _consequence("An edge sends no heartbeats, so it may still use an old route.", causes=_EDGE),
    "HoldPending": Problem("A hold waits for a move to end, or for an edge to cancel its plan.", causes=_EDGE),
    "ManualPending": Problem("Failover is Manual, but an edge may still have a plan.", causes=_EDGE),
    "RemovalPending": Problem("A gateway still announces a pool that is being deleted."),
    "IntentMissing": Problem("The pool's manifest is missing."),
    "AgentError": Problem("An agent cannot apply the pool."),
    "ManualFailover": _note("The pool moves only on request, on a drain, or when its gateway shuts down."),
    "SingleGateway": _note("The pool's group has one gateway."),
    "ServiceAbsent": _note("The pool's service was not set up on some gateways."),
    "ServiceUnproven": _note("No check can prove that the service works, as with a silent UDP port."),
    "CheckBackedOff": _note("The check runs less often, to spare a rate limit (docs/health.md#rate-limits)."),
    "FragmentsDropped": _note("The owner's CNI plugin cannot translate fragments."),
}
"""By the `type` of a pool's `Condition`, or by TYPE/REASON."""

FAULTS = {
    "dropped": _outage(
        "No rule accepts any TCP or UDP request to a pool prefix or to one exposed port, or its replies.",
        breaks=(Part.FORWARDING, *_CLIENTS),
    ),
    "closed": Problem(
        "An input chain blocks WireGuard, BGP, BFD or conntrack sync.", breaks=(Part.ALL_TUNNELS, Part.SESSION)
    ),
    "misrouted": _outage("Requests or replies leave by the wrong interface.", breaks=(Part.FORWARDING,)),
    "uplink": _outage(
        "The edge has no route to clients, no carrier, or a router that ignores ARP or NDP.", breaks=(Part.ALL_TUNNELS,)
    ),
    "own-address": _outage("A pool contains an address of the edge. To share that address, expose single ports."),
    "in-use": _outage(
        "A mapping names a port or network that the edge uses, its router, or its public address behind 1:1 NAT."
    ),
    "kept-port": _outage("A server keeps an exposed port for itself. It is a note while another server serves it."),
    "no-family": _outage("An edge lacks IPv6 or IPv4. It is a note while another server serves those pools."),
    "forwarding-off": _outage("IP forwarding is off on an edge's uplink or tunnel."),
    "on-link": Problem("A pool in the uplink's subnet needs `proxyNeighbors`, so that the edge answers ARP or NDP."),
    "lost": Problem("Replies, or requests to a service that replied in the last hour, enter the host and none leaves."),
    "too-big": _note("UDP datagrams exceed the tunnel's MTU. Only the notes show this."),
    "unchecked": Problem("The checks themselves fail."),
    "no-route": Problem("A gateway has no default route, so its own services cannot reply.", breaks=_CLIENTS),
    "lan-route": Problem("Another route, such as a VPN's, hides a gateway's LAN.", breaks=(Part.LAN, *_CLIENTS)),
    "published-range": _outage("A forward leads into a container's port range from another port number."),
    "target-refused": _outage("The gateway does not allow a forward's target (docs/firewall.md#allowed-targets)."),
    "return-route": _outage("A service does not reply via the session address (docs/client-addresses.md#the-check)."),
    "outdated-script": _note("A host routes only the replies of a UDP port (docs/client-addresses.md#the-check)."),
    "outbound-route": Problem("An outbound host does not route via the session address (docs/outbound.md)."),
    "outbound-source": Problem("An outbound source is a gateway, or is listed in two pools."),
    "outbound-pods": Problem("A gateway cannot route pods' outbound traffic (docs/services.md#outbound-traffic)."),
    "session-address-refused": Problem("A backend ignores the session address, so it is served without it."),
    "session-address-taken": Problem("Another device answers for a session address."),
    "session-address-conflict": Problem("Another device keeps announcing a session address."),
    "connections-unprotected": Problem("TCP connections predate the session address, or end at the pool address."),
    "backend-unreachable": Problem("A standby has no route to a backend."),
    "owner-notices-missing": Problem("A stateless filter drops owner notices, or an edge or leader runs 0.2.0."),
    "kube-proxy": Problem("kube-proxy has not programmed a gateway's Services.", breaks=(Part.FORWARDING,)),
    "pods": Problem("The ready pods of a node do not answer a gateway.", breaks=(Part.FORWARDING,)),
    "cni-unattached": _outage("The CNI plugin has no eBPF program on a tunnel.", breaks=(Part.FORWARDING,)),
    "cni-marks": Problem("The CNI plugin uses bits of `marks.mask`."),
    "pod-mtu": Problem("The CNI plugin has derived the pods' MTU from that of the tunnels."),
}
"""By the `kind` of a `PathFault`. OUTAGE applies only if the fault is `certain`."""

WARNINGS = {
    "certificate": _note("A certificate expires soon, or has expired."),
    "renewal": _note("A unit that renews certificates is off."),
    "cluster-keys": _note("A Kubernetes cluster has lost its keys, or the server refuses them (docs/gitops.md)."),
    "conntrack": _note("The conntrack table is filling up."),
    "clients": _note("Clients put the conntrack table under pressure, or cannot be limited (docs/busy-clients.md)."),
    "disk": _note("A disk is running out of space or inodes."),
    "etcd-quota": _note("etcd's database is approaching its quota."),
    "nat-conflict": _note("An exposed port takes the clients of another program's NAT rule."),
    "reply-mtu": _note("A gateway cannot keep the tunnel's MTU for Cilium's replies (docs/reference/mtu.md)."),
    "shared-files": _note("A server cannot keep its files in sync with the others (docs/server-files.md)."),
    "dns": _note("A server cannot update DNS records (docs/dns.md)."),
    "notifications": _note("A server cannot notify a receiver."),
}
"""By the `kind` of a `HostWarning`. An `urgent` one also gives the reason HostWarning."""

NOT_READY = {
    "HeartbeatLate": Problem("Its agent's heartbeat is stale or has expired."),
    "ProbesFailing": Problem("It does not answer an edge's probes."),
    "ProbesSettling": Problem("It has not answered enough probes since its last fault.", transient=True),
    "NoReport": Problem("Its agent has not reported."),
    "PreconditionsUnmet": Problem("One of its preconditions fails, or has not been checked yet."),
    "NoEdge": Problem("No edge agent sends heartbeats."),
    "SessionDown": Problem("Its BGP or BFD session with an edge is not up.", transient=True),
    "Impaired": Problem("It passes small probes, but fails something that clients need."),
    "LanLost": Problem("The hosts on its LAN do not answer."),
    "Drained": Problem("It is drained."),
    "ShuttingDown": Problem("Its agent is stopping."),
    "Flapping": Problem("It has failed repeatedly."),
    "HealthCheckNotPassing": Problem("A pool's health check does not pass on it."),
    "NotForwarding": Problem("A fault on it blocks a pool's traffic."),
}
"""Why a gateway cannot take a pool, by `NotReady`."""

_RESTORED = "find what removes them (another routing daemon?); the agent restores them"
PRECONDITIONS = {
    "tunnel-known": Problem(
        "The gateway knows no tunnel yet.",
        "check that an EdgeGateway selects this gateway, and that 'bgplb status' on the edge lists it",
    ),
    "marks": Problem("There are too few marks for the edges.", "give marks.mask more bits, on edge and gateways alike"),
    "forwarding": Problem(
        "IP forwarding is off.", "find what turns it off (grep -r forward /etc/sysctl.d); the agent turns it on again"
    ),
    "ipv6": Problem(
        "IPv6 is disabled.",
        "set net.ipv6.conf.all.disable_ipv6=0 and net.ipv6.conf.default.disable_ipv6=0, also in /etc/sysctl.d",
    ),
    "tunnels": Problem("A tunnel is down or has the wrong MTU.", "{log} shows why; the agent retries automatically"),
    "egress": Problem(
        "Routes or sysctls for egress are missing.",
        "use a kernel with SRv6 and VRF (CONFIG_IPV6_SEG6_LWTUNNEL, CONFIG_NET_VRF), such as Debian's",
    ),
    "fabric-mtu": Problem(
        "The fabric does not carry packets of `egress.mtu`.",
        "set that MTU on every interface in the path, or lower egress.mtu on nodes and gateways alike",
    ),
    "connections": Problem(
        "Conntrack sync is incomplete.", "if this persists, check that the gateways reach each other on TCP port 3780"
    ),
    "answer-routes": Problem("Routes of the return path are missing.", _RESTORED),
    "answer-rules": Problem("Policy rules of the return path are missing.", _RESTORED),
    "nft": Problem(
        "The nft rules were changed.", "find what flushes the rules (a firewall's restart?); the agent restores them"
    ),
    "foreign-marks": Problem(
        "Another program's rule uses bgplb's marks.", "run the command shown above; bgplb leaves foreign rules alone"
    ),
    "ipvs-answers": Problem("IPVS misroutes replies.", "sysctl net.ipv4.vs.snat_reroute=1, also in /etc/sysctl.d"),
    "lan-reverse-path": Problem("`rp_filter` drops replies.", "set the value shown above, also in /etc/sysctl.d"),
    "store-loss": Problem("`lease.ttl_ms` is too short for `onStoreLoss: withdraw`.", "change one of the two settings"),
    "lan-address": Problem("The LAN address is missing.", "correct lan.address in node-agent.yaml, or the interface"),
    "bird": Problem("The agent cannot reach or configure BIRD.", "{restart_bird}; {bird_log} shows why"),
    "kernel": Problem("The agent cannot read the kernel's state.", "{log} shows more"),
}
"""By the `name` of a gateway's `Precondition`."""


def condition_problem(kind: str, reason: str = "") -> Problem:
    """Return the entry for a pool's condition of this type and reason."""
    return CONDITIONS.get(f"{kind}/{reason}") or CONDITIONS.get(kind, UNLISTED)


def default_fix(layer: Layer, host: str) -> str:
    """Return the fix for a problem that has none of its own."""
    if layer is Layer.DEAD_GATEWAY:
        return f"check the power and uplink of {host}, then run 'bgplb doctor' there; {_OR_REMOVE.format(host=host)}"
    return LAYER_FIXES.get(layer) or f"run 'bgplb doctor' on {host}"
