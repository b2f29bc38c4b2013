"""Works out what a move takes along, and which connections a power cut of an owner resets and why. No I/O."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from fsm.health.availability import blocks
from fsm.pool.affinity import backend_of
from fsm.problems import FaultKind
from fsm.records import EdgeGatewaySpec, PathFault, PoolSpec
from fsm.records.forwarding import Forward, PortMapping, to_each_target
from fsm.shards import pool_name, shard_index
from fsm.types import FLOWS_UNPROTECTED, STABLE, SyncState
from orchestrator.status.document import GatewayStatus, PoolStatus
from orchestrator.status.names import address_of

MAX_PORTS = 12
"""The ports that a warning names for each cause."""


class Cause(NamedTuple):
    reason: str
    remedy: str


class Reset(NamedTuple):
    """The connections to `what`, such as a port and its target, that a failover of a pool or shard resets."""

    pool: str
    what: str
    cause: Cause


_QUIET = "choose a quiet moment; 'bgplb clients' shows who is connected"
_ON_GATEWAY = Cause(
    "they end at the service on the gateway itself, so no session address can keep them",
    f"run the service on another host of the LAN, or {_QUIET}",
)
_LOCAL_POD = Cause(
    "with externalTrafficPolicy: Local they end at a pod on the gateway, so no session address can keep them",
    f"use externalTrafficPolicy: Cluster and the pool's sessionAddresses, or {_QUIET}",
)
_NO_ADDRESS = "the pool has no session address, so the service would see its clients at another gateway's address"
_EXPOSED = Cause(_NO_ADDRESS, "'bgplb expose range RANGE --existing' keeps the connections that are opened after it")
_IN_MANIFEST = Cause(_NO_ADDRESS, "sessionAddresses in the pool's manifest keep the connections that are opened after")
_UNTRANSLATED = Cause(
    "the pool has no session address, so whatever the gateway translates or answers itself is unknown to the next",
    "sessionAddresses in the pool's manifest keep those that the gateway passes on to another host",
)
_SPREAD = Cause(
    "a spread pool cannot have a session address; only the clients of the named shard are affected",
    f"end the spread and give the pool a session address, or {_QUIET}",
)
_PER_EDGE = Cause(
    "a pool with failover: PerEdge cannot have a session address",
    f"use another failover mode and sessionAddresses, or {_QUIET}",
)
_OTHER_LAN = Cause(
    "the next gateway is on another LAN, and connections are kept only within one",
    f"add a gateway on the same LAN, or {_QUIET}",
)
_SYNC_REMEDY = "wait until conntrack sync works; see docs/design/conntrack-sync.md#peer-health"
_NOT_ABOUT_PEERS = {
    "TranslatedByIpvs": "see docs/design/conntrack-sync.md#peer-health",
    "TranslatedInBpf": _QUIET,
}
"""The remedy for each reason of FlowsUnprotected that holds for every target."""
SESSION_FAULTS = (
    FaultKind.SESSION_ADDRESS_TAKEN,
    FaultKind.SESSION_ADDRESS_REFUSED,
    FaultKind.SESSION_ADDRESS_CONFLICT,
)


@dataclass(frozen=True)
class Site:
    """What decides the effect of a move. `pools` has shards in the place of spread pools; `specs` is by pool."""

    pools: Sequence[PoolStatus] = ()
    gateways: Sequence[GatewayStatus] = ()
    specs: Mapping[str, PoolSpec] = field(default_factory=dict)
    lan_addresses: Mapping[str, str] = field(default_factory=dict)
    """By gateway."""
    groups: Mapping[str, EdgeGatewaySpec] = field(default_factory=dict)

    def alternatives(self, pool: PoolStatus) -> set[str]:
        """Return the gateways other than its owner that may hold the pool."""
        group = (each["name"] for each in self.gateways if each["group"] == pool["group"])
        return {name for name in pool.get("allowed_gateways", group) if name != pool["owner"]}

    def resets(self, pool: PoolStatus) -> list[Reset]:
        """Return what a failover between the pool's owner and its standby resets."""
        name, spec = pool["name"], self.specs.get(pool_name(pool["name"]))
        sessions = pool.get("session_addresses", ())
        is_synced = bool(sessions or (spec and spec.locator))
        group = self.groups.get(pool["group"] or "")
        is_far = group is not None and pool["standby"] in group.apart_from(pool["owner"] or "")
        sync = _OTHER_LAN if is_far else self._sync_fault(pool) if is_synced else None

        def passed_on(version: int | None, without: Cause) -> Cause | None:
            if is_far or any(version in (None, 6 if ":" in each else 4) for each in sessions):
                return sync or self._session_fault(pool)
            return _SPREAD if name != pool_name(name) else _PER_EDGE if spec and spec.per_edge else without

        found: list[tuple[str, Cause | None]] = [("all ports", passed_on(None, _UNTRANSLATED))]
        if spec is not None:
            found = []
            for forward in to_each_target(spec.forwards):
                unaided = (_EXPOSED if _is_exposed(spec) else _IN_MANIFEST) if forward.masquerade else _UNTRANSLATED
                cause = passed_on(forward.version, unaided) if forward.to else _ON_GATEWAY
                found += [(what, cause) for what in _paths(spec, forward)]
            local = {each.address: each.name for each in spec.services.local} if spec.services else {}
            found += [(f"the Service {each}", _LOCAL_POD) for each in dict.fromkeys(local.values())]
            unforwarded = [x for x in spec.port_mappings if not any(_leads_to(x, each) for each in spec.forwards)]
            for mapping in (each for each in unforwarded if each.to not in local):
                found.append((f"{mapping.label} -> {mapping.to}", passed_on(mapping.version, _UNTRANSLATED)))
            if _serves_whole_addresses(spec):
                found.append(("its other Services" if local else "all ports", passed_on(None, _UNTRANSLATED)))
            for source in dict.fromkeys(each.source for each in spec.outbound_sources):
                found.append((f"outbound from {source}", passed_on(None, _UNTRANSLATED)))
            if spec.locator:
                found.append(("tenants' egress", sync))
        return [Reset(name, what, cause) for what, cause in found if cause]

    def _gateway(self, name: str | None, pool: PoolStatus) -> GatewayStatus | None:
        return next((x for x in self.gateways if (x["name"], x["group"]) == (name, pool["group"])), None)

    def _sync_fault(self, pool: PoolStatus) -> Cause | None:
        """Return why the next owner would not know the pool's connections."""
        condition = next((each for each in pool["conditions"] if each["type"] == FLOWS_UNPROTECTED), None)
        if condition and (remedy := _NOT_ABOUT_PEERS.get(condition.get("reason", ""))):
            return Cause(condition["message"], remedy)
        old, new = self._gateway(pool["owner"], pool), self._gateway(pool["standby"], pool)
        fault = None
        if old is not None and new is not None:
            states = {_sync_state(old, new["name"]), _sync_state(new, old["name"])} - {SyncState.OK}
            if states:
                text = f"conntrack sync between {old['name']} and {new['name']} is {' and '.join(sorted(states))}"
                fault = Cause(text, _SYNC_REMEDY)
        return Cause(condition["message"], _SYNC_REMEDY) if condition else fault

    def _session_fault(self, pool: PoolStatus) -> Cause | None:
        """Return why connections do not use the session address, or could not go on using it."""
        kinds = (*SESSION_FAULTS, FaultKind.CONNECTIONS_UNPROTECTED, FaultKind.RULES_REFUSED)
        for gateway in filter(None, (self._gateway(x, pool) for x in (pool["owner"], pool["standby"]))):
            for fault in (each for each in gateway.get("faults", ()) if each["kind"] in kinds):
                if blocks(PathFault("", "", tuple(fault["prefixes"])), pool["prefixes"]):
                    return Cause(f"{gateway['name']} reports: {fault['detail']}", fault["fix"])
        return None

    def followers(self, pool: PoolStatus, target: str | None) -> list[PoolStatus]:
        """Return the pools that backend affinity moves along with this one, if they work on its new gateway."""

        def backend(each: PoolStatus) -> tuple[object, int] | None:
            spec = self.specs.get(pool_name(each["name"]))
            found = backend_of(spec) if spec is not None and not spec.manual else None
            return (found, shard_index(each["name"])) if found else None

        own = backend(pool)
        beside = (x for x in self.pools if x is not pool and x["owner"] == pool["owner"] and x["state"] in STABLE)
        others = (each for each in beside if own and backend(each) == own)
        return [each for each in others if self.alternatives(each) & ({target} if target else self.alternatives(pool))]

    def hosted_by(self, gateway: str) -> list[str]:
        """Return the forwarded ports whose service is at this gateway's own address, whichever gateway carries them."""
        address = self.lan_addresses.get(gateway)
        groups = {each["group"] for each in self.gateways if each["name"] == gateway}
        specs = (each for each in self.specs.values() if address and each.gateway_ref in groups and not each.deleted)
        specs = (each for each in specs if self._may_be_beside(each, gateway))
        forwards = ((spec, each) for spec in specs for each in to_each_target(spec.forwards))
        return [what for spec, each in forwards if self._address(spec, each) == address for what in _paths(spec, each)]

    def _address(self, spec: PoolSpec, forward: Forward) -> str:
        """Return a forward's target; for a name, the address that the pool's owner uses."""
        names = (x for pool in self.pools if pool_name(pool["name"]) == spec.name for x in pool.get("names", ()))
        return address_of(names, forward.to, forward.version) or forward.to

    def _may_be_beside(self, spec: PoolSpec, gateway: str) -> bool:
        """Whether the pool may use a gateway on the LAN of `gateway`. Another LAN's host may have the same address."""
        group = self.groups.get(spec.gateway_ref)
        allowed = next(
            (each.get("allowed_gateways") for each in self.pools if pool_name(each["name"]) == spec.name), None
        )
        return group is None or allowed is None or not group.apart_from(gateway).issuperset(allowed)


def describe(resets: Iterable[Reset]) -> Iterator[str]:
    """Yield a line for each of `resets`, at most MAX_PORTS of one cause, and then the cause with its remedy."""
    by_cause: dict[Cause, list[Reset]] = {}
    for each in resets:
        by_cause.setdefault(each.cause, []).append(each)
    for cause, group in by_cause.items():
        for each in group[:MAX_PORTS]:
            yield f"  {each.what} ({each.pool})"
        if len(group) > MAX_PORTS:
            yield f"  and {len(group) - MAX_PORTS} more"
        yield f"    why: {cause.reason}"
        yield f"    remedy: {cause.remedy}"


def _sync_state(gateway: GatewayStatus, peer: str) -> str:
    sync = gateway.get("conntrack_sync")
    return sync["peers"].get(peer, "off") if sync else "off"


def _is_exposed(spec: PoolSpec) -> bool:
    from orchestrator.manifests.exposures import is_editable  # slows the start

    return is_editable(spec)


def _serves_whole_addresses(spec: PoolSpec) -> bool:
    """Whether clients may reach ports of the pool that its spec does not name."""
    if spec.services and spec.services.local:
        return spec.services.mixed and not spec.port_mappings
    return not (spec.forwards or spec.port_mappings) and bool(spec.services or not (spec.outbound or spec.locator))


def _leads_to(mapping: PortMapping, forward: Forward) -> bool:
    same = (mapping.to, mapping.protocol) == (forward.address, forward.protocol)
    return same and mapping.port <= forward.end_port and forward.port <= mapping.end_port


def _paths(spec: PoolSpec, forward: Forward) -> list[str]:
    public = [each.label for each in spec.port_mappings if _leads_to(each, forward)] or [forward.label]
    return [f"{each} -> {forward.target}" for each in public]
