"""etcd access control: the users, roles and key ranges that bgplb needs, and the steps that create them.

etcd roles cover only keys; leases have no owner. etcd authorises lease operations by the attached keys, and versions
differ: 3.4 lets any user renew any lease or attach a key to it, 3.7 does not (`tests/contract/auth/test_roles.py` shows
both). Roles therefore limit what a user can write, but not how long another daemon's lease survives.
"""

import enum
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from orchestrator.store.schema.keys import Keys

ROOT = "root"
"""etcd's superuser and its role. Both must exist before access control is enabled."""

NAME_PREFIX = "bgplb-"
"""Name prefix of bgplb's users and roles. Others are never read, changed or removed."""


class Access(enum.StrEnum):
    READ = "read"
    WRITE = "write"
    BOTH = "read and write"


@dataclass(frozen=True, slots=True, order=True)
class Range:
    """A single etcd key or, if `end` is set, all keys from `key` (inclusive) to `end` (exclusive)."""

    key: str
    end: str = ""

    def __str__(self) -> str:
        if not self.end:
            return self.key
        return f"{self.key}*" if self == prefix_range(self.key) else f"{self.key} to {self.end}"


def prefix_range(prefix: str) -> Range:
    """Return the range of all keys under `prefix`, which must end with '/'. The range ends at '0', the next byte."""
    return Range(prefix, prefix.removesuffix("/") + "0")


Permissions = Mapping[Range, Access]


@dataclass(frozen=True, slots=True)
class Principal:
    """An etcd user and its single role. With TLS client certificates, `user` is the certificate's common name."""

    user: str
    role: str
    permissions: Permissions


@dataclass(frozen=True, slots=True)
class AuthState:
    """The bgplb and root users and roles that exist in etcd, and whether access control is enabled."""

    users: Mapping[str, frozenset[str]] = field(default_factory=dict)
    """Roles by user."""
    roles: Mapping[str, Permissions] = field(default_factory=dict)
    """Permissions by role. The root role needs none, so its entry is empty."""
    enabled: bool = False


@dataclass(frozen=True, slots=True)
class AddRole:
    """Create a role without permissions."""

    role: str

    def __str__(self) -> str:
        return f"role {self.role}: created"


@dataclass(frozen=True, slots=True)
class GrantPermission:
    """Grant a role access to a key range, replacing any earlier grant for the same range."""

    role: str
    range: Range
    access: Access

    def __str__(self) -> str:
        return f"role {self.role}: may {self.access} {self.range}"


@dataclass(frozen=True, slots=True)
class RevokePermission:
    """Revoke a role's access to a key range."""

    role: str
    range: Range

    def __str__(self) -> str:
        return f"role {self.role}: may no longer access {self.range}"


@dataclass(frozen=True, slots=True)
class AddUser:
    """Create a user. Without a supplied password it can log in only by certificate."""

    user: str

    def __str__(self) -> str:
        return f"user {self.user}: created"


@dataclass(frozen=True, slots=True)
class SetPassword:
    """Set an existing user's password to the supplied one."""

    user: str

    def __str__(self) -> str:
        return f"user {self.user}: password set"


@dataclass(frozen=True, slots=True)
class GrantRole:
    user: str
    role: str

    def __str__(self) -> str:
        return f"user {self.user}: has role {self.role}"


@dataclass(frozen=True, slots=True)
class RevokeRole:
    user: str
    role: str

    def __str__(self) -> str:
        return f"user {self.user}: no longer has role {self.role}"


@dataclass(frozen=True, slots=True)
class DeleteUser:
    """Delete a user, whose certificate or password then gives access to no key."""

    user: str

    def __str__(self) -> str:
        return f"user {self.user}: deleted"


@dataclass(frozen=True, slots=True)
class DeleteRole:
    role: str

    def __str__(self) -> str:
        return f"role {self.role}: deleted"


@dataclass(frozen=True, slots=True)
class Enable:
    """Enable access control, after which every client must authenticate."""

    def __str__(self) -> str:
        return "access control: on"


Step = (
    AddRole
    | GrantPermission
    | RevokePermission
    | AddUser
    | SetPassword
    | GrantRole
    | RevokeRole
    | DeleteUser
    | DeleteRole
    | Enable
)


def orchestrator(keys: Keys, name: str) -> Principal:
    """Return an orchestrator's etcd user and role, which may read all bgplb keys and write all but the agents'.

    All orchestrators share one role. A new leader revokes its predecessor's lease, which requires write access to every
    attached key: leader, registration and heartbeat.
    """
    own = "orchestrator"
    written = (
        Range(keys.meta),
        Range(keys.leader),
        Range(keys.epoch_counter),
        prefix_range(keys.specs_prefix),
        prefix_range(keys.machines_prefix),
        prefix_range(keys.histories_prefix),
        prefix_range(keys.desired_all_prefix),
        prefix_range(keys.requests_prefix),
        prefix_range(f"{keys.agents_prefix}{own}/"),
        prefix_range(keys.heartbeats(own)),
    )
    permissions = {prefix_range(keys.prefix): Access.READ, **dict.fromkeys(written, Access.WRITE)}
    return Principal(f"{NAME_PREFIX}{own}-{name}", f"{NAME_PREFIX}{own}", permissions)


def agent(keys: Keys, role: str, name: str) -> Principal:
    """Return an agent's etcd user and role, which may write only that agent's keys and read its desired state.

    The agent may also read its registration (to detect a duplicate name), its status reports (to detect outside
    changes) and the store's UUID (to detect a replaced store).
    """
    permissions = {
        Range(keys.meta): Access.READ,
        Range(keys.agent(role, name)): Access.BOTH,
        Range(keys.heartbeat(role, name)): Access.WRITE,
        prefix_range(keys.observed_prefix(role, name)): Access.BOTH,
        prefix_range(keys.desired_prefix(role, name)): Access.READ,
    }
    own = f"{NAME_PREFIX}{role}-{name}"
    return Principal(own, own, permissions)


def operator(keys: Keys, name: str) -> Principal:
    """Return a CLI operator's etcd user and role, which may read all bgplb keys and write only operator requests."""
    permissions = {prefix_range(keys.prefix): Access.READ, prefix_range(keys.requests_prefix): Access.WRITE}
    return Principal(f"{NAME_PREFIX}operator-{name}", f"{NAME_PREFIX}operator", permissions)


def principal_of(keys: Keys, user: str) -> Principal:
    """Return the role and permissions of the user bgplb-ROLE-NAME. Raises ValueError for any other name."""
    match user.split("-", 2):
        case ["bgplb", "orchestrator", name]:
            return orchestrator(keys, name)
        case ["bgplb", "operator", name]:
            return operator(keys, name)
        case ["bgplb", "edge" | "node" as role, name]:
            return agent(keys, role, name)
    roles = "orchestrator, edge, node or operator"
    raise ValueError(f"user {user!r}: must be {NAME_PREFIX}ROLE-NAME with the role {roles}")


def plan_steps(
    current: AuthState, desired: Iterable[Principal], passwords: Iterable[str], *, enable: bool = False
) -> list[Step]:
    """Return the ordered changes that turn etcd's existing users and roles (`current`) into those in `desired`.

    `passwords` names the users for which a password was supplied. Passwords cannot be compared, so they are always set.
    Users and roles missing from `desired` are kept: omitting a name must not lock out a running daemon.
    """
    with_password = set(passwords)
    changes: list[Step] = []
    principals = list(desired)
    roles = {principal.role: principal.permissions for principal in principals}
    for role, permissions in sorted(roles.items()):
        changes += _role_steps(role, current.roles.get(role), permissions)
    if ROOT not in current.roles:
        changes.append(AddRole(ROOT))
    for user, role in [*sorted((principal.user, principal.role) for principal in principals), (ROOT, ROOT)]:
        changes += _user_steps(user, role, current.users.get(user), user in with_password)
    if enable and not current.enabled:
        changes.append(Enable())
    return changes


def _role_steps(role: str, existing: Permissions | None, desired: Permissions) -> list[Step]:
    changes: list[Step] = [] if existing is not None else [AddRole(role)]
    granted = existing or {}
    for range_, access in sorted(desired.items()):
        if granted.get(range_) != access:
            changes.append(GrantPermission(role, range_, access))
    return changes + [RevokePermission(role, range_) for range_ in sorted(granted) if range_ not in desired]


def _user_steps(user: str, role: str, existing: frozenset[str] | None, with_password: bool) -> list[Step]:
    changes: list[Step] = []
    if existing is None:
        changes.append(AddUser(user))
    elif with_password:
        changes.append(SetPassword(user))
    granted = existing or frozenset()
    if role not in granted:
        changes.append(GrantRole(user, role))
    surplus = sorted(granted - {role}) if user != ROOT else []
    return changes + [RevokeRole(user, other) for other in surplus]
