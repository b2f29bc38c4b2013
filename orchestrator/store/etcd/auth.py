"""Reading and changing etcd's users and roles (3.4 and newer), over its gRPC interface."""

from collections.abc import Awaitable, Mapping, Sequence

import grpc
import grpc.aio

from fsm.ports import Clock
from orchestrator.store.auth import (
    NAME_PREFIX,
    ROOT,
    Access,
    AddRole,
    AddUser,
    AuthState,
    DeleteRole,
    DeleteUser,
    Enable,
    GrantPermission,
    GrantRole,
    Principal,
    Range,
    RevokePermission,
    RevokeRole,
    SetPassword,
    Step,
    plan_steps,
)
from orchestrator.store.etcd.login import Credentials, NotConnected, Tls
from orchestrator.store.etcd.members import Member, MemberPool, Metadata
from orchestrator.store.port import Refused
from orchestrator.store.stubs import etcd_pb2 as pb
from orchestrator.store.stubs import etcd_pb2_grpc as rpc

_TYPES = {Access.READ: pb.Permission.READ, Access.WRITE: pb.Permission.WRITE, Access.BOTH: pb.Permission.READWRITE}
_ACCESS = {number: access for access, number in _TYPES.items()}
_CALL_S, _ATTEMPT_S = 10.0, 5.0
"""Generous timeouts: etcd may take tenths of a second to hash a password, and only the CLI waits."""


class EtcdAuth:
    """Manages etcd's users and roles. Create it with `connect`. Its StoreError messages never contain a password."""

    def __init__(self, members: MemberPool, enabled: bool) -> None:
        self._members = members
        self.enabled = enabled
        """Whether access control is on."""

    @classmethod
    async def connect(
        cls,
        endpoints: Sequence[str],
        clock: Clock,
        tls: Tls | None = None,
        username: str | None = None,
        password: str | None = None,
    ) -> EtcdAuth:
        """Return a client that uses the password only if etcd has auth enabled. Raises `Unavailable`, `Refused`."""
        probe = MemberPool(endpoints, clock, Credentials(tls), _ATTEMPT_S, _CALL_S)
        try:
            enabled = await has_access_control(probe)
        finally:
            await probe.close()
        if not enabled:
            username = password = None
        credentials = Credentials(tls, username, password)
        return cls(MemberPool(endpoints, clock, credentials, _ATTEMPT_S, _CALL_S), enabled)

    async def read(self) -> AuthState:
        """Read bgplb's users and roles from etcd, along with the root user and role."""
        send = self._members.send
        users: dict[str, frozenset[str]] = {}
        roles: dict[str, dict[Range, Access]] = {}
        for name in _ours((await send("list of users", lambda m: m.auth.UserList, pb.AuthUserListRequest())).users):
            user = await send(f"read of user {name}", lambda m: m.auth.UserGet, pb.AuthUserGetRequest(name=name))
            users[name] = frozenset(user.roles)
        for name in _ours((await send("list of roles", lambda m: m.auth.RoleList, pb.AuthRoleListRequest())).roles):
            roles[name] = await self._permissions_of(name) if name != ROOT else {}
        return AuthState(users, roles, self.enabled)

    async def _permissions_of(self, role: str) -> dict[Range, Access]:
        request = pb.AuthRoleGetRequest(role=role)
        response = await self._members.send(f"read of role {role}", lambda m: m.auth.RoleGet, request)
        return {_range(perm): _ACCESS[perm.permType] for perm in response.perm}

    async def check_password(self, user: str, password: str) -> bool:
        """Whether the password is correct. False while access control is off, because it cannot be checked."""
        if not self.enabled:
            return False
        request = pb.AuthenticateRequest(name=user, password=password)
        member = self._members.current
        try:
            await member.wait_connected(_ATTEMPT_S)
            await member.auth.Authenticate(request, timeout=_ATTEMPT_S)
        except grpc.aio.AioRpcError, NotConnected:
            return False  # in doubt it is set again, which does no harm
        return True

    async def ensure_users(
        self, principals: Sequence[Principal], passwords: Mapping[str, str] | None = None, *, enable: bool = False
    ) -> list[Step]:
        """Create or update these users and their roles, and return the changes. `enable` turns access control on."""
        new = {
            user: secret for user, secret in (passwords or {}).items() if not await self.check_password(user, secret)
        }
        steps = list(plan_steps(await self.read(), principals, new, enable=enable))
        for step in steps:
            await self.apply(step, passwords or {})
        return steps

    async def apply(self, step: Step, passwords: Mapping[str, str]) -> None:
        """Apply one change to etcd's users or roles. Creating an existing one or deleting a missing one succeeds."""

        def invoke(member: Member, metadata: Metadata, timeout_s: float) -> Awaitable[object]:
            return _send(member.auth, step, passwords, metadata, timeout_s)

        try:
            await self._members.call(str(step), invoke, write=False)
        except Refused as error:
            if ("name not found" if isinstance(step, DeleteUser | DeleteRole) else "already exist") not in str(error):
                raise
        if isinstance(step, Enable):
            self.enabled = True

    async def close(self) -> None:
        await self._members.close()

    aclose = close  # for contextlib.aclosing


def _send(
    auth: rpc.AuthAsyncStub, step: Step, passwords: Mapping[str, str], metadata: Metadata, timeout_s: float
) -> Awaitable[object]:
    match step:
        case AddRole(role):
            return auth.RoleAdd(pb.AuthRoleAddRequest(name=role), metadata=metadata, timeout=timeout_s)
        case GrantPermission(role, range_, access):
            perm = pb.Permission(permType=_TYPES[access], key=_raw(range_.key), range_end=_raw(range_.end))
            allow = pb.AuthRoleGrantPermissionRequest(name=role, perm=perm)
            return auth.RoleGrantPermission(allow, metadata=metadata, timeout=timeout_s)
        case RevokePermission(role, range_):
            forbid = pb.AuthRoleRevokePermissionRequest(role=role, key=_raw(range_.key), range_end=_raw(range_.end))
            return auth.RoleRevokePermission(forbid, metadata=metadata, timeout=timeout_s)
        case AddUser(user):
            options = pb.UserAddOptions(no_password=user not in passwords)
            add = pb.AuthUserAddRequest(name=user, password=passwords.get(user, ""), options=options)
            return auth.UserAdd(add, metadata=metadata, timeout=timeout_s)
        case SetPassword(user):
            change = pb.AuthUserChangePasswordRequest(name=user, password=passwords[user])
            return auth.UserChangePassword(change, metadata=metadata, timeout=timeout_s)
        case GrantRole(user, role):
            give = pb.AuthUserGrantRoleRequest(user=user, role=role)
            return auth.UserGrantRole(give, metadata=metadata, timeout=timeout_s)
        case RevokeRole(user, role):
            take = pb.AuthUserRevokeRoleRequest(name=user, role=role)
            return auth.UserRevokeRole(take, metadata=metadata, timeout=timeout_s)
        case DeleteUser(user):
            return auth.UserDelete(pb.AuthUserDeleteRequest(name=user), metadata=metadata, timeout=timeout_s)
        case DeleteRole(role):
            return auth.RoleDelete(pb.AuthRoleDeleteRequest(role=role), metadata=metadata, timeout=timeout_s)
        case Enable():
            return auth.AuthEnable(pb.AuthEnableRequest(), metadata=metadata, timeout=timeout_s)


async def has_access_control(members: MemberPool) -> bool:
    """Return whether etcd's access control is on, by trying a login without a password: etcd 3.4 has no status call."""

    async def invoke(member: Member, _metadata: Metadata, timeout_s: float) -> bool:
        try:
            await member.auth.Authenticate(pb.AuthenticateRequest(name=ROOT), timeout=timeout_s)
        except grpc.aio.AioRpcError as error:
            details = error.details() or ""
            if "authentication is not enabled" in details:
                return False
            if error.code() is grpc.StatusCode.INVALID_ARGUMENT or "authentication failed" in details:
                return True
            raise
        return True

    return await members.call("access control check", invoke, write=False)


def _ours(names: Sequence[str]) -> list[str]:
    return [name for name in names if name == ROOT or name.startswith(NAME_PREFIX)]


def _range(perm: pb.Permission) -> Range:
    return Range(perm.key.decode(errors="surrogateescape"), perm.range_end.decode(errors="surrogateescape"))


def _raw(text: str) -> bytes:
    return text.encode(errors="surrogateescape")
