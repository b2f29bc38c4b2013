"""Builds Services, and finds the addresses that they use."""

from fsm.records import PoolSpec
from orchestrator.kube.api.resources import BasicMetadata
from orchestrator.kube.services.in_use import AddressesInUse
from orchestrator.kube.services.service import ADDRESSES_ANNOTATION, Service

POOL = PoolSpec("web", "192.0.2.0/24", ("192.0.2.0/29",), "group")
OLD, NEW = "192.0.2.0", "192.0.2.1"
PREFER = {"versions": (4, 6), "prefers_dual": True}
UDP, TCP = ({"sharing": 1, "ports": ((protocol, 53),)} for protocol in ("udp", "tcp"))


def service(name="shop", has="", pin="", **fields):
    fields |= {"asked": (pin,), "ours": frozenset({ADDRESSES_ANNOTATION})} if pin else {}
    return Service(BasicMetadata(name, "shops", name), "web", "web", addresses=frozenset(has.split()), **fields)


def using(**held: str) -> AddressesInUse:
    """Services of the namespace `shops` with their addresses."""
    used = AddressesInUse()
    for name, addresses in held.items():
        used.update(f"shops/{name}", frozenset(), frozenset(addresses.split()))
    return used
