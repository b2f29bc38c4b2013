"""Data stored by earlier releases loads without loss, and is migrated automatically."""

import json
from itertools import count

import pytest

from fsm.records import TunnelConfig
from fsm.records.clients import ClientsReport
from fsm.records.outages import Checkpoint, Gaps
from fsm.records.telemetry import TrafficReport, TunnelsReport
from orchestrator.agent.validation import validate_fence, validate_pools
from orchestrator.edge.journal import Delta, EdgeJournal
from orchestrator.edge.state import EdgeState
from orchestrator.egress.state import EgressState
from orchestrator.gateway.state import NodeState
from orchestrator.manifests.folder import read_folder
from orchestrator.migrations.edge_journal import migrated_delta, migrated_snapshot
from orchestrator.migrations.store import NO_GROUP, legacy_config_owner
from orchestrator.process.state_file import parse
from orchestrator.store.identity.generation import FORMAT, SavedIdentity
from orchestrator.store.port import DeletePrefix, Indeterminate, Put
from orchestrator.store.schema.admission import admit, admit_as
from orchestrator.store.schema.keys import Keys
from orchestrator.store.schema.records import decode, encode
from tests.migrations.stored import SITES, assert_whole
from tests.support.etcd.fake import FakeStore
from tests.support.releases import RELEASES

KEYS = Keys()
OLDEST = SITES["0.1.0"]
LEGACY = {key: agent for key in OLDEST.store if (agent := legacy_config_owner(KEYS, key))}
STATE_FILES = {"edge.json": EdgeState, "node.json": NodeState, "egress.json": EgressState, "store.json": SavedIdentity}
TELEMETRY = {"traffic": TrafficReport, "tunnels": TunnelsReport, "clients": ClientsReport}
each_site = pytest.mark.parametrize("site", SITES.values(), ids=SITES)


def stored_format(plane):
    return json.loads(plane.server.items[KEYS.meta].value).get("format")


def assert_migrated(plane, site):
    store = {key: kv.value.decode() for key, kv in plane.durable().items()}
    defaults, meta = {"restored_ms": 0, "revision_offsets": []}, json.loads(site.store[KEYS.meta])
    assert defaults | json.loads(store[KEYS.meta]) == defaults | meta | {"format": FORMAT}
    assert store.keys() >= site.store.keys() - site.leased - LEGACY.keys()
    assert not store.keys() & LEGACY.keys()
    for key, text in site.store.items():
        if key in LEGACY:
            assert_whole(json.loads(store[KEYS.desired(*LEGACY[key], "group", "edge-gateway")]), text)
        elif key.startswith((KEYS.histories_prefix, KEYS.requests_prefix, f"{KEYS.specs_prefix}GatewayDrain/")):
            assert store[key] == text
        elif key.startswith(KEYS.machines_prefix):
            assert all(json.loads(store[key])[field] == json.loads(text)[field] for field in ("owner", "epoch"))


def restore_with_upgraded_agents(plane, site):
    plane.server.commit(site.puts())
    for key in plane.server.below(f"{KEYS.specs_prefix}Identity/"):
        plane.register(*key.rpartition("/")[2].split("."))


def test_every_release_has_a_stored_data_compatibility_fixture():
    assert SITES.keys() >= set(RELEASES)
    assert {name.partition("/")[2] for site in SITES.values() for name in site.files} >= STATE_FILES.keys()
    assert len(LEGACY) == 4
    store = SITES["0.5.0-shards"].store
    assert {KEYS.machine("pool", "external-ip-pool-1.1"), KEYS.history("outage", "external-ip-pool-1", 0)} <= set(store)
    assert json.loads(store[KEYS.gaps])["periods"]


@each_site
def test_every_released_record_is_read_with_all_its_fields(site):
    for key in site.store.keys() - LEGACY.keys() - {KEYS.barrier}:
        telemetry = key.startswith(KEYS.observed_all_prefix) and TELEMETRY.get(key.rpartition("/")[2])
        if type_ := telemetry or {KEYS.checkpoint: Checkpoint, KEYS.gaps: Gaps}.get(key):
            assert_whole(admit_as(type_, key, site.store[key].encode()), site.store[key])
        elif record := admit(KEYS.parse(key), key, site.store[key].encode()):
            assert_whole(record, site.store[key])
        else:
            assert key.startswith((KEYS.meta, KEYS.leader, KEYS.epoch_counter, KEYS.heartbeats_prefix))


@each_site
def test_released_state_files_and_manifests_are_read_completely(site, tmp_path):
    site.unpack(tmp_path)
    assert not read_folder(tmp_path / "manifests").problems
    for name, type_ in STATE_FILES.items():
        for path in tmp_path.glob(f"*/{name}"):
            data = migrated_snapshot(path.read_bytes()) if type_ is EdgeState else path.read_bytes()
            assert_whole(state := parse(data, type_, name), data)
            assert type_ is not NodeState or validate_pools(state.pools) == (state.pools, {})
    for line in site.files["edge-1/edge.journal"].splitlines()[1:]:
        assert_whole(decode(delta := migrated_delta(line[9:].encode()), Delta), delta)
    edge = EdgeJournal(tmp_path / "edge-1/edge.json").load(EdgeState(""))
    assert len(edge.base.tunnels) == 3 and edge.fence.pools and validate_fence(edge.fence) == (edge.fence, {})
    assert edge.fence.pools.keys() >= edge.fence.shard_floor.keys()
    for pool, accepted in edge.fence.pools.items():
        record = json.loads(site.store[KEYS.machine("pool", pool)])
        assert (accepted.command.owner, accepted.command.epoch) == (record["owner"], record["epoch"])


@each_site
async def test_the_leader_migrates_the_store_once(plane, site):
    restore_with_upgraded_agents(plane, site)
    await plane.start()
    await plane.run(3)
    assert_migrated(plane, site)
    before = {key: kv for key, kv in plane.durable().items() if key == KEYS.meta or "/group/" in key}
    await plane.start()
    await plane.run(2)
    assert plane.lives.current.election.term
    assert plane.durable().items() >= before.items()


class CutOff(FakeStore):
    """Loses its connection for good between committing a transaction and receiving the reply."""

    def __init__(self, server, after):
        super().__init__(server)
        self.left = after

    async def txn(self, guards, ops):
        result = await super().txn(guards, ops)
        self.left -= 1
        if self.left >= 0:
            return result
        self.reachable = False
        raise Indeterminate("connection lost")


async def test_the_next_leader_finishes_a_migration_that_was_interrupted_at_any_transaction(plane):
    for after in count():
        await plane.kill()
        plane.server.commit([DeletePrefix(KEYS.prefix)])
        restore_with_upgraded_agents(plane, OLDEST)
        await plane.start(store := CutOff(plane.server, after))
        await plane.run(2)
        await plane.start()
        await plane.run(2)
        assert_migrated(plane, OLDEST)
        if store.reachable:
            break
    assert after > len(LEGACY)


async def test_the_store_is_migrated_without_waiting_for_agents_that_are_old_or_offline(plane):
    plane.server.commit(OLDEST.puts())
    plane.register("node", "gw-a", "0.1.0.dev0")
    await plane.start()
    await plane.run(2)
    assert_migrated(plane, OLDEST)


async def test_a_gateway_that_was_removed_while_offline_still_has_its_tunnels_removed(plane):
    restore_with_upgraded_agents(plane, OLDEST)
    plane.server.commit([Put(f"{KEYS.desired_prefix('node', 'gw-x')}base", encode(TunnelConfig()))])
    await plane.start()
    await plane.run(2)
    key = KEYS.desired("node", "gw-x", "group", NO_GROUP)
    assert plane.server.below(KEYS.desired_prefix("node", "gw-x")) == [key]
    assert (plane.server.items[key].value, stored_format(plane)) == (encode(TunnelConfig()), FORMAT)
