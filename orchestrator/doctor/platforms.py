"""Reads and checks the settings that bgplb needs from k3s, Talos, Calico and Cilium."""

import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_network
from itertools import pairwise

import msgspec

from dataplane import nesting
from dataplane.model import ADDRESS_HOLDER
from fsm.health import platform_settings as settings
from fsm.numbers import TUNNEL_RANGES
from fsm.ports import Clock
from fsm.text import name_list, printable
from orchestrator.doctor.finding import Finding, fail, ok, skipped, warn
from orchestrator.kube.api.client import Api, ApiError
from orchestrator.kube.api.informer import Lister
from orchestrator.kube.api.resources import GROUPS, NODES, SERVICES, Json, Metadata, Resource
from orchestrator.kube.inputs.nodes import ClusterNode, published_addresses
from orchestrator.manifests.groups import TunnelSettings

DAEMON_SETS = Resource("apps/v1", "DaemonSet", "daemonsets")
CONFIG_MAPS = Resource("v1", "ConfigMap", "configmaps")
FELIX = tuple(
    Resource(version, "FelixConfiguration", "felixconfigurations")
    for version in ("crd.projectcalico.org/v1", "projectcalico.org/v3")
)


class _Metadata(Metadata, frozen=True):
    annotations: dict[str, str] = msgspec.field(default_factory=dict)


class Item(msgspec.Struct, frozen=True):
    """An object of any kind."""

    metadata: _Metadata = _Metadata()
    spec: Json = {}
    status: Json = {}
    data: dict[str, str] = {}


class _WireGuard(msgspec.Struct, frozen=True):
    interface_prefix: str = "bgplb-"


class AgentSettings(msgspec.Struct, frozen=True):
    """The parts of the chart's `gateways.config` that a platform's settings must agree with."""

    wireguard: _WireGuard = _WireGuard()
    marks: Json = {}


@dataclass(slots=True)
class Platform:
    """What the API server shows of a cluster. Before bgplb is installed, its defaults apply."""

    nodes: Sequence[Item] = ()
    gateways: Sequence[str] = ()
    """The labelled nodes, or all if none is labelled."""
    groups: Sequence[Json] = ()
    """The EdgeGateways' specs."""
    agents: AgentSettings = field(default_factory=AgentSettings)
    calico: Json | None = None
    """The container calico-node."""
    felix: dict[str, Json] = field(default_factory=dict)
    services: Sequence[Item] = ()
    """Only read beside Calico."""
    cilium: dict[str, str] | None = None
    error: ApiError | None = None
    """Why the rest could not be read."""

    @property
    def tunnels(self) -> list[str]:
        """The names of a gateway's tunnel interfaces."""
        edges = max((len(group.get("edges", ())) for group in self.groups), default=1)
        return [f"{self.agents.wireguard.interface_prefix}e{number}" for number in range(edges)]


async def read_platform(api: Api, clock: Clock) -> Platform:
    """Read as much as the credentials allow. Distributions put the plugins into different namespaces."""

    async def read(resource: Resource, name: str = "") -> list[Item]:
        decode, selector = msgspec.json.Decoder(Item).decode, f"metadata.name={name}" if name else ""
        return await Lister(api, clock).read(resource, decode, selector)

    found, label = Platform(), f"{api.group}/gateway"
    try:
        found.nodes = await read(NODES)
        labelled = [node for node in found.nodes if node.metadata.labels.get(label) == "true"]
        found.gateways = [node.metadata.name for node in labelled or found.nodes]
        found.groups = [group.spec for group in await read(GROUPS)]
        for each in await read(CONFIG_MAPS.in_namespace("bgplb-nodes"), "gateway"):
            with suppress(msgspec.MsgspecError):  # the pods report it
                found.agents = nesting.decode(each.data.get("shared.yaml", "{}").encode(), AgentSettings)
        for daemons in await read(DAEMON_SETS):
            containers = {each["name"]: each for each in daemons.spec["template"]["spec"]["containers"]}
            if "calico-node" in containers:
                found.felix = {each.metadata.name: each.spec for each in await read(FELIX[0]) or await read(FELIX[1])}
                found.calico = containers["calico-node"]
            if "cilium-agent" in containers:
                for each in await read(CONFIG_MAPS.in_namespace(daemons.metadata.namespace), "cilium-config"):
                    found.cilium = each.data
        if found.calico is not None:
            found.services = await read(SERVICES)
    except ApiError as error:
        found.error = error
    return found


_K3S_ARGUMENTS = "k3s.io/node-args"
"""Includes the options from k3s' configuration files, with names and values as separate items."""
_DROPS_WIREGUARD = re.compile(r":(v3\.32\.[01])(?!\d)")
_TRUE = ("true", "t", "1", "yes", "y")


def check_platform(platform: Platform) -> Iterator[Finding]:
    """Yield a finding for each missing setting, and one for each recognised platform that misses none."""
    yield from _node_addresses(platform)
    for part, present, check in (
        ("k3s", any(_K3S_ARGUMENTS in node.metadata.annotations for node in platform.nodes), _k3s),
        ("Talos", any(map(_is_talos, platform.nodes)), _talos),
        ("Calico", platform.calico is not None, _calico),
        ("Cilium", platform.cilium is not None, _cilium),
    ):
        if present:
            yield from dict.fromkeys(check(platform)) or [ok(part, "it has the settings that bgplb needs")]


def _node_addresses(platform: Platform) -> Iterator[Finding]:
    """Only a warning, because the LAN may use a part of the range that no tunnel does. Status knows the exact ones."""
    for node in msgspec.convert(msgspec.to_builtins(platform.nodes), list[ClusterNode]):
        for program, published, fix in published_addresses(node):
            addresses = (each.partition("/")[0] for each in published)
            if taken := [printable(each) for each in addresses if _overlaps_tunnels(platform, [each])]:
                text = f"{program} uses {name_list(taken)} for {node.metadata.name}, in the range of bgplb's tunnels"
                yield warn("Node", text, f"if that is the LAN, change the EdgeGateway's `tunnel`; otherwise {fix}")


def _overlaps_tunnels(platform: Platform, prefixes: Iterable[str]) -> bool:
    tunnels = [group.get("tunnel", {}) for group in platform.groups or [{}]]
    ranges = [tunnel.get(family, default) for tunnel in tunnels for family, default in TUNNEL_RANGES.items()]
    with suppress(ValueError):
        return any(ip_network(prefix, False).overlaps(ip_network(each)) for prefix in prefixes for each in ranges)
    return False


def _k3s(platform: Platform) -> Iterator[Finding]:
    servers = {}
    for node in platform.nodes:
        with suppress(msgspec.MsgspecError):
            words = msgspec.json.decode(node.metadata.annotations.get(_K3S_ARGUMENTS, "[]"), type=list[str])
            if "server" in words:
                disabled = ",".join(value for option, value in pairwise(words) if option == "--disable")
                servers[node.metadata.name] = "servicelb" in _items(disabled)
    if not servers:
        yield skipped("k3s", "no Node is a server, so it is unknown whether ServiceLB is off", settings.K3S_SERVICELB)
    elif enabled := [name for name, off in servers.items() if not off]:
        text = f"ServiceLB is enabled on {name_list(enabled)}, and overwrites the addresses of Services"
        yield fail("k3s", text, settings.K3S_SERVICELB)


def _is_talos(node: Item) -> bool:
    return str(node.status.get("nodeInfo", {}).get("osImage", "")).startswith("Talos")


def _talos(platform: Platform) -> Iterator[Finding]:
    yield skipped("Talos", "the Kubernetes API does not show its ingress firewall", settings.TALOS_FIREWALL)
    low_marks = "mask" not in platform.agents.marks and (platform.calico, platform.cilium) != (None, None)
    if low_marks and len(platform.tunnels) > 1:
        yield warn("Talos", "the second edge's packet mark is the one that KubeSpan uses", settings.TALOS_MARKS)


def _calico(platform: Platform) -> Iterator[Finding]:
    container = platform.calico or {}
    env = {each["name"].upper(): each["value"] for each in container.get("env", ()) if each.get("value")}
    try:
        for family in ("IP", "IP6"):
            method = env.get(f"{family}_AUTODETECTION_METHOD", "")
            if env.get(family) != "none" and _detects_our_address(platform, method):
                text = f"its address detection, {printable(method)}, can take a tunnel address for the node's"
                yield fail("Calico", text, settings.CALICO_NODE_ADDRESS)
        overrides = {name.removeprefix("FELIX_"): value for name, value in env.items() if name.startswith("FELIX_")}
        for node in platform.gateways or [""]:
            stored = platform.felix.get("default", {}) | platform.felix.get(f"node.{node}", {})
            felix = {name.lower(): str(value) for name, value in (stored | overrides).items()}
            yield from _felix(platform, felix, container.get("image", ""))
    except re.error as error:  # Go's syntax has a few forms that Python's lacks
        yield skipped(
            "Calico", f"cannot evaluate the pattern {error.pattern!r}", "compare it with docs/guides/calico.md"
        )


def _detects_our_address(platform: Platform, method: str) -> bool:
    """Only these two methods ignore Calico's list of interfaces to skip, which covers `ADDRESS_HOLDER`."""
    kind, _, values = method.partition("=")
    if kind == "interface":
        return any(re.search(pattern, ADDRESS_HOLDER.name) for pattern in _items(values))
    return kind == "cidr" and _overlaps_tunnels(platform, _items(values))


def _felix(platform: Platform, felix: dict[str, str], image: str) -> Iterator[Finding]:
    def matched(field: str) -> set[str]:
        return {name for name in platform.tunnels if felix.get(field) and re.search(felix[field], name)}

    if tunnels := matched("mtuifacepattern"):
        yield warn("Calico", f"it can derive the pods' MTU from {name_list(tunnels)}", settings.CALICO_MTU)
    if felix.get("bpfenabled", "").lower() not in _TRUE:
        return
    if tunnels := set(platform.tunnels) - matched("bpfl3ifacepattern") - matched("bpfdataifacepattern"):
        text = f"its eBPF data plane does not attach to {name_list(tunnels)}, so clients reach no Service"
        yield fail("Calico", text, _for_tunnels(platform, settings.CALICO_TUNNELS))
    if names := [f"{x.metadata.namespace}/{x.metadata.name}" for x in platform.services if _has_range_of_all(x)]:
        text = f"with eBPF, a source range of /0 can drop all clients of {name_list(names)}"
        yield warn("Calico", text, settings.CALICO_RANGES)
    bases = [group.get("tunnel", {}).get("portBase", TunnelSettings().port_base) for group in platform.groups or [{}]]
    ours = {str(base + slot) for base in bases for slot in range(len(platform.gateways) or 1)}
    dropped = ours & {felix.get("wireguardlisteningport", "51820"), felix.get("wireguardlisteningportv6", "51821")}
    if dropped and (version := _DROPS_WIREGUARD.search(image)):
        yield fail("Calico", f"{version[1]} with eBPF drops tunnels to UDP port {min(dropped)}", settings.CALICO_PORT)


def _has_range_of_all(service: Item) -> bool:
    return any(each.strip().endswith("/0") for each in service.spec.get("loadBalancerSourceRanges", ()))


def _cilium(platform: Platform) -> Iterator[Finding]:
    config = platform.cilium or {}
    attached = {name for name in platform.tunnels if _cilium_selects(config, name)}
    if config.get("kube-proxy-replacement") not in ("true", "strict") and config.get("enable-node-port") != "true":
        return
    if tunnels := set(platform.tunnels) - attached:
        text = f"it does not attach to {name_list(tunnels)}, so clients reach no Service"
        yield fail("Cilium", text, _for_tunnels(platform, settings.CILIUM_TUNNELS))
    if (mode := config.get("bpf-lb-mode")) in ("dsr", "hybrid"):
        yield fail("Cilium", f"in {mode} mode, replies from other nodes bypass the tunnel", settings.CILIUM_DSR)
    if config.get("bpf-lb-acceleration") == "native":
        yield fail("Cilium", "its agent fails on a tunnel, which has no native XDP", settings.CILIUM_XDP)
    proxies = config.get("enable-gateway-api"), config.get("enable-ingress-controller")
    if config.get("enable-bpf-tproxy") == "true" and "true" in proxies:
        yield warn("Cilium", "its Gateway API and Ingress may lose traffic from tunnels", settings.CILIUM_TPROXY)


def _cilium_selects(config: dict[str, str], interface: str) -> bool:
    """The first entry of `devices` that matches decides: a final "+" is a wildcard, and a leading "!" excludes."""
    entries = _items(config.get("devices", ""))
    for entry in entries:
        name = entry.removeprefix("!")
        if interface == name or (name.endswith("+") and interface.startswith(name[:-1])):
            return name == entry
    return not entries or config.get("force-device-detection") == "true"


def _for_tunnels(platform: Platform, fix: str) -> str:
    return fix.replace("bgplb-", printable(platform.agents.wireguard.interface_prefix))


def _items(text: str) -> list[str]:
    return text.replace(",", " ").split()
