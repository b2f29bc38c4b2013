"""Pools with an exposed port, and what their gateways report about it."""

from dataclasses import replace

from fsm.health.gateway import GatewayView
from fsm.records import PoolSpec
from fsm.types import Health

SPEC = PoolSpec("web", "", ("192.0.2.0/26",), "group")


def gateway(name="gw-a", **fields):
    return replace(
        GatewayView(name, Health.HEALTHY, ready=True, usable=True, reachable=True, heartbeat_fresh=True), **fields
    )
