"""An egress policy, and views of it in each state."""

from dataclasses import replace

from fsm.egress.core import settle
from fsm.egress.view import Attachments, InnerAddressAllocator, PolicyView, route_id
from fsm.keys import DesiredKey
from fsm.records import (
    Attachment,
    EgressPolicySpec,
    EgressReport,
    EgressRoute,
    NetworkGatewaySpec,
    PoolRecord,
    RetiredRoute,
    TenantSlot,
)

NOW, SID = 1234, "2001:db8:c1::"
GATEWAY = NetworkGatewaySpec("net", "out", "2001:db8:a1::/48", ("100.64.0.0/29", "fd64::/64"))
POOL = PoolRecord("out", "ActiveHealthy", "gw-a", seq=9)
MANIFEST = EgressPolicySpec("team.web", "vpc", "lan")
ACTIVE = replace(MANIFEST, state="ActiveHealthy", gateway="net", pool="out", places={"node-1": TenantSlot(0, SID)})
ROUTE = EgressRoute("vpc", "lan", GATEWAY.locator, ("100.64.0.1/32", "fd64::1/128"))
INSTALLED, OUTDATED = route_id("team.web", ROUTE), route_id("team.web", replace(ROUTE, locator="2001:db8:a2::/48"))
RETIRED = RetiredRoute("node-1", "net", 3, "vpc", "lan")
TERMINATING = replace(ACTIVE, state="Terminating", places={}, retired=(RETIRED,))


def node(route=INSTALLED, error="", **fields):
    return EgressReport((Attachment("vpc", "lan", SID, route, error),), **fields)


def view(*reports, gateway=GATEWAY, pool=POOL, published=ROUTE):
    """Return a view with the reports of node-1, node-2 and so on. None is a node that does not report."""
    return PolicyView(
        {gateway.name: gateway} if gateway else {},
        {pool.name: pool} if pool else {},
        Attachments({f"node-{number}": each for number, each in enumerate(reports, 1) if each}),
        {DesiredKey("node", "node-1", "tenant", "team.web"): published},
    )


def settled(policy, seen, manifest=MANIFEST):
    return settle(policy, manifest, seen, InnerAddressAllocator([policy], {}, None), NOW)
