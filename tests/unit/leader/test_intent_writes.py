"""Which specs the leader writes and deletes for its manifests. test_intent.py runs the whole leader."""

from dataclasses import astuple, replace

import pytest

from fsm.keys import AgentKey, DesiredKey, MachineKey, ObservedKey, ReportKey, SpecKey
from fsm.pool.effects import Write
from fsm.records import (
    TUNNEL_KNOWN,
    AgentRecord,
    EdgePoolReport,
    EdgeReport,
    EgressPolicySpec,
    GatewayDrain,
    GatewayObservation,
    Identity,
    LeaderStatus,
    NetworkGatewaySpec,
    NodeReport,
    PoolRecord,
    PoolSpec,
    Precondition,
    TenantSlot,
    TunnelConfig,
)
from fsm.records.address_lists import Ranges
from fsm.records.lans import Home, Lan
from orchestrator.config.problems import Problem
from orchestrator.leader.intent import (
    IntentReconciler,
    departed_agent_writes,
    finished_deletions,
    identity_writes,
    obsolete_config_keys,
)
from orchestrator.manifests.loader import Intent
from orchestrator.manifests.removals import PendingRemoval
from orchestrator.manifests.skipped import RETAINED_MESSAGE, Skipped
from orchestrator.store.cache import Job
from orchestrator.store.schema.keys import IDENTITY_KIND, LEADER_STATUS_KIND
from tests.unit.leader.intent import GROUP, KINDS, MAIL, WEB, A, B, C, key, leader, put, store

STORED_GROUP = replace(GROUP, slots={"gw-a": 0, "gw-b": 1}, edge_numbers={"edge-1": 0})
NETWORK = NetworkGatewaySpec("net", "web", "fd00:1::/48", ("10.80.0.0/16",))
POLICY = EgressPolicySpec("ns.out", "vpc", "attachment")
ERROR = Problem("web.yaml", "EIPPool/web", "spec", "", "wrong")
INVALID = Intent(problems=(ERROR,))


def drop(spec):
    return Write(SpecKey(*key(spec)), None)


def mark_deleted(pool, cause=None):
    return put(replace(pool, deleted=True, deleted_by=cause or f"manifest removed (was in {pool.name}.yaml)"))


def running(pool, state="ActiveHealthy", owner="gw-a", **fields):
    return Write(MachineKey("pool", pool.name), PoolRecord(pool.name, state, owner, **fields))


def agent(role, name, **fields):
    return Write(AgentKey(role, name), AgentRecord(name, role, "instance", "1", **fields))


def manifests(*specs, **fields):
    """Return the manifests of these specs, each read from a file of its name."""
    by_type = (tuple(each for each in specs if type(each) is type_) for type_ in list(KINDS)[:4])
    return Intent(*by_type, **{"origins": {key(each): f"{each.name}.yaml" for each in specs}, **fields})


def conflicts(keeper, cache):
    found = keeper.conflicts(cache)
    assert all(isinstance(field, str) for each in found for field in astuple(each))
    return [str(each) for each in found]


# ---- removed manifests -------------------------------------------------------------------------------------------


def test_no_spec_is_written_or_reported_missing_before_the_first_valid_manifest_load():
    for keeper in (leader(), leader(INVALID)):
        keeper.reset_term()
        cache = store(WEB)
        assert (keeper.is_loaded, keeper.writes(cache), keeper.missing(cache), keeper.conflicts(cache)) == (
            False,
            (),
            (),
            (),
        )
    assert leader().problems == ()


def test_invalid_manifest_load_is_reported_and_the_last_valid_one_still_applies():
    keeper = leader(manifests(WEB, MAIL))
    assert (keeper.is_loaded, keeper.problems) == (True, ())
    keeper.submit(INVALID)
    assert (keeper.is_loaded, keeper.problems, keeper.writes(store(WEB))) == (False, (str(ERROR),), (put(MAIL),))


def test_rejected_manifest_is_reported_and_its_stored_spec_is_kept():
    keeper = leader(manifests(WEB), manifests(refused={key(WEB): (ERROR,)}))
    assert (keeper.problems, keeper.writes(store(WEB)), keeper.missing(store(WEB))) == ((str(ERROR),), (), ())


@pytest.mark.parametrize(
    ("spec", "deletion"),
    [(WEB, mark_deleted(WEB)), (STORED_GROUP, put(replace(STORED_GROUP, deleted=True))), (NETWORK, drop(NETWORK))],
)
def test_leader_deletes_an_object_once_after_seeing_its_manifest_removed(spec, deletion):
    keeper = leader(manifests(spec, MAIL), manifests(MAIL), manifests(MAIL))
    assert (keeper.writes(store(spec, MAIL)), keeper.missing(store(spec, MAIL))) == ((deletion,), ())
    assert keeper.writes(store(deletion, MAIL)) == ()


def test_manifest_restored_before_the_deletion_is_committed_keeps_its_object():
    assert leader(manifests(WEB), manifests(), manifests(WEB)).writes(store(WEB)) == ()


def test_pool_deletion_records_a_cause_even_if_the_manifests_file_name_is_unknown():
    keeper = leader(manifests(WEB, origins={}), manifests())
    assert keeper.writes(store(WEB)) == (mark_deleted(WEB, "manifest removed"),)


def test_new_leader_reports_objects_without_a_manifest_and_deletes_them_only_on_prune():
    keeper, cache = leader(manifests(MAIL)), store(WEB, MAIL, NETWORK, replace(GROUP, deleted=True))
    assert (keeper.writes(cache), keeper.missing(cache)) == ((), (key(WEB), key(NETWORK)))
    assert keeper.prune(cache) == (mark_deleted(WEB, "pruned"), drop(NETWORK))
    assert keeper.prune(cache, cause="by jane")[0] == mark_deleted(WEB, "by jane")


def test_manifest_removal_seen_in_an_earlier_leader_term_deletes_nothing():
    keeper, cache = leader(manifests(WEB, MAIL), manifests(MAIL)), store(WEB, MAIL)
    assert keeper.missing(cache) == ()
    keeper.reset_term()
    assert (keeper.writes(cache), keeper.missing(cache)) == ((), (key(WEB),))
    keeper.submit(manifests())
    assert keeper.writes(cache) == (mark_deleted(MAIL),)


def test_list_of_missing_manifests_follows_changes_of_folder_and_store():
    keeper, cache = leader(manifests()), store(WEB)
    assert keeper.missing(cache) is keeper.missing(cache), "computed once"
    cache.apply_committed([put(MAIL)], 2)
    assert keeper.missing(cache) == (key(MAIL), key(WEB))
    keeper.submit(manifests(WEB))
    assert keeper.missing(cache) == (key(MAIL),)


def test_only_explicit_kubernetes_deletions_remove_pools_even_after_a_leader_change():
    keeper = leader(manifests(WEB, MAIL, deleting=frozenset()), manifests(deleting=frozenset({key(WEB)})))
    for _ in range(2):
        assert keeper.writes(store(WEB, MAIL)) == (mark_deleted(WEB, "deleted through the Kubernetes API"),)
        keeper.reset_term()


def test_manifest_source_outage_deletes_no_pool_during_or_after_it():
    keeper, cache = leader(manifests(WEB, MAIL), manifests(skipped=(Skipped("x", "why", None),)), INVALID), store(WEB)
    keeper.clear()
    assert (keeper.is_loaded, keeper.problems, keeper.writes(cache), keeper.conflicts(cache)) == (False, (), (), ())
    keeper.submit(manifests())
    assert keeper.writes(cache) == ()


def test_manifests_that_are_loaded_after_a_source_outage_take_effect():
    keeper = leader(manifests(WEB))
    keeper.outdated = True
    keeper.clear()
    keeper.submit(manifests(WEB))
    assert keeper.is_loaded


@pytest.mark.parametrize("only_ports", [False, True])
def test_a_recorded_removal_deletes_a_pool_that_this_leader_never_saw_unless_it_names_only_ports(only_ports):
    keeper = leader(manifests(removals=(PendingRemoval.of_pool(WEB, "by jane", only_ports=only_ports),)))
    assert keeper.writes(store(WEB)) == (() if only_ports else (mark_deleted(WEB, "by jane"),))


@pytest.mark.parametrize(("changed_by", "outdated"), [("orch-1", False), ("orch-2", False), ("orch-1", True)])
def test_manifests_change_nothing_if_their_source_or_another_leader_has_newer_ones(changed_by, outdated):
    keeper, cache = IntentReconciler("orch-1"), store(WEB)
    keeper.submit(manifests(WEB))
    keeper.submit(manifests())
    keeper.folder.digest, keeper.outdated = "old", outdated
    status = LeaderStatus(applied_manifests=("old", "new"), applied_by=changed_by)
    cache.apply_committed([Write(SpecKey(LEADER_STATUS_KIND, "leader"), status)], 2)
    assert keeper.writes(cache) == ((mark_deleted(WEB),) if changed_by == "orch-1" and not outdated else ())
    keeper.clear()
    assert keeper.folder.recorded_in(status) == status


KEPT = Skipped("old/web.yaml", "in a subfolder", frozenset({key(WEB)}))
EMPTIED, UNSEARCHED = Skipped("web.yaml", "empty", empty=True), Skipped("big.txt", "too large", None)
PRUNE = "; 'bgplb manifests apply --prune' deletes it"


@pytest.mark.parametrize(
    ("skipped", "problem", "pruned"),
    [
        ((KEPT,), f"old/web.yaml: EIPPool/web: {RETAINED_MESSAGE}", False),
        ((KEPT, UNSEARCHED), f"old/web.yaml: EIPPool/web: {RETAINED_MESSAGE}", False),
        ((EMPTIED,), f"EIPPool/web: not deleted, because web.yaml became empty{PRUNE}", True),
        ((UNSEARCHED,), f"EIPPool/web: not deleted, because it may be in big.txt (too large){PRUNE}", True),
    ],
)
def test_possibly_accidental_manifest_removal_is_reported_and_deletes_nothing(skipped, problem, pruned):
    keeper, cache = leader(manifests(WEB, MAIL), manifests(MAIL), manifests(WEB, MAIL)), store(WEB, MAIL)
    for _ in range(2):
        keeper.submit(manifests(MAIL, skipped=skipped))
        assert (keeper.writes(cache), conflicts(keeper, cache), bool(keeper.prune(cache))) == ((), [problem], pruned)
    assert conflicts(keeper, store()) == conflicts(keeper, store(replace(WEB, deleted=True))) == []


def test_object_in_a_skipped_manifest_file_is_deleted_only_when_the_file_is_removed():
    keeper = leader(manifests(WEB), manifests(MAIL), manifests(MAIL, skipped=(KEPT,)))
    assert keeper.writes(store(WEB, MAIL)) == ()
    keeper.submit(manifests(MAIL))
    assert keeper.writes(store(WEB, MAIL)) == (mark_deleted(WEB, "manifest removed (was in old/web.yaml)"),)


def test_skipped_manifest_path_does_not_block_earlier_or_unrelated_deletions():
    assert leader(manifests(WEB), manifests(), manifests(skipped=(UNSEARCHED,))).writes(store(WEB)) == (
        mark_deleted(WEB),
    )
    keeper = leader(manifests(WEB, MAIL), manifests(skipped=(EMPTIED, Skipped("mail.yaml", "unrelated"))))
    assert keeper.writes(store(WEB, MAIL)) == (mark_deleted(MAIL),)


def test_skipped_manifest_folder_is_reported_only_for_objects_stored_in_etcd():
    keeper = leader(manifests(WEB, MAIL), manifests(skipped=(UNSEARCHED,)))
    assert [each.object for each in keeper.conflicts(store(WEB))] == ["EIPPool/web"]


# ---- egress policies, which have a state machine of their own ----------------------------------------------------


ATTACHED = replace(POLICY, state="Installing", gateway="net", pool="web", places={"node-1": TenantSlot(0, "fd00:9::")})


def last_step(writes):
    (policy,) = (each.value for each in writes if each.key == put(POLICY).key)
    return policy.state, policy.history[-1].at_ms


@pytest.mark.parametrize(("now", "at_ms"), [((), 0), ((7,), 7)])
def test_manifest_sync_updates_and_deletes_egress_policies_through_their_state_machine(now, at_ms):
    cache = store(NETWORK, ATTACHED)
    assert last_step(leader(manifests(NETWORK, POLICY)).writes(store(NETWORK), *now)) == ("Unattached", at_ms)
    assert last_step(leader().writes(cache, *now)) == ("NodeSilent", at_ms), "even without manifests"
    assert last_step(leader(manifests(NETWORK, POLICY), manifests(NETWORK)).writes(cache, *now)) == (
        "Terminating",
        at_ms,
    )
    assert last_step(leader(manifests(NETWORK)).prune(cache, *now)) == ("Terminating", at_ms)


def test_terminating_egress_policy_is_not_reported_as_missing_its_manifest():
    assert leader(manifests()).missing(store(replace(ATTACHED, state="Terminating"))) == ()


def test_network_gateway_manifest_is_written_to_etcd():
    assert leader(manifests(NETWORK)).writes(store()) == (put(NETWORK),)


# ---- changed manifests -------------------------------------------------------------------------------------------


def test_gateway_ref_can_change_only_before_a_pool_is_running():
    keeper = leader(manifests(moved := replace(WEB, gateway_ref="other")))
    assert (keeper.writes(store(WEB)), keeper.conflicts(store(WEB))) == ((put(moved),), ())
    assert keeper.writes(store(WEB, running(WEB))) == ()
    assert conflicts(keeper, store(WEB, running(WEB))) == [
        "EIPPool/web: spec.gatewayRef: value 'other': must be 'group' as before; to change it, delete the pool first"
    ]


GROWN = replace(WEB, addresses=(A, B))


@pytest.mark.parametrize(
    ("holder", "load"),
    [
        (MAIL, manifests(GROWN)),
        (MAIL, manifests(GROWN, replace(MAIL, addresses=(C,), gateway_ref="other"))),
        (MAIL, manifests(GROWN, MAIL, refused={key(MAIL): ()})),
        (replace(MAIL, deleted=True), manifests(GROWN, replace(MAIL, addresses=(C,)))),
    ],
    ids=["missing", "may not change", "rejected", "being deleted"],
)
def test_a_pool_waits_for_a_prefix_that_a_running_pool_keeps(holder, load):
    keeper, cache = leader(load), store(WEB, running(WEB), holder, running(MAIL))
    assert put(GROWN) not in keeper.writes(cache)
    assert "EIPPool/web: spec.addresses: as before until mail is gone" in conflicts(keeper, cache)
    assert put(GROWN) in keeper.writes(store(WEB, running(WEB), holder))


def test_running_pools_swap_prefixes_at_once():
    web, mail = replace(WEB, addresses=(B,)), replace(MAIL, addresses=(A,))
    keeper = leader(manifests(web, mail))
    assert keeper.writes(store(WEB, running(WEB), MAIL, running(MAIL))) == (put(web), put(mail))


def test_pool_with_a_blocked_prefix_change_keeps_its_old_prefix_from_other_pools():
    old = PoolSpec("old", "", (C,), "group")
    keeper = leader(manifests(replace(WEB, addresses=(B,)), replace(MAIL, addresses=(A, C))))
    cache = store(WEB, MAIL, old, *map(running, (WEB, MAIL, old)))
    assert keeper.writes(cache) == ()
    assert [each.allowed for each in keeper.conflicts(cache)] == [
        f"as before until {x} is gone" for x in ("old", "mail")
    ]


def test_widened_pool_does_not_conflict_with_its_own_old_prefix():
    wider = replace(WEB, addresses=("192.0.2.0/25",))
    assert leader(manifests(wider)).writes(store(replace(WEB, deleted=True), running(WEB))) == (put(wider),)


SESSION = "10.10.0.200"
GATEWAY = Write(SpecKey(IDENTITY_KIND, "node.gw-a"), Identity("node", "gw-a", "key", SESSION))


@pytest.mark.parametrize(
    ("stored", "fields", "in_use"),
    [
        ((GATEWAY, STORED_GROUP), {}, True),
        ((replace(MAIL, session_addresses=(SESSION,)),), {}, True),
        ((replace(MAIL, session_addresses=(SESSION,)),), {"refused": {key(MAIL): ()}}, True),
        ((replace(MAIL, session_addresses=(SESSION,), deleted=True),), {"refused": {key(MAIL): ()}}, False),
    ],
)
def test_pool_spec_omits_a_session_address_that_another_stored_object_uses(stored, fields, in_use):
    web = replace(WEB, session_addresses=(SESSION,))
    keeper, cache = leader(manifests(web, **fields)), store(*stored)
    assert keeper.writes(cache) == (put(WEB if in_use else web),)
    assert [each.file for each in keeper.conflicts(cache)] == ["web.yaml"] * in_use
    assert [each.file for each in leader(manifests(web, **fields, origins={})).conflicts(cache)] == [""] * in_use


@pytest.mark.parametrize(("owner", "in_use"), [("gw-a", True), ("gw-b", False)])
def test_learned_lans_are_kept_and_free_a_session_address_that_only_another_house_uses(owner, in_use):
    group = replace(STORED_GROUP, lans=tuple(Lan(name, (name,)) for name in GROUP.gateways))
    web = replace(WEB, session_addresses=(SESSION,))
    cache = store(GATEWAY, group, web, running(web, owner=owner, home=Home(owner)))
    assert leader(manifests(GROUP, web)).writes(cache) == (put(replace(web, session_addresses=())),) * in_use


def test_session_address_conflict_is_reported_alongside_other_manifest_conflicts():
    keeper = leader(manifests(replace(WEB, gateway_ref="other"), replace(MAIL, session_addresses=(SESSION,))))
    found = keeper.conflicts(store(WEB, running(WEB), GATEWAY, STORED_GROUP))
    assert [each.field for each in found] == ["spec.gatewayRef", "spec.sessionAddresses[0]"]


def test_a_session_address_conflict_is_reported_for_a_pool_without_a_manifest():
    cache = store(replace(WEB, session_addresses=(SESSION,)), GATEWAY, STORED_GROUP)
    assert [each.field for each in leader(manifests(MAIL)).conflicts(cache)] == ["spec.sessionAddresses[0]"]


def test_a_pool_keeps_its_locator_while_its_network_gateway_stays_without_a_manifest():
    cache, other = store(located := replace(WEB, locator=NETWORK.locator), NETWORK), replace(WEB, locator="fd00:2::/48")
    assert leader(manifests(WEB)).writes(cache) == ()
    assert leader(manifests(other)).writes(cache) == (put(other),)
    assert leader(manifests(located, NETWORK), manifests(WEB)).writes(cache) == (put(WEB), drop(NETWORK))


def test_manifest_sync_assigns_gateway_and_edge_indices_and_keeps_stored_ones():
    assert leader(manifests(GROUP)).writes(store()) == (put(STORED_GROUP),)
    assert (
        leader(manifests(GROUP)).writes(store(replace(GROUP, slots={"gw-a": 7, "gw-b": 3}, edge_numbers={"edge-1": 5})))
        == ()
    )


def test_tunnels_get_ipv6_for_a_pool_of_their_own_group():
    pool = replace(WEB, addresses=("2001:db8::/64",))
    for each, writes in ((pool, (put(replace(STORED_GROUP, ipv6=True)),)), (replace(pool, gateway_ref="other"), ())):
        assert leader(manifests(GROUP, each)).writes(store(STORED_GROUP, each)) == writes


def test_tunnels_lose_ipv6_that_no_pool_needs():
    writes = leader(manifests(GROUP)).writes(store(replace(STORED_GROUP, ipv6=True)))
    assert writes == (put(STORED_GROUP),)


def report(owner, **fields):
    return Write(ObservedKey("edge", "edge-1", "pool", "web"), EdgePoolReport(1, owner, **fields))


@pytest.mark.parametrize(
    ("observed", "kept"),
    [
        ((running(WEB, owner="gw-b"), running(MAIL)), True),
        ((running(WEB, "Draining", target="gw-b"),), True),
        ((running(WEB, "Draining", previous="gw-b"),), True),
        ((running(WEB, previous="gw-b"), report("gw-a", lingering=True)), True),
        ((running(WEB), report("gw-b")), True),
        ((running(WEB), report("gw-b", removed=True)), False),
        ((running(WEB, previous="gw-b"), report("gw-a")), False),
    ],
)
def test_a_removed_gateway_keeps_its_tunnels_while_it_may_carry_a_pool(observed, kept):
    (write,) = leader(manifests(replace(GROUP, gateways=("gw-a",)))).writes(store(STORED_GROUP, *observed))
    assert (write.value.gateways, write.value.leaving) == ((("gw-a", "gw-b"), ("gw-b",)) if kept else (("gw-a",), ()))


# ---- cleaning up -------------------------------------------------------------------------------------------------


def test_deleted_spec_is_removed_from_etcd_once_nothing_needs_it():
    web, group = replace(WEB, deleted=True), replace(GROUP, deleted=True)
    assert finished_deletions(store(web, group)) == (drop(web), drop(group))
    assert (
        finished_deletions(store(web, running(WEB), group))
        == finished_deletions(store(WEB, group))
        == finished_deletions(store(GROUP))
        == ()
    )


def test_agent_identity_keeps_the_capabilities_that_matter_while_the_agent_is_down():
    capabilities = ("shards", "no-egress", "tells-lan")
    (write,) = identity_writes(store(agent("node", "gw-a", public_key="key", capabilities=capabilities)))
    assert write.value.supports_shards and write.value.lacks_egress and write.value.tells_lan


def test_a_renewal_alone_makes_the_leader_store_the_new_date():
    before, after = (agent("node", "gw-a", public_key="key", certificate_ends_ms=each) for each in (1, 2))
    cache = store(before)
    assert cache._store(after.key, after.value) == {Job.CONFIG}
    assert [write.value.certificate_ends_ms for write in identity_writes(cache)] == [2]


def test_agent_identity_is_stored_only_when_its_key_address_or_certificate_changes():
    registered = agent("node", "gw-a", public_key="key", lan_address=SESSION, sync_certificate="certificate")
    write = replace(GATEWAY, value=replace(GATEWAY.value, sync_certificate="certificate", version="1"))
    assert identity_writes(store(registered, GATEWAY)) == (write,)
    assert identity_writes(store(registered, write)) == identity_writes(store(agent("node", "gw-a"))) == ()


@pytest.mark.parametrize(("role", "name"), [("node", "gw-a"), ("edge", "edge-1")])
def test_agent_identity_is_deleted_once_the_agent_is_neither_listed_nor_running(role, name):
    identity = Write(SpecKey(IDENTITY_KIND, f"{role}.{name}"), Identity(role, name, "key"))
    assert departed_agent_writes(store(identity)) == (replace(identity, value=None),)
    assert (
        departed_agent_writes(store(identity, GROUP)) == departed_agent_writes(store(identity, agent(role, name))) == ()
    )


def test_drain_record_is_deleted_once_its_gateway_is_not_listed():
    drain = GatewayDrain("gw-a", "upgrade", "jane")
    assert (departed_agent_writes(store(drain)), departed_agent_writes(store(drain, GROUP))) == ((drop(drain),), ())


NO_TUNNELS = NodeReport("instance", False, (Precondition(TUNNEL_KNOWN, False),))


@pytest.mark.parametrize(
    ("role", "name", "reported", "goes"),
    [
        ("node", "gw-a", NO_TUNNELS, True),
        (
            "node",
            "gw-a",
            NodeReport("i", False, (Precondition(TUNNEL_KNOWN, True), Precondition("other", False))),
            False,
        ),
        ("node", "gw-a", None, False),
        ("edge", "edge-1", EdgeReport("instance"), True),
        ("edge", "edge-1", EdgeReport("instance", {"gw-a": GatewayObservation()}), False),
    ],
)
def test_removed_agents_desired_state_is_deleted_once_it_reports_no_tunnels(role, name, reported, goes):
    place = DesiredKey(role, name, "group", "group")
    empty, status = Write(place, TunnelConfig()), Write(ReportKey(role, name), reported)
    assert obsolete_config_keys(store(empty, status, agent(role, name))) == (place,) * goes
    assert (
        obsolete_config_keys(store(empty, status))
        == obsolete_config_keys(store(empty, status, agent(role, name), GROUP))
        == ()
    )
    assert obsolete_config_keys(store(Write(place, TunnelConfig(accept=(A,))), status, agent(role, name))) == ()


def test_nothing_is_written_for_an_unchanged_ipv4_pool_and_a_rejected_new_one():
    keeper = IntentReconciler()
    keeper.submit(Intent((MAIL,), (GROUP,), refused={key(WEB): (ERROR,)}))
    assert keeper.writes(store(MAIL, STORED_GROUP)) == ()


def test_pool_keeps_an_orphaned_locator_while_another_loses_a_session_address():
    keeper, clashing = IntentReconciler(), replace(MAIL, session_addresses=("192.0.2.1",))
    keeper.submit(Intent((WEB, clashing), (GROUP,)))
    assert keeper.writes(store(replace(WEB, locator=NETWORK.locator), clashing, NETWORK, STORED_GROUP)) == (put(MAIL),)


def test_address_lists_are_those_of_the_last_valid_manifests():
    keeper, ranges = IntentReconciler(), Ranges({4: (1, 2), 6: ()})
    assert keeper.address_lists == {}
    keeper.submit(Intent((WEB,), (GROUP,), address_lists={"blocked": ranges}))
    keeper.submit(INVALID)
    assert keeper.address_lists == {ranges.digest: ranges}


@pytest.mark.parametrize(("before", "after"), [((), ("192.0.2.1/32",)), (("192.0.2.1/32",), ())])
def test_closed_addresses_follow_the_claims_in_a_pool_whose_spec_stays(before, after):
    stored, closed = WEB.with_closed(before), {"web": after} if after else {}
    cache, updated = store(STORED_GROUP, stored, running(WEB)), WEB.with_closed(after)

    def writes(*pools, cache=cache, closed=closed, deleting=frozenset()):
        return leader(manifests(GROUP, *pools, closed=closed, deleting=deleting)).writes(cache)

    assert writes() == writes(updated) == writes(replace(WEB, gateway_ref="other")) == (put(updated),)
    assert writes(MAIL) == (put(MAIL), put(updated))
    assert writes(deleting={key(WEB)}) == (mark_deleted(stored, "deleted through the Kubernetes API"),)
    assert writes(closed=None) == writes(cache=store(STORED_GROUP, updated)) == ()
    assert writes(cache=store(STORED_GROUP, replace(stored, deleted=True))) == ()
