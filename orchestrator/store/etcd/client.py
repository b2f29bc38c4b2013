"""Implements the `Store` protocol over the gRPC API of etcd 3.4 or newer."""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Sequence
from contextlib import suppress
from functools import partial

import grpc
import grpc.aio

from fsm.ports import Clock
from orchestrator.store.etcd.auth import has_access_control
from orchestrator.store.etcd.cluster import EtcdCluster
from orchestrator.store.etcd.login import Credentials, NotConnected, ReloadCredentials, Tls
from orchestrator.store.etcd.members import LeaseStream, Member, MemberPool, Metadata, ResponseTooLarge, needs_new_token
from orchestrator.store.etcd.watch import EtcdWatch, Head
from orchestrator.store.port import (
    Change,
    Compacted,
    CreatedAt,
    Delete,
    Grant,
    Guard,
    KeyValue,
    LeaseLost,
    Op,
    Put,
    Refused,
    Snapshot,
    Status,
    StoreError,
    TxnResult,
    Unavailable,
    check_txn,
)
from orchestrator.store.schema.key_text import capped_value, key_text
from orchestrator.store.stubs import etcd_pb2 as pb
from orchestrator.tasks.idle import Pace

__all__ = ["Credentials", "EtcdStore", "Tls"]

PAGE_KEYS = 1000
"""Keys per range response. Decoding a page takes a few milliseconds."""

PAGE_BYTES = 2 << 20
"""Response size at which the page limit stops growing. Any writer can store megabyte values."""

PAGES_IN_RANGE = 16
"""etcd counts a range's keys for every page, so a range with more pages than this is narrowed."""
_MAX_STEM_LENGTH = 100


class EtcdStore:
    """An etcd client that implements `Store`, with failover between cluster members and a deadline on every call.

    Reads are linearizable, and are retried on the next member until `call_timeout_s` elapses. A write is retried only
    if it is known not to have been applied; an unknown outcome raises `Indeterminate`.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        clock: Clock,
        tls: Tls | None = None,
        username: str | None = None,
        password: str | None = None,
        attempt_timeout_s: float = 0.7,
        call_timeout_s: float = 2.0,
        reload: ReloadCredentials | None = None,
    ) -> None:
        """Create a client for ``http://HOST:PORT`` or, with ``tls``, ``https://`` endpoints. Others raise ValueError.

        ``reload`` reloads the credential files; see `Authenticator`. Must be made inside a running event loop.
        """
        credentials = Credentials(tls, username, password)
        self._members = MemberPool(endpoints, clock, credentials, attempt_timeout_s, call_timeout_s, reload)
        self._keepalive = EtcdKeepalive(self._members)
        self.cluster = EtcdCluster(self._members)
        self.watch_paces: dict[str, Pace] = {}
        """By prefix, the watches that ask for progress less often while their daemon is idle."""

    @property
    def can_fail_over(self) -> bool:
        """Whether several members are known."""
        return self._members.size > 1

    def add_endpoint(self, endpoint: str) -> None:
        """Also fail over to this member. Raises ValueError if the endpoint is invalid."""
        self._members.add(endpoint)

    def drop_endpoint(self, endpoint: str) -> None:
        """Stop using this member, unless it is the only one."""
        self._members.drop(endpoint)

    async def refresh_connections(self) -> None:
        """Move to new TCP connections, without a failed call. A router keeps old ones on the line where they began."""
        await self._members.refresh()

    async def get(self, key: str) -> KeyValue | None:
        response = await self._range(f"read of {key}", pb.RangeRequest(key=key.encode()))
        return _key_value(response.kvs[0]) if response.kvs else None

    async def list(self, prefix: str) -> Snapshot:
        """Return all keys under `prefix` at one revision, read in pages so as not to block the event loop."""
        while True:
            with suppress(Compacted):  # the revision was compacted during the read: restart at the current one
                return await self._pages(prefix)

    async def _pages(self, prefix: str) -> Snapshot:
        start = stem = root = prefix.encode()  # each request covers the keys from `start` on that begin with `stem`
        items: list[KeyValue] = []
        head: pb.ResponseHeader | None = None
        limit = PAGE_KEYS
        while True:
            end = prefix_end(stem)
            request = pb.RangeRequest(key=start, range_end=end, limit=limit, revision=head.revision if head else 0)
            try:
                response = await self._range(f"list of {prefix}", request)
            except ResponseTooLarge, Unavailable:
                if limit == 1:
                    raise
                await self._head(prefix)  # raises if etcd is unreachable, rather than the page too large
                limit = max(limit // 32, 1)
                continue
            if response.ByteSize() < PAGE_BYTES:
                limit = min(2 * limit, PAGE_KEYS)
            head = head or response.header
            items += map(_key_value, response.kvs)
            if response.more:
                start = response.kvs[-1].key + b"\0"
                if response.count > PAGES_IN_RANGE * PAGE_KEYS:
                    shared = _common_start(response.kvs[0].key, response.kvs[-1].key)
                    stem = max(stem, shared[:-1][: len(root) + _MAX_STEM_LENGTH], key=len)
            elif end == prefix_end(root):
                return Snapshot(head.revision, head.cluster_id, tuple(items))
            else:
                start = end
                while prefix_end(stem) == end:
                    stem = stem[:-1]

    async def put(self, key: str, value: bytes, lease: int = 0) -> int:
        request = pb.PutRequest(key=key.encode(), value=value, lease=lease)
        response = await self._members.send(f"write of {key}", lambda m: m.kv.Put, request, write=True, lease_id=lease)
        return response.header.revision

    async def delete(self, key: str) -> int:
        request = pb.DeleteRangeRequest(key=key.encode())
        response = await self._members.send(f"deletion of {key}", lambda m: m.kv.DeleteRange, request, write=True)
        return response.header.revision

    async def txn(self, guards: Sequence[Guard], ops: Sequence[Op]) -> TxnResult:
        check_txn(guards, ops)
        request = pb.TxnRequest(compare=[_compare(guard) for guard in guards])
        for op in ops:
            _fill(request.success.add(), op)
        lease_id = next((op.lease for op in ops if isinstance(op, Put) and op.lease), 0)
        operation = f"transaction of {len(ops)} operations{_first_key_suffix(ops)}"
        response = await self._members.send(operation, lambda m: m.kv.Txn, request, write=True, lease_id=lease_id)
        return TxnResult(response.succeeded, response.header.revision)

    def watch(self, prefix: str, start_revision: int) -> AsyncGenerator[tuple[Change, ...]]:
        start = prefix.encode()
        head = partial(self._head, prefix)
        return EtcdWatch(
            self._members, head, start, prefix_end(start), start_revision, self.watch_paces.get(prefix)
        ).changes()

    async def has_revision(self, key: str, revision: int) -> bool:
        request = pb.RangeRequest(key=key.encode(), revision=revision, count_only=True)
        try:
            await self._range(f"read of revision {revision}", request)
        except Compacted:
            return False
        return True

    async def compact(self, revision: int) -> None:
        """Drop the history before `revision`. Retries are safe, so it never raises `Indeterminate`."""
        request = pb.CompactionRequest(revision=revision)
        with suppress(Compacted):
            await self._members.send(f"compaction at revision {revision}", lambda m: m.kv.Compact, request)

    async def grant(self, ttl_s: int) -> Grant:
        """Create a lease of at least `ttl_s` seconds. A lost reply causes a retry; the first lease expires unused."""
        request = pb.LeaseGrantRequest(TTL=ttl_s)
        response = await self._members.send(f"grant of a lease of {ttl_s} s", lambda m: m.lease.LeaseGrant, request)
        return Grant(response.ID, response.TTL)

    @property
    def renewed_revision(self) -> int:
        """etcd's revision at the last renewal of a lease."""
        return self._keepalive.revision

    async def keepalive(self, lease_id: int) -> int:
        return await self._keepalive.renew(lease_id)

    async def revoke(self, lease_id: int) -> None:
        """Revoke a lease if it exists, deleting its keys. Retries are safe, so it never raises `Indeterminate`."""
        operation, request = f"end of lease {lease_id:x}", pb.LeaseRevokeRequest(ID=lease_id)
        with suppress(LeaseLost):
            await self._members.send(operation, lambda m: m.lease.LeaseRevoke, request, lease_id=lease_id)

    async def time_to_live(self, lease_id: int) -> int:
        operation, request = f"age of lease {lease_id:x}", pb.LeaseTimeToLiveRequest(ID=lease_id)
        response = await self._members.send(operation, lambda m: m.lease.LeaseTimeToLive, request, lease_id=lease_id)
        if response.TTL < 0:
            raise LeaseLost(lease_id)
        return response.TTL

    async def status(self) -> Status:
        return await self._members.call("status", _status, write=False)

    async def versions(self) -> set[str]:
        """Return the versions of the members that answer."""
        return {status.version for status in await self._members.ask_each(_status)}

    async def has_access_control(self) -> bool:
        return await has_access_control(self._members)

    async def silent_members(self) -> tuple[str, ...]:
        return await self._members.unreachable()

    async def close(self) -> None:
        await self._keepalive.close()
        await self._members.close()

    aclose = close  # for contextlib.aclosing

    async def _range(self, operation: str, request: pb.RangeRequest) -> pb.RangeResponse:
        return await self._members.send(operation, lambda m: m.kv.Range, request)

    async def _head(self, prefix: str) -> Head:
        """Return etcd's cluster id and current revision, by querying `prefix`, which this client may read."""
        response = await self._range(f"revision for {prefix}", pb.RangeRequest(key=prefix.encode(), count_only=True))
        return response.header.cluster_id, response.header.revision


async def _status(member: Member, metadata: Metadata, timeout_s: float) -> Status:
    response = await member.maintenance.Status(pb.StatusRequest(), metadata=metadata, timeout=timeout_s)
    head = response.header
    return Status(
        member.endpoint,
        response.version,
        head.cluster_id,
        head.member_id,
        response.leader,
        head.revision,
        response.dbSize,
        response.dbSizeInUse,
        response.dbSizeQuota,
    )


def prefix_end(prefix: bytes) -> bytes:
    """Return the etcd ``range_end`` that selects all keys starting with `prefix`. A zero byte means no upper bound."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else b"\0"


def _common_start(first: bytes, second: bytes) -> bytes:
    for index, (one, other) in enumerate(zip(first, second, strict=False)):
        if one != other:
            return first[:index]
    return min(first, second, key=len)


def _first_key_suffix(ops: Sequence[Op]) -> str:
    if not ops:
        return ""
    first = ops[0]
    return f", first on {first.key if isinstance(first, Put | Delete) else first.prefix}"


def _key_value(kv: pb.KeyValue) -> KeyValue:
    return KeyValue(key_text(kv.key), capped_value(kv.value, kv.key), kv.create_revision, kv.mod_revision, kv.lease)


def _compare(guard: Guard) -> pb.Compare:
    key = guard.key.encode()
    if isinstance(guard, CreatedAt):
        return pb.Compare(result=pb.Compare.EQUAL, target=pb.Compare.CREATE, key=key, create_revision=guard.revision)
    return pb.Compare(result=pb.Compare.EQUAL, target=pb.Compare.MOD, key=key, mod_revision=guard.revision)


def _fill(request: pb.RequestOp, op: Op) -> None:
    """Write `op` into a part of a transaction. Passing messages to constructors would copy each value twice more."""
    if isinstance(op, Put):
        put = request.request_put
        put.key, put.value, put.lease = op.key.encode(), op.value, op.lease
    elif isinstance(op, Delete):
        request.request_delete_range.key = op.key.encode()
    else:
        delete, start = request.request_delete_range, op.prefix.encode()
        delete.key, delete.range_end = start, prefix_end(start)


Call = grpc.aio.StreamStreamCall[pb.LeaseKeepAliveRequest, pb.LeaseKeepAliveResponse]


class EtcdKeepalive:
    """Renews etcd leases over one gRPC stream. Any error discards the stream and fails the attempts pending on it."""

    def __init__(self, members: MemberPool) -> None:
        self._members = members
        self._call: Call | None = None
        self._reader: asyncio.Task[None] | None = None
        self._waiting: dict[int, deque[asyncio.Future[int]]] = {}
        self._open_lock = asyncio.Lock()
        self._write_lock = asyncio.Lock()
        self.refreshes = 0
        self.revision = 0
        """etcd's revision at the last renewal."""
        self.opened = 0
        """Streams opened so far; one is enough as long as nothing fails."""

    async def renew(self, lease_id: int) -> int:
        """Renew a lease and return its TTL in seconds, trying etcd members in turn until `call_timeout_s` elapses.

        Raises `LeaseLost`, `Unavailable`, `Refused`.
        """
        deadline = self._members.clock.now() + self._members.call_timeout_s
        last_error = "no try was made"
        while self._members.clock.now() < deadline:
            try:
                ttl_s = await self._attempt(lease_id)
            except Unavailable as error:
                last_error = str(error)
                await self._members.clock.sleep(0.02)
                continue
            if ttl_s <= 0:
                raise LeaseLost(lease_id)
            return ttl_s
        raise Unavailable(f"renewal of lease {lease_id:x}: no etcd member answered, last {last_error}; is etcd up?")

    async def _attempt(self, lease_id: int) -> int:
        timeout_s = self._members.attempt_timeout_s
        call: Call | None = None
        try:
            call = await self._open()
            reply: asyncio.Future[int] = asyncio.get_running_loop().create_future()
            async with asyncio.timeout(timeout_s):
                async with self._write_lock:  # gRPC allows one write at a time on a stream
                    self._waiting.setdefault(lease_id, deque()).append(reply)
                    await call.write(pb.LeaseKeepAliveRequest(ID=lease_id))
                return await reply
        except (TimeoutError, NotConnected, grpc.aio.AioRpcError, asyncio.InvalidStateError) as error:
            # InvalidStateError: the stream had ended before the write
            if isinstance(error, grpc.aio.AioRpcError) and needs_new_token(error):
                self._members.discard_token()
            if call is not None:
                self._drop(call)
            raise Unavailable(f"keepalive stream: {error!r}") from error

    async def _open(self) -> Call:
        async with self._open_lock:
            if (stream := self._members.lease_stream) and stream.member.refreshes != self.refreshes:
                await self._reopen(stream.member)
            if self._call is None:
                member = self._members.current
                try:
                    await self._members.wait_ready(member, self._members.attempt_timeout_s)
                    metadata = await self._members.metadata(member)
                except NotConnected, grpc.aio.AioRpcError:
                    self._members.rotate(member)
                    raise
                self.opened += 1
                self._members.lease_stream = LeaseStream(member)
                return self._start(member, metadata)
            return self._call

    def _start(self, member: Member, metadata: Metadata) -> Call:
        self._call, self.refreshes = member.lease.LeaseKeepAlive(metadata=metadata), member.refreshes
        self._reader = asyncio.create_task(self._read(self._call), name="keepalive answers")
        return self._call

    async def _reopen(self, member: Member) -> None:
        """Continue on the member's new connection, unless a renewal is pending."""
        metadata = await self._members.metadata(member)
        if (old := self._call) is not None and not self._waiting:
            self._start(member, metadata)
            old.cancel()

    async def _read(self, call: Call) -> None:
        """Match each response to its lease's oldest pending renewal. When the stream ends, fail all pending ones.

        etcd 3.7 (not 3.4) closes the stream if the lease has keys that the user may not write.
        """
        failure: StoreError = Unavailable("keepalive stream lost")
        try:
            while isinstance(response := await call.read(), pb.LeaseKeepAliveResponse):
                self.revision = response.header.revision
                if waiting := self._waiting.get(response.ID):
                    reply = waiting.popleft()
                    if not waiting:
                        del self._waiting[response.ID]
                    if not reply.done():
                        reply.set_result(response.TTL)
        except grpc.aio.AioRpcError as error:
            if needs_new_token(error):
                self._members.discard_token()
            elif error.code() is grpc.StatusCode.PERMISSION_DENIED:
                failure = Refused(f"renewal of a lease: {error.details()}; it has keys that this user may not write")
        self._drop(call, failure)

    def _drop(self, call: Call, failure: StoreError | None = None) -> None:
        if self._call is not call:
            return
        self._call = None
        if (stream := self._members.lease_stream) is not None:
            self._members.lease_stream = None
            self._members.rotate(stream.member)
            stream.ended.set()
        call.cancel()
        waiting, self._waiting = self._waiting, {}
        for replies in waiting.values():
            for reply in replies:
                if not reply.done():
                    reply.set_exception(failure or Unavailable("keepalive stream lost"))
                    reply.exception()  # mark it retrieved, since the waiter may be gone

    async def close(self) -> None:
        """Close the keepalive stream to etcd. The leases stay valid until they expire."""
        if self._call is not None:
            self._drop(self._call)
        if self._reader is not None:
            self._reader.cancel()
            await asyncio.gather(self._reader, return_exceptions=True)
