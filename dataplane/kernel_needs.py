"""What each role needs of the kernel, the trials that find what is missing, and what that means for the user.

The trials run in a scratch network namespace, which has no name and ends with its descriptor, also if the process is
killed. Only the modules that they load remain.
"""

import errno
import os
import socket
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from pathlib import Path

from dataplane.diff import AddRoute, AddRule
from dataplane.errors import DataplaneError, KernelRefused
from dataplane.host.namespace import anonymous_namespace
from dataplane.host.sysctl import NET, Sysctls
from dataplane.model import TABLE_MAIN, Family, Link, Route, Rule
from dataplane.netlink.netlink import Netlink
from dataplane.netlink.transport import NETLINK_GENERIC, NETLINK_NETFILTER, NetlinkSocket
from dataplane.netlink.wire import DUMP
from dataplane.nft import features as nft
from dataplane.nft import features as nft_features
from dataplane.nft.features import CT, Feature
from dataplane.wireguard.kernel import family_id
from fsm.numbers import RouteTable, RulePriority

TUN_DEVICE = Path("/dev/net/tun")

WIREGUARD = Feature("WireGuard", "wireguard", "CONFIG_WIREGUARD", "tunnels")
TUN = Feature("TUN devices", "tun", "CONFIG_TUN", "tunnels")
VETH = Feature("veth", "veth", "CONFIG_VETH", "path probes")
RULES = Feature("policy routing", "", "CONFIG_IP_MULTIPLE_TABLES", "all forwarding")
IPV6_RULES = Feature("IPv6 policy routing", "", "CONFIG_IPV6_MULTIPLE_TABLES", "IPv6 pools")
CT_NETLINK = Feature(
    "ctnetlink",
    "nf_conntrack_netlink",
    "CONFIG_NF_CT_NETLINK",
    "'bgplb clients', ending old connections after a change, conntrack sync",
    base=CT,
)
SRV6 = Feature("SRv6", "", "CONFIG_IPV6_SEG6_LWTUNNEL", "egress")
REDUCED_SRV6 = Feature("SRv6's encap.red", "", "Linux 6.0", "egress", base=SRV6)
# These two are older than encap.red, and so are named only where a vendor has backported that alone.
LWTUNNEL_HOOKS = Feature("nf_hooks_lwtunnel", "", "Linux 6.0", "egress", base=REDUCED_SRV6)
VRF_DECAPSULATION = Feature("SRv6's End.DT46", "", "Linux 6.0", "egress", base=REDUCED_SRV6)
VRF = Feature("VRF", "vrf", "CONFIG_NET_VRF", "egress")
DUMMY = Feature("dummy interfaces", "dummy", "CONFIG_DUMMY", "egress")

_ABSENT = frozenset(
    {errno.EOPNOTSUPP, errno.EAFNOSUPPORT, errno.EPROTONOSUPPORT, errno.EINVAL, errno.ENODEV, errno.ENOENT}
)
"""How the kernel refuses what it does not know. Any other error leaves the question open."""
_CT_GET_CPU_STATS = 1 << 8 | 4
_TABLE = RouteTable.FIRST


@dataclass(frozen=True, slots=True)
class Outcome:
    """`missing` maps each feature that failed to the most basic one that did. `untried` has the reason for each."""

    missing: Mapping[Feature, Feature]
    untried: Mapping[Feature, str]


def has_wireguard() -> bool:
    """Whether the kernel has WireGuard. Asking for it loads the module, and needs no privilege."""
    with closing(NetlinkSocket(NETLINK_GENERIC)) as sock:
        try:
            family_id(sock)
        except KernelRefused:
            return False
    return True


async def try_features(features: Iterable[Feature], net_dir: Path = NET) -> Outcome:
    """Try features of this module and of nftables. `net_dir` is a writable mount of /proc/sys/net."""
    untried: dict[Feature, str] = {}
    with ExitStack() as stack:
        try:
            namespace, refusal = f"/proc/self/fd/{stack.enter_context(anonymous_namespace())}", ""
        except KernelRefused as error:  # nft's trials change nothing, so they can do without
            namespace, refusal = None, f"a network namespace cannot be created ({os.strerror(error.errno)})"
        scratch = _Scratch(namespace, net_dir)

        async def passes(feature: Feature) -> bool:
            try:
                if feature.trial:
                    return await nft_features.works(feature, namespace)
                if feature in (WIREGUARD, TUN):
                    return has_wireguard() if feature == WIREGUARD else _has_tun()
                if not refusal:
                    return await scratch.passes(feature)
                untried[feature] = refusal
            except (DataplaneError, OSError) as error:
                untried[feature] = str(error)
            return True

        try:
            return Outcome(await nft_features.causes(features, passes), untried)
        finally:
            await scratch.netlink.close()


def _has_tun() -> bool:
    try:
        os.close(os.open(TUN_DEVICE, os.O_RDWR | os.O_CLOEXEC))
    except OSError as error:
        if error.errno not in _ABSENT:
            raise
        return False
    return True


class _Scratch:
    """The trials that change a namespace. Each runs at most once in it."""

    def __init__(self, namespace: str | None, net_dir: Path) -> None:
        self._namespace = namespace
        self._sysctls = Sysctls(namespace, net_dir=net_dir)
        self.netlink = Netlink(namespace)

    async def passes(self, feature: Feature) -> bool:
        """Raises DataplaneError if the kernel's answer does not tell."""
        trials: dict[Feature, Callable[[], Awaitable[None]]] = {
            VETH: lambda: self.netlink.create_veth(Link("veth0", "veth", 1500, up=False), "veth1"),
            DUMMY: lambda: self.netlink.create_link("trial", "dummy"),
            VRF: self._vrf,
            RULES: lambda: self._rule("ipv4"),
            IPV6_RULES: lambda: self._rule("ipv6"),
            CT_NETLINK: self._conntrack_statistics,
            SRV6: lambda: self._route("2001:db8::1", "seg6local End.DX6"),
            REDUCED_SRV6: lambda: self._route("2001:db8::2", "seg6 2001:db8:1::"),
            VRF_DECAPSULATION: self._decapsulate_into_vrf,
            LWTUNNEL_HOOKS: self._find_lwtunnel_hooks,
        }
        try:
            await trials[feature]()
        except KernelRefused as error:
            if error.errno not in _ABSENT:
                raise
            return False
        return True

    async def _rule(self, family: Family) -> None:
        await self.netlink.apply(
            [AddRule(Rule(family, RulePriority.BY_MARK, _TABLE, fwmark=1, tcp=True, destination_port=1))]
        )

    async def _conntrack_statistics(self) -> None:
        with closing(NetlinkSocket(NETLINK_NETFILTER, self._namespace)) as sock:
            sock.ask(_CT_GET_CPU_STATS, bytes(4), {}, DUMP)

    async def _route(self, address: str, encap: str) -> None:
        """On a veth, because the kernel turns a route through lo into one that rejects."""
        link = Link("fabric0", "veth", 1500)
        if await self.netlink.link(link.name) is None:
            try:
                await self.netlink.create_veth(link, "fabric1")
            except KernelRefused as error:
                raise DataplaneError(str(error)) from error
        await self.netlink.apply([AddRoute(Route(address, TABLE_MAIN, link.name, encap=encap))])

    async def _vrf(self) -> None:
        if await self.netlink.link("vrf0") is None:
            await self.netlink.create_vrf("vrf0", _TABLE)

    async def _decapsulate_into_vrf(self) -> None:
        try:
            await self._vrf()
            self._sysctls.write("net.vrf.strict_mode", "1")
        except KernelRefused as error:
            raise DataplaneError(str(error)) from error
        await self._route("2001:db8::3", f"seg6local End.DT46 {_TABLE}")

    async def _find_lwtunnel_hooks(self) -> None:
        """It is only read: it applies to all namespaces, and cannot be turned off. Before 6.10 conntrack has it."""
        if not await nft_features.works(CT, self._namespace):
            raise DataplaneError("conntrack is missing")
        if not self._sysctls.read(["net.netfilter.nf_hooks_lwtunnel"]):
            raise KernelRefused(errno.ENOENT, "to read nf_hooks_lwtunnel")


def has_ipv6() -> bool:
    """False on a host that was built or booted without IPv6."""
    try:
        socket.socket(socket.AF_INET6, socket.SOCK_DGRAM).close()
    except OSError as error:
        return error.errno != errno.EAFNOSUPPORT
    return True


MODULES = Path("/lib/modules")
MODULES_DISABLED = Path("/proc/sys/kernel/modules_disabled")
"""Only a kernel that has loadable modules has this file."""


@dataclass(frozen=True, slots=True)
class Needs:
    """The features without which `role` cannot work at all, and the others, each with what needs it."""

    role: str
    required: tuple[Feature, ...]
    optional: Mapping[Feature, str] = field(default_factory=dict)


def _for_their_own_use(*features: Feature) -> dict[Feature, str]:
    return {each: each.needed_for for each in features}


_EXPOSE, _CHECKS, _KEEPING = "'bgplb expose'", "forwarding checks", "keeping connections in a planned move"
_NAT = nft.TABLES, nft.CT, nft.NAT_CHAINS, nft.NAT, nft.COUNTER
_SRV6 = SRV6, REDUCED_SRV6, LWTUNNEL_HOOKS, IPV6_RULES

EDGE = Needs(
    "an edge",
    (nft.TABLES, nft.COUNTER, RULES, WIREGUARD),
    {nft.CT: f"{_EXPOSE}, {_KEEPING}", nft.CT_MARK: _KEEPING}
    | dict.fromkeys((nft.NAT_CHAINS, nft.NAT), _EXPOSE)
    | {nft.FIB: f"{_EXPOSE}, --spread, {_CHECKS}, {_KEEPING}", nft.CT_COUNT: "--limit with a number"}
    | _for_their_own_use(nft.NAMED_COUNTER, nft.LIMIT, nft.JHASH, CT_NETLINK, IPV6_RULES),
)
GATEWAY = Needs(
    "a gateway",
    (*_NAT, nft.CT_MARK, RULES, VETH, WIREGUARD),
    dict.fromkeys((nft.NAMED_COUNTER, nft.LIMIT), f"{_CHECKS}, connection budgets")
    | {nft.FIB: "--to gateway, --keep-client-address for UDP, session addresses"}
    | {nft.CT_ZONE: "session addresses, outbound traffic of pods"}
    | _for_their_own_use(nft.MASQUERADE, CT_NETLINK, IPV6_RULES),
)
EGRESS = Needs("egress", (*_NAT, *_SRV6))
TENANTS = Needs(
    "a compute node",
    (*EGRESS.required, nft.CT_ZONE, VRF, VRF_DECAPSULATION, DUMMY),
    {nft.CT_COUNT: "tenants' connection limits"} | _for_their_own_use(VETH, CT_NETLINK),
)


def node_needs(*, compute: bool, egress: bool, tenants: bool) -> list[Needs]:
    """Return the needs of a compute node or of a gateway, which may carry `egress` and have `tenants` itself."""
    if compute:
        return [TENANTS]
    return [GATEWAY, *([TENANTS] if tenants else [EGRESS] if egress else [])]


@dataclass(frozen=True, slots=True)
class Lack:
    """A missing feature. `stops` are the roles that cannot work at all."""

    feature: Feature
    stops: tuple[Needs, ...]
    text: str
    fix: str


@dataclass(frozen=True, slots=True)
class Assessment:
    """What is missing, and a sentence about the features that could not be tried, if any."""

    lacks: tuple[Lack, ...]
    not_checked: str


async def assess(roles: Iterable[Needs], backend: str = "auto", net_dir: Path = NET) -> Assessment:
    """Try what the `roles` need with this WireGuard `backend`. `net_dir` is a writable mount of /proc/sys/net."""
    roles = list(roles)
    wanted = dict.fromkeys(feature for each in roles for feature in (*each.required, *each.optional))
    if not has_ipv6() and not any(IPV6_RULES in each.required for each in roles):
        wanted.pop(IPV6_RULES, None)  # the administrator's choice, which the agent reports if it matters
    tried = {each: _tunnels(backend) if each == WIREGUARD else each for each in wanted}
    outcome = await try_features(tried.values(), net_dir)
    cause_of = {each: outcome.missing[actual] for each, actual in tried.items() if actual in outcome.missing}
    lacks = (
        _lack(cause, {each for each in cause_of if cause_of[each] == cause}, roles, backend)
        for cause in dict.fromkeys(cause_of.values())
    )
    # A trial that needs a missing feature says nothing new.
    untried = {} if any(each in cause_of for role in roles for each in role.required) else outcome.untried
    names, reason = ", ".join(each.name for each in untried), next(iter(untried.values()), "")
    what = "the kernel's features" if set(untried) >= set(tried.values()) - {WIREGUARD, TUN} else names
    return Assessment(tuple(lacks), f"not checked: {what}, because {reason}" if untried else "")


def _tunnels(backend: str) -> Feature:
    in_kernel = backend == "kernel" or (backend == "auto" and has_wireguard())
    return WIREGUARD if in_kernel else TUN


def _lack(cause: Feature, failed: set[Feature], roles: list[Needs], backend: str) -> Lack:
    stops = tuple(each for each in roles if failed.intersection(each.required))
    text = nft.advice([WIREGUARD, cause] if cause == TUN and backend == "auto" else [cause])
    if stops:
        return Lack(cause, stops, f"{text}, which {stops[0].role} needs", remedy(cause))
    uses = (use for each in roles for feature, use in each.optional.items() if feature in failed)
    lost = dict.fromkeys(part for use in uses for part in use.split(", "))
    return Lack(cause, (), f"{text}, so this will not work: {', '.join(lost)}", remedy(cause))


def remedy(feature: Feature) -> str:
    """Return what the administrator can do about a missing feature."""
    if not feature.option.startswith("CONFIG_"):
        return f"boot {feature.option} or later"
    other_kernel, release = f"boot a kernel with {feature.option}, such as Debian's", os.uname().release
    if feature == TUN and not TUN_DEVICE.exists():
        return f"run 'modprobe wireguard' or 'modprobe tun' on the host, and give a container {TUN_DEVICE}"
    if not feature.module or not MODULES_DISABLED.exists():
        return other_kernel
    with suppress(OSError):
        if MODULES_DISABLED.read_text().strip() == "1":
            return f"kernel.modules_disabled is set: list {feature.module} in /etc/modules-load.d, and reboot"
        # A container sees no modules at all.
        if any(MODULES.glob("*/kernel")) and not (MODULES / release / "kernel").exists():
            return f"reboot: an upgrade has removed the modules of the running kernel, {release}"
    install = f"install the package with that module until 'modprobe {feature.module}' works"
    return f"reboot if the kernel was upgraded since the last boot; otherwise {install}, or {other_kernel}"
