"""Reads the objects that show how a cluster's distribution and CNI plugin are configured."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field

import msgspec

from dataplane import nesting
from fsm.ports import Clock
from orchestrator.kube.api.client import Api, ApiError
from orchestrator.kube.api.informer import Lister
from orchestrator.kube.api.resources import GROUPS, NODES, SERVICES, Json, Metadata, Resource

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
