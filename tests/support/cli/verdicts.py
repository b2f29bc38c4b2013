"""Changes the records of a site, and reads its verdict."""

from dataclasses import replace

from fsm.egress.view import route_id
from fsm.records import (
    Attachment,
    EdgeReport,
    EgressPolicySpec,
    EgressReport,
    EgressRoute,
    GatewayObservation,
    NetworkGatewaySpec,
    PolicyTransition,
    PoolSpec,
    TenantSlot,
)
from fsm.types import PROBE_UNFIT_AFTER
from orchestrator.status.records import Reader
from tests.support.cli.fakes import KEYS, POOL, FakeSite
from tests.support.cli.fixtures import Run
from tests.support.cli.stored_site import items

UP = GatewayObservation("up", "passing", settled=True, full_size="passing", new_connections="passing")
DEAD = GatewayObservation("down", "failing", PROBE_UNFIT_AFTER)
NO_TCP = replace(UP, new_connections="failing")


def set_observations(on_stage: FakeSite, **gateways: GatewayObservation) -> None:
    """What the edge sees of gw-a and gw-b."""
    words = {name.replace("_", "-"): word for name, word in gateways.items()}
    on_stage.put(KEYS.host_report("edge", "edge-1"), EdgeReport("i", words, "up", 7))


def lines(bgplb: Run, *words: str) -> list[str]:
    """The output lines for an unhealthy site."""
    result = bgplb("status", *words)
    assert result.exit_code == 1
    return result.stdout.splitlines()


def confirmed_policy(fake_site: FakeSite) -> EgressPolicySpec:
    gateway = NetworkGatewaySpec("internet", POOL, "2001:db8:a1::/48", ("100.64.0.0/18",))
    entry = PolicyTransition(1, "Installing", "ActiveHealthy", "RouteConfirmed", "", 1, gateway.name, POOL)
    policy = EgressPolicySpec("team.web", "vpc-1", "lan", gateway.name, {"node-1": TenantSlot(0, "2001:db8:c1::")})
    policy = replace(policy, state=entry.to_state, pool=POOL, history=(entry,))
    route = route_id(policy.name, EgressRoute("vpc-1", "lan", gateway.locator, ("100.64.0.1/32",)))
    report = EgressReport((Attachment("vpc-1", "lan", "2001:db8:c1::", route),))
    fake_site.put(KEYS.spec("NetworkGateway", gateway.name), gateway)
    fake_site.put(KEYS.spec("NetworkEgressPolicy", policy.name), policy)
    fake_site.put(KEYS.observed("node", "node-1", "egress", "node"), report)
    return policy


def change_spec(on_stage: FakeSite, **changes: object) -> None:
    key = KEYS.spec("EIPPool", POOL)
    on_stage.put(key, replace(Reader(items(on_stage), KEYS).one(key, PoolSpec), **changes))
