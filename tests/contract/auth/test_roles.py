"""The permissions of each role in a real etcd, and what etcd's roles cannot restrict."""

import asyncio
from contextlib import aclosing

import pytest

from orchestrator.store.etcd.advisories import open_advisories
from orchestrator.store.etcd.client import EtcdStore
from orchestrator.store.port import CreatedAt, Delete, LeaseLost, Put, Refused
from orchestrator.store.stubs import etcd_pb2 as pb
from tests.contract.auth.conftest import Client
from tests.support.etcd.guarded import KEYS, OPERATOR, ORCHESTRATOR, OTHER_ORCHESTRATOR, SecuredEtcd

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

EDGE, NODE = "bgplb-edge-edge-1", "bgplb-node-gw-a"
EMPTY_RANGE_END = b"\x12\x00"
"""Field 2 of a `RangeRequest`, with a length of zero."""

FOREIGN_KEYS = (
    KEYS.agent("edge", "edge-2"),
    KEYS.agent("edge", "edge-10"),  # begins like the name itself
    KEYS.agent("node", "edge-1"),
    KEYS.heartbeat("edge", "edge-2"),
    KEYS.heartbeat("orchestrator", "orch-1"),
    KEYS.observed("edge", "edge-2", "pool", "web"),
    KEYS.host_report("edge", "edge-10"),
)
LEADER_KEYS = (
    KEYS.meta,
    KEYS.leader,
    KEYS.epoch_counter,
    KEYS.spec("EIPPool", "web"),
    KEYS.machine("pool", "web"),
    KEYS.history("pool", "web", 1),
    KEYS.desired("edge", "edge-1", "group", "group"),
    KEYS.desired("edge", "edge-1", "pool", "web"),
    KEYS.request("r1"),
)


async def refused(store: EtcdStore, key: str) -> bool:
    """Whether etcd refuses to write the key, to delete it, and to do either in a transaction."""
    answers = []
    for attempt in (
        store.put(key, b"{}"),
        store.delete(key),
        store.txn([], [Put(key, b"{}")]),
        store.txn([], [Delete(key)]),
    ):
        try:
            await attempt
        except Refused as error:
            assert "permission denied" in str(error)
            answers.append(True)
        else:
            answers.append(False)
    assert len(set(answers)) == 1, answers
    return answers[0]


@pytest.mark.parametrize(("user", "role", "name"), [(EDGE, "edge", "edge-1"), (NODE, "node", "gw-a")])
async def test_agent_role_permits_registering_reporting_and_watching(
    client: Client, user: str, role: str, name: str
) -> None:
    store, leader = client(user), client(ORCHESTRATOR)
    lease = (await store.grant(3)).lease_id
    own, beat = KEYS.agent(role, name), KEYS.heartbeat(role, name)
    assert (await store.txn([CreatedAt(own, 0)], [Put(own, b"{}", lease)])).succeeded
    assert (await store.get(own)) is not None
    await store.put(beat, b"{}", lease)
    for key in (KEYS.host_report(role, name), KEYS.observed(role, name, "pool", "web")):
        await store.put(key, b"{}", lease)
    await store.delete(KEYS.observed(role, name, "pool", "web"))
    assert await store.keepalive(lease) > 0

    orders = KEYS.desired_prefix(role, name)
    snapshot = await store.list(orders)
    async with aclosing(store.watch(orders, snapshot.revision + 1)) as stream:
        await leader.put(f"{orders}base", b"{}")
        async with asyncio.timeout(10):
            while not (changes := await anext(stream)):
                pass  # a progress notification
    assert [change.key for change in changes] == [f"{orders}base"]
    await store.revoke(lease)
    assert await store.get(own) is None
    await leader.delete(f"{orders}base")


@pytest.mark.parametrize("key", [*FOREIGN_KEYS, *LEADER_KEYS])
async def test_agent_role_cannot_write_foreign_keys(client: Client, key: str) -> None:
    assert await refused(client(EDGE), key)


async def test_of_what_steers_dns_a_gateway_writes_only_its_own_reports(client: Client) -> None:
    gateway = client("bgplb-node-gw-a")
    assert not await refused(gateway, KEYS.host_report("node", "gw-a"))
    reports = KEYS.host_report("node", "gw-b"), KEYS.host_report("edge", "edge-1"), KEYS.agent("orchestrator", "orch-1")
    for key in (*reports, *LEADER_KEYS, KEYS.spec("EdgeGateway", "default"), KEYS.shared_files, "/bgplb/servers"):
        assert await refused(gateway, key), key


@pytest.mark.parametrize(
    "prefix", [KEYS.prefix, KEYS.machines_prefix, KEYS.agents_prefix, KEYS.desired_prefix("edge", "edge-2")]
)
async def test_agent_role_reads_only_its_own_desired_state(client: Client, prefix: str) -> None:
    store = client(EDGE)
    with pytest.raises(Refused, match="permission denied"):
        await store.list(prefix)
    with pytest.raises(Refused, match="permission denied"):
        async with asyncio.timeout(10), aclosing(store.watch(prefix, 0)) as stream:
            await anext(stream)


def keys_read_with_empty_range_end(etcd: SecuredEtcd, user: str, key: str) -> list[str]:
    """Read one key as a client that sends the empty field, which Python's protobuf would leave out."""
    with etcd.session(user) as (channel, metadata):
        read = channel.unary_unary("/etcdserverpb.KV/Range", None, pb.RangeResponse.FromString)
        request = pb.RangeRequest(key=key.encode()).SerializeToString() + EMPTY_RANGE_END
        return [each.key.decode() for each in read(request, timeout=10, metadata=metadata).kvs]


async def test_gateway_role_reads_only_its_own_key(client: Client, auth_enabled: SecuredEtcd) -> None:
    """In proto3, an empty field means the same as a missing one. An etcd without the fix reads all later keys."""
    gateway, leader = client(NODE), client(ORCHESTRATOR)
    own, foreign = KEYS.agent("node", "gw-a"), KEYS.machine("pool", "foreign")
    await gateway.put(own, b"{}")
    await leader.put(foreign, b"{}")
    keys = keys_read_with_empty_range_end(auth_enabled, NODE, own)
    await gateway.delete(own)
    await leader.delete(foreign)
    if auth_enabled.program == "etcd":  # the distribution's, for which doctor must not vouch if it leaks
        assert keys == [own] or open_advisories((await leader.status()).version)
    else:
        assert keys == [own]


async def test_agent_role_cannot_probe_foreign_keys_with_txn_guards(client: Client) -> None:
    """A guard counts as a read, so an empty transaction cannot reveal whether another agent's key exists."""
    with pytest.raises(Refused, match="permission denied"):
        await client(EDGE).txn([CreatedAt(KEYS.leader, 0)], [])


async def test_lease_can_be_revoked_only_by_a_user_who_may_write_its_keys(client: Client) -> None:
    edge, node = client(EDGE), client(NODE)
    lease = (await node.grant(10)).lease_id
    await node.put(KEYS.heartbeat("node", "gw-a"), b"{}", lease)
    with pytest.raises(Refused, match="permission denied"):
        await edge.revoke(lease)
    with pytest.raises(Refused, match="permission denied"):
        await client(ORCHESTRATOR).revoke(lease)
    assert (await node.get(KEYS.agent("node", "gw-a"))) is None
    assert await node.time_to_live(lease) > 0
    await node.revoke(lease)


async def test_etcd_roles_do_not_protect_leases_from_other_users(client: Client) -> None:
    """Leases have no owner.

    In etcd 3.4, any user who knows a lease's ID can renew it, and attach a key to it in a transaction. Newer versions
    check the lease's keys. In all versions, any user can revoke a lease without keys.
    """
    edge, node = client(EDGE), client(NODE)
    lease, own = (await node.grant(10)).lease_id, KEYS.heartbeat("edge", "edge-1")
    await node.put(KEYS.heartbeat("node", "gw-a"), b"{}", lease)
    with pytest.raises(Refused, match="permission denied"):
        await edge.put(own, b"{}", lease)
    if (await edge.status()).version.startswith(("3.4.", "3.5.16")):  # Debian 12 and 13
        assert await edge.keepalive(lease) > 0
        assert (await edge.txn([], [Put(own, b"{}", lease)])).succeeded
        with pytest.raises(Refused, match="permission denied"):
            await node.revoke(lease)  # another user's key is attached now, so it has to expire
        await edge.delete(own)
    else:
        with pytest.raises(Refused, match="permission denied"):
            await edge.keepalive(lease)
        with pytest.raises(Refused, match="permission denied"):
            await edge.txn([], [Put(own, b"{}", lease)])
        assert await node.keepalive(lease) > 0
    await node.revoke(lease)
    bare = (await node.grant(10)).lease_id
    await edge.revoke(bare)
    with pytest.raises(LeaseLost):
        await node.keepalive(bare)


async def test_orchestrator_role_writes_leader_keys_but_no_agent_keys(client: Client) -> None:
    store = client(ORCHESTRATOR)
    for key in LEADER_KEYS:
        assert not await refused(store, key), key
    for key in (KEYS.agent("orchestrator", "orch-1"), KEYS.heartbeat("orchestrator", "orch-1")):
        assert not await refused(store, key), key
    for key in (KEYS.agent("edge", "edge-1"), KEYS.heartbeat("node", "gw-a"), KEYS.host_report("edge", "edge-1")):
        assert await refused(store, key), key
    assert await refused(store, "/elsewhere/key")
    await store.list(KEYS.prefix)


async def test_new_leader_may_revoke_the_dead_leaders_lease(client: Client) -> None:
    dead, new = client(ORCHESTRATOR), client(OTHER_ORCHESTRATOR)
    lease = (await dead.grant(60)).lease_id
    hanging = (KEYS.leader, KEYS.agent("orchestrator", "orch-1"), KEYS.heartbeat("orchestrator", "orch-1"))
    for key in hanging:
        await dead.put(key, b"{}", lease)
    await new.revoke(lease)
    assert [await new.get(key) for key in hanging] == [None, None, None]


async def test_operator_role_reads_everything_and_writes_only_requests(client: Client) -> None:
    store = client(OPERATOR)
    await store.list(KEYS.prefix)
    assert not await refused(store, KEYS.request("r2"))
    for key in (*FOREIGN_KEYS, *LEADER_KEYS):
        if not key.startswith(KEYS.requests_prefix):
            assert await refused(store, key), key
