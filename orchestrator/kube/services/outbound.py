"""Chooses the pods whose internet traffic leaves from their Service's address, and explains each refusal. No I/O."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from ipaddress import ip_network

from fsm.overlap import span
from fsm.records import PoolSpec
from fsm.records.outbound import MAX_SOURCES, SourceNat
from fsm.text import name_list, printable
from orchestrator.kube.api.resources import Json
from orchestrator.kube.inputs.pods import AGENT_NAMESPACE, AGENT_SET, Pod, PodIndex
from orchestrator.kube.services.port_claims import PoolMember
from orchestrator.kube.services.service import OUTBOUND_VALUES
from orchestrator.kube.services.service_annotations import Reason

NOT_ENABLED = "bgplb may not read pods; set outboundServices.enabled in the Helm chart"


@dataclass(frozen=True, slots=True)
class PodView:
    """What is known of the cluster's pods and agents. `index` is None until the pods have been listed."""

    index: PodIndex | None = None
    error: str = ""
    """Why they cannot be listed."""
    steers: Callable[[str], bool] = lambda _: True
    """Whether a gateway has a running agent that knows outbound pods."""


@dataclass(slots=True)
class Sources:
    """The sources by pool, and the refusals by (pool, NAMESPACE/NAME)."""

    listed: dict[str, list[SourceNat]] = field(default_factory=dict)
    denied: dict[tuple[str, str], list[Reason]] = field(default_factory=dict)


def assign_sources(
    members: Iterable[PoolMember],
    pods: PodView,
    gateways: Mapping[str, Collection[str]],
    stored: Mapping[str, PoolSpec],
) -> Sources:
    """Give each pod to the oldest annotated Service that selects it. `gateways` is by EdgeGateway.

    While the pods are unknown, a Service keeps the sources that the `stored` spec has for its addresses.
    """
    result, taken = Sources(), dict[str, tuple[str, str]]()
    agents = pods.index.agent_nodes() if pods.index is not None else set()
    for member in sorted(members, key=lambda each: (each.seniority, each.pool.name)):
        pool = member.pool
        listed = result.listed.setdefault(pool.name, [])
        reasons = result.denied[pool.name, member.service.key] = list(_refusals(member))
        if reasons:
            continue
        if pods.index is None:
            before = stored[pool.name].services if pool.name in stored else None
            listed += (x for x in (before.outbound if before else ()) if x.to in member.addresses and x not in listed)
            reasons += [("OutboundPodsUnknown", pods.error)] if pods.error else []
            continue
        nodes, first_of = set[str](), dict[str, str]()
        for pod in pods.index.selected(member.service.metadata.namespace, member.service.selector):
            for reason, text in _add_pod(member, pod, pods.index, listed, taken, nodes):
                first_of.setdefault(reason, text)
        own = gateways.get(pool.gateway_ref, ())
        reasons += first_of.items()
        if unsteered := [node for node in nodes if node in own and not pods.steers(node)]:
            text = f"pods are on {name_list(unsteered)}, whose node agent is not running"
            reasons.append(("OutboundAgentMissing", text))
        if unsteered := [node for node in nodes if node not in own and node not in agents]:
            text = f"pods are on {name_list(unsteered)}, where the DaemonSet {AGENT_NAMESPACE}/{AGENT_SET}"
            reasons.append(("OutboundAgentMissing", f"{text} has no ready pod; its log gives the reason"))
    for listed in result.listed.values():  # another Service may serve a pod's other IP version
        listed[:] = (replace(each, refused="") if each.refused in taken else each for each in listed)
    return result


def _refusals(member: PoolMember) -> Iterator[Reason]:
    service, outbound = member.service, member.pool.outbound
    if service.outbound not in OUTBOUND_VALUES:
        text = f"the annotation outbound must be true, false, IPv4 or IPv6; got '{printable(service.outbound or '')}'"
        yield "OutboundInvalid", text
    elif outbound is None or not outbound.services:
        yield "OutboundNotAllowed", f"EIPPool {member.pool.name} does not set spec.outbound.allowServices"
    elif not service.selector:
        yield "OutboundNoSelector", "outbound traffic needs a Service with a selector of at most 64 labels"


def _add_pod(
    member: PoolMember,
    pod: Pod,
    index: PodIndex,
    listed: list[SourceNat],
    taken: dict[str, tuple[str, str]],
    nodes: set[str],
) -> Iterator[Reason]:
    """List the pod's addresses, and yield why any is left out. `taken` has the (Service, address) of listed ones."""
    pool, service, name = member.pool, member.service, f"pod {pod.metadata.name}"
    room = MAX_SOURCES - len(pool.outbound.hosts if pool.outbound else ())
    if pod.host_network:
        yield "OutboundHostNetwork", f"{name} uses the host's network, so its traffic keeps the node's address"
    versions = OUTBOUND_VALUES[service.outbound or ""]
    asked = [each for each in pod.addresses if span(each)[0] in versions and index.has_address(pod, each)]
    served = {span(each)[0] for each in member.addresses} & {span(each)[0] for each in pool.session_addresses}
    steerable = [each for each in asked if span(each)[0] in served]
    refused = next((each for each in asked if each not in steerable), "")
    for address in steerable or asked:
        version = span(address)[0]
        to = next((each for each in member.addresses if span(each)[0] == version), "")
        if not steerable:
            lacks = f"EIPPool {pool.name} has no IPv{version} session address" if to else "the Service has none"
            yield "OutboundFamilyMissing", f"{name} has an IPv{version} address, but {lacks}"
        elif address in taken and taken[address][1] != to:
            yield "OutboundPodTaken", f"{name} leaves from the address of the older Service {taken[address][0]}"
        elif address not in taken and len(listed) >= room:
            yield "OutboundTooManyPods", f"EIPPool {pool.name} has reached its limit of {MAX_SOURCES} outbound sources"
        else:
            nodes.add(pod.node)
            if address not in taken:
                taken[address] = service.key, to
                listed.append(SourceNat(str(ip_network(address)), to, node=pod.node, refused=refused))


def worker_status(pool: PoolSpec, gateways: Collection[str]) -> Json:
    """Return the pool's `status.outbound`, from which the outbound agents work; empty if they have nothing to do."""
    elsewhere = (each for each in pool.outbound_sources if each.node and each.node not in gateways)
    pods = [
        {"address": each.source.partition("/")[0], "node": each.node}
        | ({"refused": each.refused} if each.refused else {})
        for each in elsewhere
    ]
    if not pods or pool.outbound is None or pool.deleted:
        return {}
    return {"nextHops": list(pool.session_addresses), "excluded": list(pool.outbound.excluded), "pods": pods}
