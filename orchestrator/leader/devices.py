"""Keeps in each EdgeGateway's spec which devices are its backends and which are not, for all its gateways to know."""

from collections.abc import Iterable, Iterator
from dataclasses import replace

from fsm.keys import SpecKey
from fsm.pool.desired import NODE
from fsm.pool.effects import Write
from fsm.problems import FaultKind
from fsm.records import EdgeGatewaySpec, NodeReport, Request
from fsm.records.backends import MAX_RULINGS, DeviceRuling, is_mac
from fsm.records.forwarding import to_each_target
from fsm.text import name_list
from orchestrator.store.cache import StoreCache
from orchestrator.store.schema.keys import EDGE_GATEWAY_KIND


def confirm(request: Request, cache: StoreCache) -> tuple[str, tuple[Write, ...]]:
    """Return the reply to a request that confirms the device `target` as the backend `subject`, and the writes.

    There are none if it is refused.
    """
    host, mac = request.subject, request.target or ""
    if not is_mac(mac):
        return f"{mac!r} is no MAC address", ()
    backends = {name: _backends(cache, name) for name in cache.groups()}
    groups = [group for name, group in cache.groups().items() if host in backends[name]]
    if not groups:
        return f"no port is forwarded to {host}; the backends are: {name_list(set().union(*backends.values()))}", ()
    writes = []
    for group in groups:
        others = (each for each in group.devices if (each.host, each.mac) != (host, mac))
        devices = (*others, DeviceRuling(host, mac, confirmed=True))[-MAX_RULINGS:]
        writes.append(Write(SpecKey(EDGE_GATEWAY_KIND, group.name), replace(group, devices=devices)))
    return f"the device {mac} may get the clients of {host}", tuple(writes)


def with_reported_devices(group: EdgeGatewaySpec, cache: StoreCache) -> EdgeGatewaySpec:
    """Add the strangers that the gateways report, and drop what concerns no backend any more.

    What was found on a LAN that has lost its name holds on all.
    """
    if not (rulings := (*group.devices, *_strangers(cache, group.gateways))):
        return group
    backends, lans = _backends(cache, group.name), {lan.name for lan in group.lans}
    confirmed = {(each.host, each.mac) for each in group.devices if each.confirmed}
    current = (x for x in rulings if x.host in backends and (x.confirmed or (x.host, x.mac) not in confirmed))
    devices = tuple(dict.fromkeys(x if x.lan in lans else replace(x, lan="") for x in current))[:MAX_RULINGS]
    return group if devices == group.devices else replace(group, devices=devices)


def _strangers(cache: StoreCache, gateways: Iterable[str]) -> Iterator[DeviceRuling]:
    """The subject of such a fault is HOST/MAC, followed by /LAN if the gateway knows that."""
    for report in (cache.reports.get((NODE, name)) for name in gateways):
        for fault in report.faults if isinstance(report, NodeReport) else ():
            host, mac, lan, *_ = f"{fault.subject}//".split("/")
            if fault.kind == FaultKind.BACKEND_TAKEN and is_mac(mac):
                yield DeviceRuling(host, mac, lan=lan)


def _backends(cache: StoreCache, group: str) -> set[str]:
    forwards = (each for pool in cache.pool_specs().values() if pool.gateway_ref == group for each in pool.forwards)
    return {each.to for each in to_each_target(forwards) if each.to}
