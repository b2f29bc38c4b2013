"""A leader that writes manifests to its store."""

from fsm.keys import SpecKey
from fsm.pool.effects import Write
from fsm.records import EdgeGatewaySpec, EdgeSpec, EgressPolicySpec, GatewayDrain, NetworkGatewaySpec, PoolSpec
from orchestrator.leader.intent import IntentReconciler
from orchestrator.store.cache import StoreCache
from orchestrator.store.schema.keys import DRAIN_KIND, Keys

A, B, C = "192.0.2.0/26", "192.0.2.64/26", "192.0.2.128/26"
WEB, MAIL = PoolSpec("web", "", (A,), "group"), PoolSpec("mail", "", (B,), "group")
GROUP = EdgeGatewaySpec("group", (EdgeSpec("edge-1", "203.0.113.1", 64512),), ("gw-a", "gw-b"), 64513)
KINDS = {
    PoolSpec: "EIPPool",
    EdgeGatewaySpec: "EdgeGateway",
    NetworkGatewaySpec: "NetworkGateway",
    EgressPolicySpec: "NetworkEgressPolicy",
    GatewayDrain: DRAIN_KIND,
}


def key(spec):
    return KINDS[type(spec)], spec.name


def put(spec):
    return Write(SpecKey(*key(spec)), spec)


def store(*content):
    """Return the leader's cache with these specs and writes."""
    cache = StoreCache(Keys("/bgplb/"), 3)
    cache.apply_committed([each if isinstance(each, Write) else put(each) for each in content], 1)
    return cache


def leader(*loads):
    keeper = IntentReconciler()
    for each in loads:
        keeper.submit(each)
    return keeper
