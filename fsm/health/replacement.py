"""What follows for gateways and pools if a CNI plugin replaces kube-proxy with eBPF programs."""

from collections.abc import Iterable, Iterator, Mapping

from fsm.records import Condition, NodeReport, PoolSpec
from fsm.records.cluster import Replacement
from fsm.text import name_list
from fsm.types import FRAGMENTS_DROPPED, Impairment

NAMES: Mapping[str, str] = {Replacement.CALICO: "Calico's eBPF data plane", Replacement.CILIUM: "Cilium"}
INTERFACES: Mapping[str, str] = {"bpfin.cali": Replacement.CALICO, "cilium_host": Replacement.CILIUM}
"""The plugins that can replace kube-proxy, by an interface of theirs."""
NOT_ATTACHED = "its CNI plugin has no program on its tunnels"
UNSUPPORTED = "UnsupportedByCni"
"""The condition that a pool or one of its Services asks for something that the plugin prevents."""
_PAGE = "see docs/reference/ebpf.md"
_CLIENT_HIDDEN = "ClientAddressHidden"
_ONE_EDGE = "RepliesUseOneEdge"


def plugin_of(report: NodeReport | None) -> str:
    return report.replacement.plugin if report is not None and report.replacement is not None else ""


def needs_no_kube_proxy(report: NodeReport | None) -> bool:
    """Return whether another gateway's kube-proxy rules, left from before the plugin, say nothing against this one.

    Cilium does not qualify: it also attaches programs while it relies on kube-proxy.
    """
    own = report.replacement if report is not None else None
    return own is not None and own.plugin == Replacement.CALICO and own.attached is not False


def find_impairments(own: NodeReport | None, others: Iterable[NodeReport]) -> dict[str, str]:
    """Return an impairment, message to code, if nothing translates a gateway's Services while another's plugin does.

    An agent that cannot tell is never impaired.
    """
    if own is None or own.replacement is None or own.replacement.attached is not False:
        return {}
    if own.cluster is None or own.cluster.kube_proxy is not False:
        return {}
    does_better = any(other.replacement is not None and other.replacement.attached for other in others)
    return {NOT_ATTACHED: Impairment.NO_KUBE_PROXY} if does_better else {}


def limit_conditions(spec: PoolSpec, plugin: str, edges: int, *, may_split: bool) -> list[Condition]:
    """Return the conditions that name what `plugin`, on the pool's owner, cannot do for a pool with so many edges."""
    if plugin not in NAMES or spec.deleted or spec.locator or spec.forwards:
        return []
    conditions = []
    if spec.without_assigned().session_addresses:  # a range is meant for the pools that can use it
        text = f"a power cut would break connections: sessionAddresses have no effect with {NAMES[plugin]}; {_PAGE}"
        conditions.append(Condition("FlowsUnprotected", "TranslatedInBpf", text))
    limits = [(reason, f"{name_list(names)}: {text}") for names, reason, text in _service_limits(spec, plugin, edges)]
    if plugin == Replacement.CILIUM and edges > 1 and (spec.per_edge or may_split):
        setting = "the failover PerEdge" if spec.per_edge else "failover.decidedBy: edges"
        limits.append((_ONE_EDGE, f"Cilium sends all replies to one edge, so {setting} may lose them"))
    if limits:
        conditions.append(Condition(UNSUPPORTED, limits[0][0], "; ".join([*(text for _, text in limits), _PAGE])))
    if plugin == Replacement.CALICO:
        text = f"{NAMES[plugin]} drops UDP replies above the tunnel's MTU, and IPv6 fragments; {_PAGE}"
        conditions.append(Condition(FRAGMENTS_DROPPED, "TranslatedInBpf", text))
    return conditions


def limits_of_service(key: str, spec: PoolSpec, plugin: str, edges: int) -> list[tuple[str, str]]:
    """Return (reason, message) for each thing that the Service NAMESPACE/NAME asks for and `plugin` prevents."""
    limits = _service_limits(spec, plugin, edges)
    return [(reason, f"{text}; {_PAGE}") for names, reason, text in limits if key in names]


def _service_limits(spec: PoolSpec, plugin: str, edges: int) -> Iterator[tuple[set[str], str, str]]:
    """Yield (Services, reason, message)."""
    if spec.services is None:
        return
    if plugin == Replacement.CALICO and spec.services.local:
        text = f"externalTrafficPolicy is Local, but with {NAMES[plugin]} pods see the gateway instead of the client"
        yield {each.name for each in spec.services.local}, _CLIENT_HIDDEN, text
    if plugin == Replacement.CILIUM and edges > 1 and spec.services.claims:
        text = "Cilium sends all replies to one edge, so shared ports work only there"
        yield {each.service for each in spec.services.claims}, _ONE_EDGE, text
