"""The declarative description of a lab: hosts with their links, addresses, files and services, and what to probe.

`standard.py` builds the topology of `bgplb lab up`. Derive variants with `dataclasses.replace`, and look hosts up by
role instead of hard-coding their names.
"""

import sys
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path

from bgplb_lab.conditions import IDEAL, Conditions

from fsm.types import PROFILES
from orchestrator import verify

FABRIC = "fabric"
"""The host that contains all bridges."""
MANAGEMENT, LAN = "mgmt", "cluster-lan"
"""Bridges that faults refer to by name: the management network (etcd) and the LAN of gateways and workers."""

BGPLB_BIRD_FOLDER = "/run/bgplb/bird"
BGPLB_BIRD_SOCKET = "/run/bgplb/bird.ctl"
OPERATOR_BIRD_SOCKET = "/run/bird/bird.ctl"


class Role(StrEnum):
    """A host's function. Faults, credentials and observers select hosts by role."""

    FABRIC = "fabric"
    ETCD = "etcd"
    ORCHESTRATOR = "orchestrator"
    EDGE = "edge"
    GATEWAY = "gateway"
    NAT_BOX = "nat-box"
    TRANSIT = "transit"
    CLIENT = "client"
    WORKER = "worker"
    CONTROL_PLANE = "control-plane"
    ROUTER = "router"
    COMPUTE = "compute"
    TENANT = "tenant"


class Profile(StrEnum):
    """BFD timer preset: the manifests' `failover.profile`."""

    FAST = "fast"
    LAN = "lan"
    WAN = "wan"

    @property
    def interval_ms(self) -> int:
        """The interval between BFD control packets in this profile, in milliseconds."""
        return PROFILES[self.value].interval_ms

    @property
    def detection_ms(self) -> int:
        """BFD's detection time: interval times multiplier, in milliseconds (RFC 5880 section 6.8.4)."""
        return self.interval_ms * PROFILES[self.value].multiplier


class ProxyMode(StrEnum):
    """kube-proxy's mode."""

    NFTABLES = "nftables"
    IPTABLES = "iptables"
    IPVS = "ipvs"


class Cni(StrEnum):
    """The CNI plugin that real nodes imitate."""

    FLANNEL = "flannel"
    CALICO_EBPF = "calico-ebpf"
    CILIUM = "cilium"
    AUTODETECT = "autodetect"


class Auth(StrEnum):
    """How daemons authenticate to etcd. Any method but NONE enables TLS and access control."""

    NONE = "none"
    CERTIFICATE = "certificate"
    PASSWORD = "password"  # noqa: S105 a method name, not a secret

    def url(self, address: str, port: int) -> str:
        """Return an etcd URL, with https if authentication is enabled."""
        return f"{'http' if self is Auth.NONE else 'https'}://{address}:{port}"


@dataclass(frozen=True)
class Port:
    """A host's interface. Its veth peer, named after the host and the interface, is a port of `bridge`.

    `underlay`: tunnels run over it. `mtu`: bytes of the largest packet. `segment`: the bridge that it is plugged into
    instead, if an emulated uplink lies between it and `bridge`.
    """

    name: str
    bridge: str
    addresses: tuple[str, ...]
    underlay: bool = False
    mtu: int = 1500
    segment: str = ""


@dataclass(frozen=True)
class Service:
    """A program supervised by the host's init. With `restart_after_s` None it runs once.

    `nice` corresponds to Nice= in its systemd unit and is inherited by its children. The host's later services
    start only once a `blocking` one has ended, as after a unit with Type=oneshot.
    """

    name: str
    argv: tuple[str, ...]
    restart_after_s: float | None = 1.0
    daemon_of_ours: bool = False
    nice: int = 0
    blocking: bool = False

    @property
    def command(self) -> tuple[str, ...]:
        """The command line with its nice value applied. `nice` execs the program, so the PID stays the same."""
        return self.argv if self.nice == 0 else ("nice", "-n", str(self.nice), *self.argv)


@dataclass(frozen=True)
class Host:
    """A lab host. A power cut takes `ports` down in order, so the underlay comes first.

    `files`: configuration in /etc by relative path, without secrets. `endpoints`: an edge's WireGuard endpoint
    addresses.
    """

    name: str
    role: Role
    ports: tuple[Port, ...] = ()
    routes: tuple[str, ...] = ()
    sysctls: dict[str, str] = field(default_factory=dict)
    services: tuple[Service, ...] = ()
    nft: str = ""
    extra_addresses: tuple[str, ...] = ()
    files: dict[str, str] = field(default_factory=dict)
    endpoints: tuple[str, ...] = ()

    @property
    def management(self) -> str:
        """The host's management address; raises StopIteration if it has none."""
        return next(port.addresses[0].split("/")[0] for port in self.ports if port.bridge == MANAGEMENT)


@dataclass(frozen=True)
class Topology:
    """A complete lab. `machines` are in start order, with the bridges' namespace and etcd first.

    `manifests`: files shared by all orchestrators. `services`: probe targets, keyed by IP version and edge. `pool`,
    `prefixes`: the pool under test. `unmanaged`: a prefix outside bgplb's control, whose withdrawal at the edge shows
    BFD's detection time. `probed`: the prefix that each gateway announces while its BGP session is up. `pinned`:
    programs needed from `deploy/setup/pinned.py`. `taps`: the link emulators' tap devices, each with its bridge.
    `kubelets`: the hosts that are real Kubernetes nodes. With any, orchestrators and node agents run in pods.
    """

    machines: dict[str, Host]
    auth: Auth = Auth.NONE
    profile: Profile = Profile.FAST
    manifests: dict[str, str] = field(default_factory=dict)
    services: dict[str, str] = field(default_factory=dict)
    pool: str = ""
    prefixes: tuple[str, ...] = ()
    unmanaged: str = ""
    probed: dict[str, str] = field(default_factory=dict)
    pinned: tuple[str, ...] = ()
    network: Conditions = IDEAL
    taps: dict[str, str] = field(default_factory=dict)
    kubelets: tuple[str, ...] = ()
    proxy_mode: ProxyMode = ProxyMode.NFTABLES
    cni: Cni = Cni.FLANNEL

    def with_role(self, *roles: Role) -> tuple[str, ...]:
        """Names of the hosts with these roles, grouped in the order of `roles`."""
        return tuple(name for role in roles for name, host in self.machines.items() if host.role is role)

    @property
    def edges(self) -> tuple[str, ...]:
        """Names of the edges."""
        return self.with_role(Role.EDGE)

    @property
    def gateways(self) -> tuple[str, ...]:
        """Names of the gateways."""
        return self.with_role(Role.GATEWAY)

    @property
    def orchestrators(self) -> tuple[str, ...]:
        """Names of the orchestrator hosts."""
        return self.with_role(Role.ORCHESTRATOR)

    @property
    def members(self) -> tuple[str, ...]:
        """Names of etcd's members."""
        return self.with_role(Role.ETCD)

    @property
    def etcd_urls(self) -> dict[str, str]:
        """The client URL of each etcd member."""
        return {name: self.auth.url(self.machines[name].management, 2379) for name in self.members}

    @property
    def bridges(self) -> tuple[str, ...]:
        """Names of the bridges that connect the hosts, one per link."""
        names = (port.bridge for host in self.machines.values() for port in host.ports)
        return tuple(dict.fromkeys((*names, *self.taps.values())))


@dataclass(frozen=True)
class Programs:
    """Paths of the Python interpreter, the `bgplb` command and the directory that contains `guest/`."""

    python: str
    bgplb: str
    scripts: str

    def script(self, name: str, *arguments: str) -> tuple[str, ...]:
        """Return the argument list that runs one of the lab's standard-library-only scripts."""
        in_product = name in ("echo_client", "tcp_connect")
        folder = Path(verify.__file__).parent if in_product else f"{self.scripts}/guest"
        return (self.python, "-I", "-S", f"{folder}/{name}.py", *arguments)


LOCAL_PROGRAMS = Programs(sys.executable, str(Path(sys.executable).parent / "bgplb"), str(Path(__file__).parent))
"""The program paths of the current Python environment."""
