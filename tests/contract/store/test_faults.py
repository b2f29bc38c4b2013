"""What the client does when members of a real etcd are killed, frozen, wiped, or refuse."""

import asyncio
import gc
import socket
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import aclosing, asynccontextmanager
from pathlib import Path

import pytest

from orchestrator.process.clock import BootClock
from orchestrator.store.connect import has_changed_since
from orchestrator.store.etcd.client import EtcdKeepalive, EtcdStore
from orchestrator.store.etcd.login import Credentials
from orchestrator.store.etcd.members import MemberPool
from orchestrator.store.port import Change, CreatedAt, Indeterminate, Put, Refused, StoreChanged, Unavailable
from orchestrator.store.stubs import etcd_pb2 as pb
from orchestrator.tasks.idle import Pace
from tests.support.etcd.cluster import EtcdCluster, free_ports, running

pytestmark = pytest.mark.slow

LIMIT_S = 30.0


@asynccontextmanager
async def client(endpoints: list[str], user: tuple[str, str] | None = None) -> AsyncIterator[EtcdStore]:
    """A client that is closed at the end."""
    username, password = user or (None, None)
    store = EtcdStore(endpoints, BootClock(), username=username, password=password)
    try:
        yield store
    finally:
        await store.close()


@pytest.fixture
def single_member() -> Iterator[EtcdCluster]:
    """A private single-member etcd for a test that injects faults."""
    with running(1) as cluster:
        yield cluster


def member_faults(cluster: EtcdCluster) -> dict[str, Callable[[int], None]]:
    return {"killed": cluster.kill, "frozen": cluster.freeze}


def endpoints_starting_with(cluster: EtcdCluster, index: int) -> list[str]:
    """All endpoints, that member first, so that a new client uses it."""
    return [*cluster.endpoints[index:], *cluster.endpoints[:index]]


async def eventually_put(store: EtcdStore, key: str, value: bytes) -> None:
    """Retry an idempotent write until it succeeds."""
    async with asyncio.timeout(LIMIT_S):
        while True:
            try:
                await store.put(key, value)
                return
            except Unavailable, Indeterminate:
                continue


async def test_write_without_any_reachable_member_is_a_definite_failure(prefix: str) -> None:
    endpoint = f"http://127.0.0.1:{free_ports(1)[0]}"
    async with client([endpoint]) as store:
        with pytest.raises(Unavailable, match="is etcd up"):
            await store.put(prefix + "a", b"")
        with pytest.raises(Unavailable):
            await store.keepalive(1)


async def test_write_skips_a_member_whose_connection_never_gets_ready(one_member: EtcdCluster, prefix: str) -> None:
    """Its connection never gets ready, so that a write is known not to have been sent and goes elsewhere."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        endpoint = f"http://127.0.0.1:{silent.getsockname()[1]}"
        async with client([endpoint]) as store:
            with pytest.raises(Unavailable):
                await store.put(prefix + "a", b"")
        async with client([endpoint, *one_member.endpoints]) as store:
            await store.put(prefix + "a", b"")


async def test_dead_etcd_endpoint_is_skipped(one_member: EtcdCluster, prefix: str) -> None:
    dead = [f"http://127.0.0.1:{port}" for port in free_ports(2)]
    async with client([*dead, *one_member.endpoints]) as store:
        assert (await store.txn([CreatedAt(prefix + "a", 0)], [Put(prefix + "a", b"x")])).succeeded
        kv = await store.get(prefix + "a")
        assert kv is not None
        lease_id = (await store.grant(10)).lease_id
        assert await store.keepalive(lease_id) == 10


async def test_write_to_a_frozen_etcd_member_raises_indeterminate_and_the_next_uses_another_member(
    fault_cluster: EtcdCluster, prefix: str
) -> None:
    follower = next(index for index in range(3) if index != fault_cluster.leader())
    async with client(endpoints_starting_with(fault_cluster, follower)) as store:
        await store.put(prefix + "warm", b"")
        fault_cluster.freeze(follower)
        with pytest.raises(Indeterminate, match="read the key"):
            await store.put(prefix + "a", b"x")
        # The next call goes to another member, at once.
        await store.put(prefix + "b", b"y")
        assert (await store.status()).endpoint != fault_cluster.endpoints[follower].split("://")[1]


async def test_read_from_a_frozen_etcd_member_is_retried_on_another_member(
    fault_cluster: EtcdCluster, prefix: str
) -> None:
    follower = next(index for index in range(3) if index != fault_cluster.leader())
    async with client(endpoints_starting_with(fault_cluster, follower)) as store:
        await store.put(prefix + "a", b"x")
        fault_cluster.freeze(follower)
        kv = await store.get(prefix + "a")
        assert kv is not None
        assert kv.value == b"x"


async def test_calls_to_a_frozen_single_member_fail_until_it_thaws(single_member: EtcdCluster, prefix: str) -> None:
    async with client(single_member.endpoints) as store:
        lease_id = (await store.grant(60)).lease_id
        await store.put(prefix + "a", b"")
        await store.keepalive(lease_id)
        single_member.freeze(0)
        with pytest.raises(Indeterminate):
            await store.put(prefix + "a", b"x")
        with pytest.raises(Unavailable):
            await store.get(prefix + "a")
        with pytest.raises(Unavailable):
            await store.keepalive(lease_id)
        single_member.thaw(0)
        assert await store.keepalive(lease_id) == 60
        kv = await store.get(prefix + "a")
        assert kv is not None


async def test_etcd_without_quorum_serves_no_stale_reads(fault_cluster: EtcdCluster, prefix: str) -> None:
    async with client(fault_cluster.endpoints) as store:
        await store.put(prefix + "a", b"x")
        for index in (0, 1):
            fault_cluster.kill(index)
        async with asyncio.timeout(LIMIT_S):
            with pytest.raises(Unavailable):
                while True:  # the member left may still be in touch with a dead leader for an instant
                    await store.get(prefix + "a")
        fault_cluster.heal()
        kv = await store.get(prefix + "a")
        assert kv is not None


@pytest.mark.parametrize("how", ["killed", "frozen"])
async def test_unreachable_etcd_members_are_listed(fault_cluster: EtcdCluster, how: str) -> None:
    async with client(fault_cluster.endpoints) as store:
        assert await store.silent_members() == ()
    member_faults(fault_cluster)[how](1)
    async with client(fault_cluster.endpoints) as store:
        assert await store.silent_members() == (fault_cluster.endpoints[1].removeprefix("http://"),)


@pytest.mark.parametrize("how", ["killed", "frozen"])
@pytest.mark.parametrize("leads", [True, False], ids=["leader", "follower"])
async def test_watch_continues_after_its_etcd_member_fails(
    fault_cluster: EtcdCluster, prefix: str, how: str, leads: bool
) -> None:
    leader = fault_cluster.leader()
    victim = leader if leads else (leader + 1) % 3
    interrupted: list[Change] = []
    undisturbed: list[Change] = []

    async def collect(store: EtcdStore, start: int, into: list[Change]) -> None:
        async with aclosing(store.watch(prefix, start)) as stream:
            async for changes in stream:
                into.extend(changes)
                if any(change.key == prefix + "end" for change in changes):
                    return

    others = endpoints_starting_with(fault_cluster, (victim + 1) % 3)[:2]
    async with client(endpoints_starting_with(fault_cluster, victim)) as watching, client(others) as writing:
        start = await watching.put(prefix + "start", b"")
        assert (await watching.status()).endpoint == fault_cluster.endpoints[victim].split("://")[1]
        task = asyncio.create_task(collect(watching, start + 1, interrupted))
        for number in range(40):
            if number == 20:
                member_faults(fault_cluster)[how](victim)
            await eventually_put(writing, f"{prefix}{number:03}", b"")
        await eventually_put(writing, prefix + "end", b"")
        async with asyncio.timeout(LIMIT_S):
            await task
            # The same history once more, read undisturbed: nothing may be missing, nothing twice.
            await collect(writing, start + 1, undisturbed)
    assert interrupted == undisturbed
    assert len({change.key for change in undisturbed}) == 41


async def test_concurrent_lease_renewals_share_one_stream(one_member: EtcdCluster) -> None:
    """Two concurrent writes would break the stream, and each renewal would then open a new one."""
    members = MemberPool(one_member.endpoints, BootClock(), Credentials(), attempt_timeout_s=5, call_timeout_s=20)
    keepalive = EtcdKeepalive(members)
    async with client(one_member.endpoints) as store:
        lease_id = (await store.grant(60)).lease_id
        assert await asyncio.gather(*(keepalive.renew(lease_id) for _ in range(200))) == [60] * 200
        assert keepalive.opened == 1
        await store.revoke(lease_id)
    await keepalive.close()
    await members.close()


async def test_watch_detects_a_frozen_etcd_member_before_the_grpc_keepalive_does(
    fault_cluster: EtcdCluster, prefix: str
) -> None:
    """The transport's keepalive pings are 10 s apart."""
    follower = (fault_cluster.leader() + 1) % 3
    other = (follower + 1) % 3
    async with (
        client(endpoints_starting_with(fault_cluster, follower)) as watching,
        client([fault_cluster.endpoints[other]]) as writing,
    ):
        start = await watching.put(prefix + "start", b"")
        async with aclosing(watching.watch(prefix, start)) as stream:
            async with asyncio.timeout(LIMIT_S):
                assert len(await anext(stream)) == 1
            fault_cluster.freeze(follower)
            await eventually_put(writing, prefix + "a", b"")
            async with asyncio.timeout(6):
                while not await anext(stream):
                    pass


async def test_lease_renewals_fail_over_to_another_etcd_member(fault_cluster: EtcdCluster) -> None:
    follower = next(index for index in range(3) if index != fault_cluster.leader())
    async with client(endpoints_starting_with(fault_cluster, follower)) as store:
        lease_id = (await store.grant(20)).lease_id
        await store.keepalive(lease_id)
        fault_cluster.freeze(follower)
        assert await store.keepalive(lease_id) == 20
        await store.revoke(lease_id)


async def test_watch_raises_store_changed_after_etcd_loses_all_its_data(
    single_member: EtcdCluster, prefix: str
) -> None:
    async with client(single_member.endpoints) as store:
        for _ in range(5):
            last = await store.put(prefix + "a", b"")
        async with aclosing(store.watch(prefix, last)) as stream:
            async with asyncio.timeout(LIMIT_S):
                assert len(await anext(stream)) == 1
                single_member.kill(0)
                single_member.wipe(0)
                single_member.start(0)
                with pytest.raises(StoreChanged, match="store accept"):
                    while True:
                        await anext(stream)


async def test_etcd_user_reaches_only_its_keys_and_refreshes_its_token(single_member: EtcdCluster, prefix: str) -> None:
    """An agent's user reaches its own keys only; a token that the server forgot is fetched again."""
    enable_authentication(single_member, prefix)
    async with client(single_member.endpoints, ("agent", "secret")) as store:
        await store.put(prefix + "a", b"x")
        with pytest.raises(Refused, match="permission denied"):
            await store.put("/other", b"x")
        with pytest.raises(Refused, match="permission denied"):
            await store.get("/other")
        async with aclosing(store.watch("/other", 0)) as stream, asyncio.timeout(LIMIT_S):
            with pytest.raises(Refused):
                await anext(stream)
        single_member.kill(0)  # its tokens live in memory
        single_member.start(0)
        single_member.wait_ready(0)
        kv = await store.get(prefix + "a")
        assert kv is not None
        lease_id = (await store.grant(60)).lease_id
        assert await store.keepalive(lease_id) == 60
    async with client(single_member.endpoints, ("agent", "wrong")) as store:
        with pytest.raises(Refused, match="check user and password"):
            await store.get(prefix + "a")
    async with client(single_member.endpoints) as store:
        with pytest.raises(Refused):
            await store.get(prefix + "a")


def enable_authentication(cluster: EtcdCluster, prefix: str) -> None:
    """A root user, and a user 'agent' that may use the prefix."""
    for arguments in (
        ("user", "add", "root:root"),
        ("user", "grant-role", "root", "root"),
        ("role", "add", "agent"),
        ("role", "grant-permission", "agent", "--prefix=true", "readwrite", prefix),
        ("user", "add", "agent:secret"),
        ("user", "grant-role", "agent", "agent"),
        ("auth", "enable"),
    ):
        cluster.etcdctl(*arguments)


@pytest.mark.quick
@pytest.mark.parametrize("endpoint", ["ftp://h:1", "http://", "http://h:1/path", "https://h:1"])
async def test_malformed_etcd_endpoint_is_rejected(endpoint: str) -> None:
    with pytest.raises(ValueError, match="etcd endpoint"):
        EtcdStore([endpoint], BootClock())


@pytest.mark.quick
async def test_etcd_client_rejects_an_empty_endpoint_list() -> None:
    with pytest.raises(ValueError, match="at least one"):
        EtcdStore([], BootClock())


async def test_a_renewal_shows_that_a_resting_watch_has_missed_a_change(one_member: EtcdCluster, prefix: str) -> None:
    async with client(one_member.endpoints) as store, client(one_member.endpoints) as other:
        lease_id, seen = (await store.grant(60)).lease_id, await store.put(prefix + "a", b"")
        await store.keepalive(lease_id)
        assert not has_changed_since(store, seen)
        await other.put(prefix + "b", b"")
        await store.keepalive(lease_id)
        assert has_changed_since(store, seen)


async def test_idle_watch_delivers_changes_but_asks_for_progress_only_once_awake(
    one_member: EtcdCluster, prefix: str
) -> None:
    async with client(one_member.endpoints) as store, asyncio.timeout(LIMIT_S):
        pace = store.watch_paces[prefix] = Pace()
        pace.slow_down()
        async with aclosing(store.watch(prefix, await store.put(prefix + "a", b""))) as stream:
            await anext(stream)
            response = asyncio.ensure_future(anext(stream))
            await asyncio.wait({response}, timeout=0.7)
            await store.put(prefix + "b", b"")
            assert [change.key for change in await response] == [prefix + "b"]
            pace.wake()
            assert await anext(stream) == ()


@pytest.mark.parametrize("begins_elsewhere", [False, True])
async def test_idle_watch_rests_at_the_member_that_renews_the_lease_and_leaves_with_it(
    fault_cluster: EtcdCluster, prefix: str, begins_elsewhere: bool
) -> None:
    renewing, other = (index for index in range(3) if index != fault_cluster.leader())
    endpoints = [fault_cluster.endpoints[index] for index in (renewing, other)]
    async with client(endpoints) as store, client(endpoints[1:]) as writer, asyncio.timeout(LIMIT_S):
        pace = store.watch_paces[prefix] = Pace()
        pace.slow_down()
        lease_id = (await store.grant(60)).lease_id
        await store.keepalive(lease_id)
        if begins_elsewhere:  # as after a request that timed out
            store._members.rotate(store._members.current)
        async with aclosing(store.watch(prefix, await writer.put(prefix + "a", b""))) as stream:
            await anext(stream)
            response = asyncio.ensure_future(anext(stream))
            await asyncio.wait({response}, timeout=2)
            assert not response.done(), "it asked for progress"
            fault_cluster.freeze(renewing)
            await eventually_put(writer, prefix + "b", b"")
            await store.keepalive(lease_id)
            assert [change.key for change in await response] == [prefix + "b"]


def client_ports(endpoint: str) -> set[str]:
    """The local ports of this machine's established connections to a member."""
    port = f":{int(endpoint.rpartition(':')[2]):04X}"
    rows = (line.split() for name in ("tcp", "tcp6") for line in Path("/proc/net", name).read_text().splitlines())
    return {row[1] for row in rows if row[2].endswith(port) and row[3] == "01"}


async def test_refreshing_replaces_the_connection_and_loses_no_call_or_event(
    single_member: EtcdCluster, prefix: str, request: pytest.FixtureRequest
) -> None:
    gc.disable()  # daemons collect rarely
    request.addfinalizer(gc.enable)
    (endpoint,) = single_member.endpoints
    others = client_ports(endpoint)  # etcd's own
    async with client([endpoint]) as store, asyncio.timeout(LIMIT_S):
        lease = await store.grant(60)
        async with aclosing(store.watch(prefix, await store.put(prefix + "a", b"first"))) as watch:

            async def use() -> list[bytes | None]:
                assert await store.keepalive(lease.lease_id) == 60
                while not (changes := await anext(watch)):
                    pass
                return [change.value for change in changes]

            assert await use() == [b"first"]
            cycle = [store._members.current.maintenance.Status(pb.StatusRequest())]  # as a failed call leaves one
            await cycle[0]
            cycle.append(cycle)
            del cycle
            old = client_ports(endpoint) - others
            assert len(old) == 1
            refreshing, count = asyncio.create_task(store.refresh_connections()), 0
            while not refreshing.done() or old & client_ports(endpoint):
                await store.put(prefix + "a", value := str(count := count + 1).encode())
                assert await use() == [value]
            assert len(client_ports(endpoint) - others) == 1 and store._keepalive.opened == 1
