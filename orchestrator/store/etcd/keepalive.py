"""Renews any number of etcd leases over one gRPC keepalive stream."""

import asyncio
from collections import deque

import grpc
import grpc.aio

from orchestrator.store.etcd.login import NotConnected
from orchestrator.store.etcd.members import LeaseStream, Member, MemberPool, Metadata, needs_new_token
from orchestrator.store.port import LeaseLost, Refused, StoreError, Unavailable
from orchestrator.store.stubs import etcd_pb2 as pb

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
