"""A gateway's egress configuration, and a tenant's addresses."""

from dataclasses import replace

from fsm.records import EgressRoute, GatewayEgress
from orchestrator.config.egress import Egress, TenantNetwork

FABRIC = Egress(interface="eth1", router="2001:db8:f0::1", segments="2001:db8:5000::/36", locator="2001:db8:500a::/48")
ORDER = GatewayEgress("2001:db8:5001::/48", ("198.51.100.1/32",), ("10.200.0.0/24",), {})
LAN = TenantNetwork(vpc="vpc-1", name="lan", interface="tenant1", vrf="vrf1", table=1001)
INNER, PUBLIC, SERVER = "10.200.0.1", "198.51.100.1", "203.0.113.9"
ROUTE = EgressRoute("vpc-1", "lan", ORDER.locator, (f"{INNER}/32",))
SNAT = replace(ORDER, tenants={f"{INNER}/32": "2001:db8:50c1:3e9::"}, holders={f"{INNER}/32": "a/p vpc-1/lan n"})
