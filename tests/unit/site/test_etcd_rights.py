"""Which keys each etcd user gets, and the steps that grant and revoke them. etcd's users are kept in memory."""

from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from fsm.records import Identity
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.config import sections
from orchestrator.pki.keys import MEMBER
from orchestrator.site.description import ControlHost
from orchestrator.site.etcd import users
from orchestrator.site.etcd.settings import CRL_FILE, MemberOptions, member_environment
from orchestrator.site.join import access
from orchestrator.site.join.access import KEYS, EtcdAccess, principal_for
from orchestrator.site.servers.roster import Entry, Roster, StoredRoster
from orchestrator.store import auth
from orchestrator.store.auth import Access, AuthState, Principal, Range, plan_steps, prefix_range
from orchestrator.store.etcd import auth as wire
from orchestrator.store.port import Delete, DeletePrefix, Refused
from orchestrator.store.schema.records import decode
from orchestrator.store.stubs import etcd_pb2 as pb

READ, WRITE, BOTH = Access.READ, Access.WRITE, Access.BOTH


def rights(principal):
    return {str(range_).removeprefix(KEYS.prefix): each for range_, each in principal.permissions.items()}


def named(*keys):
    return [key.removeprefix(KEYS.prefix) + "*" * key.endswith("/") for key in keys]


def test_a_prefix_covers_no_longer_name():
    assert prefix_range("/a/gw/") == Range("/a/gw/", "/a/gw0")


@pytest.mark.parametrize("role", ["edge", "node"])
def test_an_agent_writes_only_its_own_reports_and_reads_only_its_own_commands(role):
    principal = auth.principal_of(KEYS, user := f"bgplb-{role}-gw-a")
    own = (each(role, "gw-a") for each in (KEYS.agent, KEYS.heartbeat, KEYS.observed_prefix, KEYS.desired_prefix))
    assert rights(principal) == dict(zip(named(KEYS.meta, *own), (READ, BOTH, WRITE, BOTH, READ), strict=True))
    assert (principal.user, principal.role) == (user, user)


@pytest.mark.parametrize("role", ["orchestrator", "operator"])
def test_orchestrators_write_no_agents_key_and_operators_only_requests(role):
    written = [KEYS.requests_prefix]
    if role == "orchestrator":
        written += KEYS.meta, KEYS.leader, KEYS.epoch_counter, KEYS.specs_prefix, KEYS.machines_prefix
        written += KEYS.histories_prefix, KEYS.desired_all_prefix, f"{KEYS.agents_prefix}{role}/", KEYS.heartbeats(role)
    principal = auth.principal_of(KEYS, f"bgplb-{role}-a-b")
    assert rights(principal) == {"*": READ} | dict.fromkeys(named(*written), WRITE)
    assert (principal.user, principal.role) == (f"bgplb-{role}-a-b", f"bgplb-{role}")
    assert principal_for("bgplb-x", principal.role) == Principal("bgplb-x", principal.role, principal.permissions)


@pytest.mark.parametrize("name", ["root", "bgplb-root-a", "other-node-a", "bgplb-node"])
def test_no_other_name_gets_a_right(name):
    with pytest.raises(ValueError, match="must be"):
        auth.principal_of(KEYS, name)


@pytest.mark.parametrize(
    ("user", "role"), [("root", "bgplb-operator"), ("bgplb-a", "root"), ("bgplb-a", "bgplb-node-a/b")]
)
def test_a_stored_user_gets_only_a_role_of_bgplb(user, role):
    with pytest.raises(ValueError, match="must be a user and a role"):
        principal_for(user, role)


A, B, C = Range("a"), Range("b", "c"), Range("d")
USER = Principal("bgplb-u", "bgplb-r", {A: READ, B: WRITE})
FRESH = [
    *(auth.AddRole("bgplb-r"), auth.GrantPermission("bgplb-r", A, READ), auth.GrantPermission("bgplb-r", B, WRITE)),
    *(auth.AddRole("root"), auth.AddUser("bgplb-u"), auth.GrantRole("bgplb-u", "bgplb-r")),
    *(auth.AddUser("root"), auth.GrantRole("root", "root")),
]


def test_access_control_is_enabled_last_and_only_on_request():
    assert plan_steps(AuthState(), [USER], ["root"]) == FRESH
    assert plan_steps(AuthState(), [USER], [], enable=True) == [*FRESH, auth.Enable()]
    assert plan_steps(AuthState(), [Principal("bgplb-v", "bgplb-s", {}), USER], [])[:3] == FRESH[:3]


def test_surplus_rights_are_revoked_after_the_right_ones_are_granted():
    present = {"bgplb-u": frozenset({"root"}), "root": frozenset({"root", "own"}), "bgplb-other": frozenset({"x"})}
    state = AuthState(present, {"bgplb-r": {A: BOTH, B: WRITE, C: READ}, "root": {}}, enabled=True)
    assert plan_steps(state, [USER], ["bgplb-u"], enable=True) == [
        *(auth.GrantPermission("bgplb-r", A, READ), auth.RevokePermission("bgplb-r", C)),
        *(auth.SetPassword("bgplb-u"), auth.GrantRole("bgplb-u", "bgplb-r"), auth.RevokeRole("bgplb-u", "root")),
    ]


def granted(kind):
    return {"name": "r", "perm": pb.Permission(permType=kind, key=b"b", range_end=b"c")}


@pytest.mark.parametrize(
    ("step", "method", "fields"),
    [
        (auth.AddRole("r"), "RoleAdd", {"name": "r"}),
        (auth.GrantPermission("r", B, READ), "RoleGrantPermission", granted(pb.Permission.READ)),
        (auth.GrantPermission("r", B, WRITE), "RoleGrantPermission", granted(pb.Permission.WRITE)),
        (auth.GrantPermission("r", B, BOTH), "RoleGrantPermission", granted(pb.Permission.READWRITE)),
        (auth.RevokePermission("r", B), "RoleRevokePermission", {"role": "r", "key": b"b", "range_end": b"c"}),
        (auth.AddUser("u"), "UserAdd", {"name": "u", "password": "p", "options": pb.UserAddOptions()}),
        (auth.AddUser("v"), "UserAdd", {"name": "v", "options": pb.UserAddOptions(no_password=True)}),
        (auth.SetPassword("u"), "UserChangePassword", {"name": "u", "password": "p"}),
        (auth.GrantRole("u", "r"), "UserGrantRole", {"user": "u", "role": "r"}),
        (auth.RevokeRole("u", "r"), "UserRevokeRole", {"name": "u", "role": "r"}),
        (auth.DeleteUser("u"), "UserDelete", {"name": "u"}),
        (auth.DeleteRole("r"), "RoleDelete", {"role": "r"}),
        (auth.Enable(), "AuthEnable", {}),
    ],
    ids=range(13),
)
def test_each_step_is_sent_as_it_was_planned(step, method, fields):
    wire._send(stub := Mock(), step, {"u": "p"}, "login", 5)
    request = getattr(pb, f"Auth{method.removeprefix('Auth')}Request")(**fields)
    assert stub.mock_calls == [(method, (request,), {"metadata": "login", "timeout": 5})]


@pytest.mark.parametrize(
    ("step", "harmless"), [(auth.DeleteUser("u"), "user name not found"), (auth.AddUser("u"), "name already exists")]
)
async def test_only_the_refusal_of_a_step_that_is_done_already_is_ignored(step, harmless):
    for error in {"user name not found", "name already exists", "permission denied"}:
        applying = wire.EtcdAuth(Mock(call=AsyncMock(side_effect=Refused(error))), True).apply(step, {})
        if error == harmless:
            await applying
        else:
            with pytest.raises(Refused):
                await applying


class Etcd(wire.EtcdAuth):
    """`users` has the role of each user, and `steps` all changes in order."""

    def __init__(self):
        self.enabled, self.users, self.steps = True, {"root": "root"}, []
        self.aclose = AsyncMock()

    async def read(self):
        return AuthState({user: frozenset({role}) for user, role in self.users.items()}, {"root": {}}, self.enabled)

    async def apply(self, step, passwords):
        assert passwords == {}
        self.steps.append(step)
        if isinstance(step, auth.GrantRole):
            self.users[step.user] = step.role
        elif isinstance(step, auth.DeleteUser):
            del self.users[step.user]

    async def txn(self, conditions, ops):
        assert conditions == ()
        self.steps += ops


ACCESS = EtcdAccess(["endpoint"], "clock", "tls")


@pytest.fixture
def etcd(monkeypatch):
    def connect(*arguments):
        assert arguments == (["endpoint"], "clock", "tls")
        return etcd

    etcd = Etcd()
    monkeypatch.setattr(access, "EtcdAuth", Mock(connect=AsyncMock(side_effect=connect)))
    monkeypatch.setattr(access, "EtcdStore", connect)
    return etcd


async def test_a_gateway_gets_its_own_role_and_nothing_while_access_control_is_off(etcd):
    etcd.enabled = False
    with pytest.raises(Refused, match="access control is off"):
        await ACCESS.grant("a", "bgplb-node-a_1")
    assert etcd.steps == []
    etcd.enabled = True
    await ACCESS.grant("a", "bgplb-node-a_1")
    assert etcd.users == {"root": "root", "bgplb-node-a_1": "bgplb-node-a"}
    permissions = {each.range: each.access for each in etcd.steps if isinstance(each, auth.GrantPermission)}
    assert permissions == auth.agent(KEYS, "node", "a").permissions


async def test_a_clusters_new_users_replace_only_its_earlier_ones(etcd):
    kept = {"root": "root", "bgplb-edge-s_1": "e", "bgplb-node-b": "n", "bgplb-node-b_1f": "bgplb-node-b"}
    etcd.users = kept | {"bgplb-node-a_1f": "bgplb-node-a", "bgplb-orchestrator-o_1": "bgplb-orchestrator"}
    await ACCESS.set_cluster_users({"bgplb-node-b_1f": ("node", "b"), "bgplb-orchestrator-o_2": ("orchestrator", "o")})
    assert etcd.users == kept | {"bgplb-orchestrator-o_2": "bgplb-orchestrator"}
    assert auth.DeleteUser("bgplb-node-b_1f") not in etcd.steps


async def test_a_gateway_loses_all_its_users_before_its_keys_are_replaced(etcd):
    own = {"bgplb-node-a": "x", "bgplb-node-a_1_2": "x", "bgplb-node-+_1": "bgplb-node-a"}
    etcd.users = own | {"bgplb-node-a-b_1": "bgplb-node-a-b", "bgplb-edge-a": "bgplb-edge-a"}
    await ACCESS.revoke("a")
    *steps, put = etcd.steps
    assert steps == [
        *(*map(auth.DeleteUser, own), auth.DeleteRole("bgplb-node-a")),
        *(Delete(KEYS.agent("node", "a")), Delete(KEYS.heartbeat("node", "a"))),
        DeletePrefix(KEYS.observed_prefix("node", "a")),
    ]
    identity = decode(put.value, Identity, put.key)
    assert (put.key, identity.role, identity.name) == (KEYS.spec("Identity", "node.a"), "node", "a")
    assert put != access.revocation("a")[-1], "its WireGuard key is a new one"


async def test_a_servers_roles_go_before_its_users_so_that_a_repeat_still_finds_them(etcd):
    etcd.users |= {"a": "a", "b": "b"}
    await ACCESS.delete_users(["a", "b"])
    assert etcd.steps == [*map(auth.DeleteRole, "ab"), *map(auth.DeleteUser, "ab")]


@pytest.mark.parametrize(
    ("scheme", "passwords", "missing"),
    [("https", [], ""), ("http", [], "bgplb-u"), ("http", ["bgplb-u"], "")],
)
async def test_no_user_is_created_that_could_never_log_in(etcd, monkeypatch, scheme, passwords, missing):
    etcd.ensure_users = AsyncMock(return_value=[])
    monkeypatch.setattr(users, "_connect", AsyncMock(return_value=etcd))
    section, given = sections.Etcd(endpoints=(f"{scheme}://localhost:2379",)), dict.fromkeys(passwords, "p")
    if missing:
        with pytest.raises(BgplbError, match=f"no password for {missing},") as refused:
            await users.bootstrap(None, section, [USER], given, True)
        assert (refused.value.code, etcd.ensure_users.called) == (ExitCode.BAD_INPUT, False)
    else:
        await users.bootstrap(None, section, [USER], given, True)
        etcd.ensure_users.assert_called_once_with([USER], given, enable=True)


def test_a_member_admits_only_certificates_and_on_its_peer_port_only_members():
    hosts, options = [ControlHost(name="a", address="192.0.2.1")], MemberOptions(restrict_peers=True, crl="list")
    lines = member_environment("a", hosts, Path("/etc/bgplb"), options, wan=False).splitlines()
    assert {line.removeprefix("ETCD_") for line in lines} >= {
        *(
            f"{port}{x}"
            for port in ("", "PEER_")
            for x in ("CLIENT_CERT_AUTH=true", "TRUSTED_CA_FILE=/etc/bgplb/ca.pem")
        ),
        *("ENABLE_V2=false", "ENABLE_GRPC_GATEWAY=false", f"PEER_CERT_ALLOWED_CN={MEMBER}"),
        *(f"CLIENT_CRL_FILE=/etc/bgplb/{CRL_FILE}", "LISTEN_PEER_URLS=https://127.0.0.1:2380"),
    }
    assert not any("SKIP" in line for line in lines)


async def test_only_a_holder_of_the_cas_key_can_put_a_server_in_the_roster():
    store, roster = AsyncMock(), Roster([Entry("a", "192.0.2.1", "192.0.2.1")])
    own, forged = (StoredRoster(store, key).put(roster).value for key in (b"the key", b"another"))
    for value in (own, forged, own.replace(b"192.0.2.1", b"192.0.2.9"), own[32:]):
        store.get.return_value = SimpleNamespace(value=value)
        assert await StoredRoster(store, b"the key").read() == (roster if value == own else Roster())
