"""The leader with agents that probe and flush: who is blamed for a broken path, and when an address is reused."""

from dataclasses import replace
from operator import attrgetter

import pytest

from fsm.egress.limits import limit_condition
from fsm.keys import DesiredKey
from fsm.pool.effects import Write
from fsm.records import (
    EgressReport,
    EgressRoute,
    GatewayEgress,
    NetworkGatewaySpec,
    TenantSlot,
)
from fsm.records.egress import NO_EGRESS, Collision
from orchestrator.leader import egress
from orchestrator.leader.transactions import Batch, chunks
from orchestrator.site.backup.archive import MAX_VALUE_BYTES
from orchestrator.status.egress import egress_notes
from orchestrator.store.egress import policy_view
from orchestrator.store.schema.records import encode
from tests.support.leader.model import KEYS
from tests.support.leader.policy_site import MAIL, ONE, WEB
from tests.support.leader.probing_site import GATEWAYS, NODES, ProbingSite, probing


async def test_each_node_gets_one_probe_order_however_many_tenants_it_has():
    site = await probing()
    before = [site.route(ONE, node) for node in NODES]
    await site.settle(WEB, MAIL)
    assert [site.route(ONE, node) for node in NODES] == before
    assert [each.name for each in before[0].probe.gateways] == list(GATEWAYS)
    snat = site.snat()
    assert len({*snat.probes, *snat.direct_probes}) == 4 and snat.tenants.keys() - snat.holders.keys() == {
        *snat.probes,
        *snat.direct_probes,
    }


async def test_a_new_policy_is_not_healthy_before_its_first_probe():
    site = ProbingSite()
    await site.settle()
    site.results = {"": None}
    await site.settle(WEB)
    assert site.status()[0] == "Installing"
    site.results = {}
    await site.settle(WEB)
    site.results = {"": None}  # as after a restart of the agent
    await site.settle(WEB)
    assert site.status()[0] == "ActiveHealthy"


async def test_a_broken_owner_loses_the_pool_only_to_a_standby_that_has_passed():
    site = await probing()
    owner, standby = site.owner(), site.standby()
    site.lost, site.results = {(node, owner) for node in NODES}, {standby: "doubtful"}
    await site.settle(WEB)
    assert (site.owner(), site.status()[0]) == (owner, "RouteFailed")
    site.results = {}
    await site.settle(WEB)
    assert (site.owner(), site.status()[0]) == (standby, "ActiveHealthy")
    assert any("does not forward tenants' IPv4 packets" in entry.cause for entry in site.history(ONE.pool))


@pytest.mark.parametrize(
    ("nodes", "everywhere", "results", "named"),
    [
        (["node-1"], True, {}, "check node-1's firewall"),
        (["node-1"], False, {}, "check node-1's firewall and its routes in the fabric"),
        (NODES, True, {}, "check the firewalls of both, the fabric"),
        ([], False, {"": "failing"}, "the fabric's route for the egressSID"),
    ],
    ids=["a node", "a node's path to the owner", "the fabric", "the egress SID"],
)
async def test_a_fault_that_is_not_the_owners_is_named_and_moves_nothing(nodes, everywhere, results, named):
    site = await probing()
    owner, epoch = site.owner(), site.machine(ONE.pool).epoch
    site.lost = {(node, gateway) for node in nodes for gateway in (GATEWAYS if everywhere else [owner])}
    site.results = results
    await site.settle(WEB)
    state, message = site.status()
    assert state == "RouteFailed" and named in message and owner in message
    assert site.machine(ONE.pool).epoch == epoch


async def test_a_nodes_own_fault_moves_nothing_when_the_other_nodes_agent_stops():
    site = await probing()
    site.lost = {("node-2", owner := site.owner())}
    await site.settle(WEB)
    site.restarting = {"node-1"}
    await site.settle(WEB)
    assert site.owner() == owner
    site.restarting, site.lost = set(), {(node, owner) for node in NODES}
    await site.settle(WEB)
    assert site.owner() != owner


async def test_replies_through_the_egress_sid_outrank_an_owners_unrouted_locator():
    site = await probing()
    site.results = {(owner := site.owner()): "failing"}
    await site.settle(WEB)
    assert (site.owner(), site.status()[0]) == (owner, "ActiveHealthy")


async def test_a_gateway_without_egress_is_no_last_resort():
    site = await probing()
    owner, standby = site.owner(), site.standby()
    site.declare("node", standby, NO_EGRESS)
    await site.settle(WEB)
    assert not site.machine(ONE.pool).plan
    assert not (await site.request("move", ONE.pool, standby)).accepted
    site.gateways[standby].agent = False
    site.expire("node", standby)
    site.gateways[owner].die()
    await site.settle(WEB)
    assert site.owner() != standby and site.machine(ONE.pool).state == "Stranded"


@pytest.mark.parametrize("frozen", [(), ("gw-b",)])
async def test_an_inner_address_is_reused_only_once_every_gateway_has_flushed_it(frozen):
    site = await probing()
    former = {site.route(WEB, node).inner for node in NODES}
    site.frozen = set(frozen)
    await site.settle()
    assert not site.replica.cache.egress_policies(), "a gateway that is down must not hold up a deletion"
    assert bool(site.snat().released) == bool(frozen)
    await site.settle(MAIL)
    now = {site.route(MAIL, node).inner for node in NODES}
    assert now.isdisjoint(former) if frozen else now == former
    site.frozen = set()
    await site.settle(MAIL)
    assert site.snat().released == ()


async def test_released_addresses_outlive_their_network_gateway():
    site = await probing()
    former, renamed = {site.route(WEB, node).inner for node in NODES}, replace(ONE, name="renamed")
    site.frozen = {"gw-b"}
    await site.settle(MAIL, gateway=renamed)
    await site.request("egress-reassign", MAIL.name, "renamed")
    await site.settle(MAIL, gateway=renamed)
    assert former.isdisjoint(site.route(MAIL, node).inner for node in NODES)
    site.frozen = set()
    await site.settle(MAIL, gateway=renamed)
    assert site.snat() is None


async def test_a_removal_is_confirmed_only_once_the_nodes_translations_are_gone():
    site = await probing()
    site.flushing = True
    await site.settle()
    assert site.status()[0] == "Terminating"


async def test_the_default_limit_only_warns_on_a_network_gateway_that_an_older_version_accepted():
    site = await probing()
    await site.settle(WEB, gateway=(manifest := replace(ONE, default_enforced=True)))
    assert site.route().connection_limit == 0
    assert any("set spec.maxConnectionsPerTenant" in note for note in egress_notes(site.replica.cache))
    site.frozen = {site.owner()}
    site.put(KEYS.observed("node", site.owner(), "egress", "node"), EgressReport(over_limit=("team/web",)))
    await site.settle(WEB, gateway=manifest)
    cache = site.replica.cache
    assert limit_condition(cache.egress_policies()[WEB.name], policy_view(cache))[0] == "LimitExceeded"
    for stated, expected in ((100, (100, 16_128)), (0, (0, 0)), (50_000, (50_000, 0)), (None, (8192, 16_128))):
        await site.settle(WEB, gateway=replace(manifest, max_connections=stated))
        route = site.read(KEYS.desired("node", "node-1", "tenant", WEB.name), EgressRoute)
        assert (route.connection_limit, route.ports) == expected


async def test_a_new_network_gateway_enforces_the_default_limit_and_notes_drops():
    site = await probing(
        gateway := NetworkGatewaySpec(ONE.name, ONE.pool, ONE.locator, ONE.inner, default_enforced=True)
    )
    assert site.route().connection_limit == 8192 and not list(egress_notes(site.replica.cache))
    site.limited = 8192
    await site.settle(WEB, gateway=gateway)
    (note,) = egress_notes(site.replica.cache)
    assert note.startswith("policy team/web: new connections were dropped") and site.status()[0] == "ActiveHealthy"


@pytest.mark.parametrize("on_gateway", [True, False])
async def test_status_names_the_policy_whose_esp_is_lost_and_stays_healthy(on_gateway):
    site = await probing(gateway := replace(ONE, max_connections=100))
    host, inner = site.owner() if on_gateway else "node-1", site.route().inner[0].partition("/")[0]

    async def notes_with(collision):
        site.collisions = {host: (collision,)}
        await site.settle(WEB, gateway=gateway)
        return list(egress_notes(site.replica.cache))

    assert await notes_with(Collision("10.255.0.1", "198.51.100.10", 50)) == [], "another tenant's"
    (note,) = await notes_with(Collision(inner, "240.0.0.1", 50))
    rival = f"behind NetworkGateway {ONE.name}" if on_gateway else "of this policy on node-1"
    assert note.startswith(f"policy team/web: its ESP packets to 240.0.0.1 are lost, because another machine {rival} ")
    assert site.status()[0] == "ActiveHealthy"


@pytest.mark.parametrize(
    ("nodes", "stated", "expected"), [(8, None, (4032, 8192)), (100, None, (1024, 8192)), (100, 9000, (9000, 9000))]
)
async def test_many_nodes_share_the_default_limit_but_not_a_stated_one(nodes, stated, expected):
    gateway = replace(ONE, max_connections=stated, default_enforced=True)
    view = replace(policy_view((await probing()).replica.cache), gateways={ONE.name: gateway})
    policy = replace(WEB, gateway=ONE.name, places={f"n{n}": TenantSlot(n, "2001:db8:c1:1::") for n in range(nodes)})
    assert attrgetter("connection_limit", "ports")(view.route(policy, "n0")) == expected


async def test_a_small_inner_prefix_is_left_to_the_tenants():
    site = await probing(replace(ONE, inner=("100.64.0.0/30",)))
    assert site.route(ONE) is None
    assert any("is not probed" in note for note in egress_notes(site.replica.cache))


@pytest.mark.parametrize("attachments", [100, 1000, 3000, 6000, 11_000])
def test_the_desired_state_of_many_gateways_is_split_to_fit_etcd_s_request_limit(attachments):
    inner = [x for n in range(attachments) for x in (f"100.64.{n // 250}.{n % 250}/32", f"fd00:0:0:1::{n:x}/128")]
    holders = dict.fromkeys(inner, "a-tenant-namespace/a-policy-name vpc-12345678/attachment-1 compute-node-01")
    snat = GatewayEgress("2001:db8::/48", (), (), dict.fromkeys(inner, "2001:db8:50c1:3e9::"), holders=holders)
    snat = egress._fitted(snat)
    batches = [Batch((Write(DesiredKey("node", f"gw-{n}", "egress", "one"), snat),)) for n in range(100)]

    assert max(map(len, chunks(batches))) * len(encode(snat)) < 1.5 * 2**20
    assert len(encode(snat)) < MAX_VALUE_BYTES - 1000, "a backup must take it too"
    assert list(snat.tenants) == inner
    assert (snat.holders == holders) == (attachments <= 3000)


async def test_a_full_record_loses_names_but_no_tenant_and_status_says_so(monkeypatch):
    site = await probing()
    assert not any("too many" in note for note in egress_notes(site.replica.cache))
    limit = len(encode(site.snat())) + 100
    monkeypatch.setattr(egress, "MAX_RECORD_BYTES", limit)
    await site.settle(WEB, MAIL)
    snat = site.snat()
    assert len(encode(snat)) <= limit and snat.holders
    assert {x for each in (WEB, MAIL) for node in NODES for x in site.route(each, node).inner} <= snat.tenants.keys()
    assert any(f"{ONE.name} has too many attachments" in note for note in egress_notes(site.replica.cache))


async def test_a_failed_spot_check_fails_only_its_policy_and_moves_nothing():
    site = await probing()
    await site.settle(WEB, MAIL)
    before, route = site.machine(ONE.pool), site.route(WEB, "node-2")
    address = route.inner[0].partition("/")[0]

    site.unanswered = {"node-1": (address,)}
    await site.settle(WEB, MAIL)
    assert site.status(WEB)[0] == "ActiveHealthy", "a node speaks only for its own addresses"

    site.unanswered = {"node-2": (address,)}
    await site.settle(WEB, MAIL)
    state, message = site.status(WEB)
    assert (state, site.status(MAIL)[0]) == ("RouteFailed", "ActiveHealthy")
    assert all(word in message for word in (address, "node-2", before.owner, "2001:db8:c1:1::"))
    assert (site.machine(ONE.pool).epoch, site.route(WEB, "node-2")) == (before.epoch, route)

    site.unanswered = {}
    await site.settle(WEB, MAIL)
    assert site.status(WEB)[0] == "ActiveHealthy"
