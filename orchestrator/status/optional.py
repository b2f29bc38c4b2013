"""Leaves the optional pools whose service is off out of a verdict. No I/O."""

from fsm.health.served import availability
from fsm.problems import FaultKind
from fsm.shards import pool_name
from fsm.types import NAME_OUTDATED, NAME_UNRESOLVED, NO_ENDPOINTS, SERVICE_DOWN, Probe
from orchestrator.status.document import FaultStatus, GatewayStatus, PoolStatus, RawStatus
from orchestrator.status.host_reasons import affected_pools
from orchestrator.status.shards import by_shard

SERVICE_OFF = {(SERVICE_DOWN, "PassingNowhere"), (NO_ENDPOINTS, "NoEndpointOnAnyGateway")}
"""Types and reasons of conditions. A service that works through another gateway is not off."""
_SYMPTOMS = {SERVICE_DOWN, NO_ENDPOINTS, "ServiceDegraded", "Impaired", "NoStandby", "FewStandbys", "DrainPending"}
_SYMPTOMS |= {NAME_OUTDATED, NAME_UNRESOLVED}
"""The conditions that a failing check can give, and those of a host whose DHCP lease has ended."""


def is_off(pool: PoolStatus) -> bool:
    """Whether a pool is optional, and only its own service keeps clients from it."""
    return pool.get("optional", False) and all(map(_lacks_only_its_service, by_shard([pool])))


def _lacks_only_its_service(pool: PoolStatus) -> bool:
    others = {x["type"]: x["message"] for x in pool["conditions"] if (x["type"], x["reason"]) not in SERVICE_OFF}
    is_down = any((x["type"], x["reason"]) in SERVICE_OFF for x in pool["conditions"])
    is_changing = pool.get("health_check") == Probe.DOUBTFUL
    rest = availability(pool["state"], pool["owner"], others, pool.get("owner_judgement") or "")
    return (is_down or is_changing) and rest.served


def pools_off(status: RawStatus) -> list[str]:
    return [pool["name"] for pool in status["pools"] if is_off(pool)]


def without_pools_off(status: RawStatus) -> RawStatus:
    return status | {"pools": [pool for pool in status["pools"] if not is_off(pool)]}


def as_if_on(status: RawStatus) -> RawStatus:
    """Return the status without what follows from these services being off. Their pools' other problems stay."""
    if not (off := set(pools_off(status))):
        return status

    def is_symptom(gateway: GatewayStatus, fault: FaultStatus) -> bool:
        is_silence = fault["kind"] == FaultKind.RETURN_ROUTE and not fault["certain"]
        pools = {pool_name(pool["name"]) for pool in affected_pools(status, gateway, fault)}
        return is_silence and pools <= off

    gateways = [x | {"faults": [f for f in x.get("faults", ()) if not is_symptom(x, f)]} for x in status["gateways"]]
    return status | {"pools": [_on(x) if x["name"] in off else x for x in status["pools"]], "gateways": gateways}


def _on(pool: PoolStatus) -> PoolStatus:
    conditions = [each for each in pool["conditions"] if each["type"] not in _SYMPTOMS]
    pool = pool | {"conditions": conditions, "health_check": str(Probe.PASSING)}
    return pool | {"shards": list(map(_on, pool["shards"]))} if "shards" in pool else pool
