"""Reads and changes the membership of an etcd cluster over gRPC."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import NamedTuple

from fsm.ports import Clock
from orchestrator.store.etcd.login import Credentials
from orchestrator.store.etcd.members import MemberPool
from orchestrator.store.port import Refused, StoreError
from orchestrator.store.stubs import etcd_pb2 as pb

_ATTEMPT_S, _CALL_S = 1.5, 3.0


class ClusterMember(NamedTuple):
    """An entry of etcd's member list. `name` and `client_urls` are empty until the member has started."""

    id: int
    name: str
    peer_urls: tuple[str, ...]
    client_urls: tuple[str, ...]
    learner: bool
    """A learner receives the data, but neither votes nor serves clients."""


class EtcdCluster:
    """A client of etcd's membership API. Changes need the root user. Methods raise StoreError."""

    def __init__(self, members: MemberPool) -> None:
        self._members = members

    async def members(self) -> list[ClusterMember]:
        request = pb.MemberListRequest()
        listed = (await self._members.send("member list", lambda m: m.cluster.MemberList, request)).members
        return [ClusterMember(m.ID, m.name, tuple(m.peerURLs), tuple(m.clientURLs), m.isLearner) for m in listed]

    async def is_leader(self) -> bool:
        """Return whether the member that answers leads the cluster. Learners answer this too."""
        status = await self._members.send("status", lambda m: m.maintenance.Status, pb.StatusRequest())
        return status.leader == status.header.member_id

    async def add_learner(self, peer_url: str) -> None:
        """Add a learner, which does not change the quorum. Retries are safe: etcd rejects a duplicate."""
        request = pb.MemberAddRequest(peerURLs=[peer_url], isLearner=True)
        await self._members.send(f"addition of {peer_url}", lambda m: m.cluster.MemberAdd, request)

    async def set_peer_url(self, moved: ClusterMember, peer_url: str) -> None:
        request = pb.MemberUpdateRequest(ID=moved.id, peerURLs=[peer_url])
        await self._members.send(f"update of {moved.name}", lambda m: m.cluster.MemberUpdate, request)

    async def promote(self, learner: ClusterMember) -> None:
        """Make a learner a voting member. etcd refuses until the learner has caught up."""
        request = pb.MemberPromoteRequest(ID=learner.id)
        await self._members.send(f"promotion of {learner.name}", lambda m: m.cluster.MemberPromote, request)

    async def remove(self, member: ClusterMember) -> None:
        """Remove a member. etcd refuses if the remaining voters that are up would be no majority."""
        request = pb.MemberRemoveRequest(ID=member.id)
        await self._members.send(f"removal of {member.name}", lambda m: m.cluster.MemberRemove, request)

    async def move_leader(self, voter: ClusterMember) -> None:
        """Hand the leadership to `voter`. Only the leader accepts this request."""
        request = pb.MoveLeaderRequest(targetID=voter.id)
        await self._members.send(f"handover to {voter.name}", lambda m: m.maintenance.MoveLeader, request)

    async def may_read(self, key: str, *, local: bool = False) -> bool:
        """Return whether this login may read `key`. Unless `local` is set, an answer needs a quorum."""
        request = pb.RangeRequest(key=key.encode(), serializable=local, count_only=True)
        try:
            await self._members.send(f"read of {key}", lambda m: m.kv.Range, request)
        except Refused as error:
            if "permission denied" not in str(error):
                raise
            return False
        return True


@asynccontextmanager
async def open_cluster(endpoints: Sequence[str], clock: Clock, credentials: Credentials) -> AsyncIterator[EtcdCluster]:
    """Yield a membership client, and close its connections afterwards."""
    members = MemberPool(endpoints, clock, credentials, _ATTEMPT_S, _CALL_S)
    try:
        yield EtcdCluster(members)
    finally:
        await members.close()


async def is_healthy(endpoint: str, clock: Clock, credentials: Credentials) -> bool:
    """Return whether the member at `endpoint` votes, has a quorum and is up to date."""
    try:
        async with open_cluster([endpoint], clock, credentials) as cluster:
            await cluster.may_read("health")  # etcd confirms the quorum before it checks the permission
    except StoreError:
        return False
    return True
