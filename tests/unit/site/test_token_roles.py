"""Every role of a token against every request of the join endpoint, over TLS on loopback and with a fake etcd."""

import asyncio
import inspect
import socket
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from typing import get_args
from unittest.mock import AsyncMock

import pytest
from cryptography import x509
from msgspec.structs import asdict, replace

from orchestrator.cli.setup_steps import Role
from orchestrator.pki.authority import CA, Authority
from orchestrator.pki.keys import build_csr, new_key
from orchestrator.process.clock import BootClock
from orchestrator.site.description import ControlHost, Join
from orchestrator.site.join import protocol
from orchestrator.site.join.access import EtcdAccess
from orchestrator.site.join.admission import Admission
from orchestrator.site.join.client import JoinClient
from orchestrator.site.join.endpoint import Endpoint, server_context
from orchestrator.site.join.protocol import Denied, JoinRequest, LoginRequest, Token, Unreachable, make_csr, read_csr
from orchestrator.site.join.records import Member, Records
from orchestrator.site.join.registry import Registry
from orchestrator.site.server import GROUP_FILE, SITE_FILE, group_text, read_server, site_text
from orchestrator.site.servers.roster import Entry, Roster, StoredRoster
from orchestrator.site.shared.secret_files import Inbox
from tests.support.etcd.fake import FakeEtcd, FakeStore
from tests.support.repository.sources import REPOSITORY

NOW = datetime.now(UTC)
AUTHORITY = Authority(CA, NOW, 1)
CA_PEM, CA_KEY = AUTHORITY.pem.encode(), AUTHORITY.key.encode()
PIN = protocol.pin_of(x509.load_pem_x509_certificate(CA_PEM))

ROLES = ("gateway", "compute", "cluster", "server")
TOKENS = {role: Token(f"{n:08}", f"{n:032}", PIN) for n, role in enumerate(ROLES)} | {"none": Token("", "", PIN)}
HOST = JoinRequest(make_csr("new", new_key()), avoid=["192.168.1.0/24"])
MEMBER = JoinRequest(make_csr("member", new_key()))
SERVER = JoinRequest(build_csr(protocol.SERVER, new_key()).decode(), server={"name": "new", "address": "192.0.2.9"})
LOGINS = [LoginRequest("orchestrator", "orch-1", HOST.csr), LoginRequest("node", "new", HOST.csr)]
CLUSTER = JoinRequest(build_csr(protocol.CLUSTER, new_key()).decode(), logins=LOGINS)

# Each request, and what a role's token gets on a server for hosts and on one for Kubernetes. Other roles are denied.
MATRIX = {
    "gateway": (HOST, {"gateway": "gateway certificate"}, {}),
    "gateway that asks for logins": (replace(HOST, logins=LOGINS), {"gateway": "gateway certificate"}, {}),
    "compute node": (replace(HOST, compute=True), {"compute": "compute certificate"}, {}),
    "cluster": (CLUSTER, {}, {"cluster": "logins"}),
    "server": (SERVER, {"server": "CA key"}, {"server": "CA key"}),
    "server and compute node": (replace(SERVER, compute=True), {"server": "CA key"}, {"server": "CA key"}),
    "renewal": (MEMBER, dict.fromkeys(TOKENS, "gateway certificate"), {}),
    "renewal as a compute node": (replace(MEMBER, compute=True), dict.fromkeys(TOKENS, "gateway certificate"), {}),
    "renewal as a server": (replace(MEMBER, server=SERVER.server), {}, {}),
    "renewal with another key": (JoinRequest(make_csr("member", new_key())), {}, {}),
}


@asynccontextmanager
async def serving(etc, kubernetes=False):
    """Yield a client of a server that has one gateway, and a valid token of each role."""
    for folder in ("site", "manifests", "join"):
        (etc / folder).mkdir()
    host = ControlHost(name="first", address="192.0.2.1")
    (etc / SITE_FILE).write_text(site_text(host, Join(host="first", kubernetes=kubernetes)))
    (etc / GROUP_FILE).write_text(group_text(read_server(etc)))
    (etc / "servers.yaml").write_text("servers: [{name: first, address: 192.0.2.1, public: 192.0.2.1}]")
    records = Records(gateways={"member": Member(read_csr(MEMBER.csr).key, listed=True)})
    for role in ROLES:
        records.add_token(TOKENS[role], NOW, timedelta(hours=1), **({} if role == "gateway" else {role: True}))
    Registry(etc / "join").save(records)

    etcd = FakeEtcd(clock := BootClock())
    store, roster = FakeStore(etcd), Roster([Entry(host.name, host.address, host.address)])
    await store.txn((), [StoredRoster(store, CA_KEY).put(roster)])
    store.aclose = AsyncMock()
    access = AsyncMock(EtcdAccess, store=lambda: store, users=AsyncMock(return_value=[]))
    admission = Admission(etc, CA_PEM, CA_KEY, clock, lambda: NOW)
    admission._access = lambda server: access
    endpoint = Endpoint(admission.process, CA_PEM, server_context(CA_PEM, CA_KEY, NOW), clock, Inbox(etc, CA_KEY).put)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        task = asyncio.create_task(endpoint.serve(listener, None))
        try:
            yield JoinClient(*listener.getsockname())
        finally:
            task.cancel()
            await asyncio.wait([task])
            await etcd.close()


async def outcome(client, request, role):
    """Name the credentials in the reply."""
    request = replace(request, token_id=TOKENS[role].id, token_secret=TOKENS[role].secret)
    try:
        reply = await client.join(AUTHORITY.pem, request)
    except Denied:
        return "denied"
    certificate = "compute certificate" if reply.compute else "gateway certificate"
    credentials = {certificate: reply.certificate, "logins": reply.certificates, "CA key": reply.ca_key}
    return " and ".join(name for name, value in credentials.items() if value) or "nothing"


def files(etc):
    return {path: path.read_bytes() for path in etc.rglob("*.*") if path.stat().st_size}


@pytest.mark.parametrize("kubernetes", [False, True], ids=["hosts", "kubernetes"])
@pytest.mark.parametrize("row", MATRIX)
async def test_a_token_gets_only_the_credentials_of_its_role(tmp_path, row, kubernetes):
    request, granted = MATRIX[row][0], MATRIX[row][1 + kubernetes]
    async with serving(tmp_path, kubernetes) as client:
        before = files(tmp_path)
        for role in TOKENS:
            if role not in granted:
                assert await outcome(client, request, role) == "denied", role
            dry_run = await outcome(client, replace(request, dry_run=True), role)
            assert dry_run == ("nothing" if role in granted else "denied"), role
        assert files(tmp_path) == before
        assert {role: await outcome(client, request, role) for role in granted} == granted


async def test_a_servers_repeated_request_still_needs_a_server_token(tmp_path):
    async with serving(tmp_path) as client:
        assert await outcome(client, SERVER, "server") == "CA key"
        assert [role for role in TOKENS if await outcome(client, SERVER, role) != "denied"] == ["server"]


async def test_the_ca_certificate_needs_no_token_and_sealed_files_need_the_ca_key(tmp_path):
    async with serving(tmp_path) as client:
        assert await client.fetch_ca(PIN) == AUTHORITY.pem
        for body in (Inbox(tmp_path, new_key()).seal({}), *(each.text().encode() for each in TOKENS.values())):
            with pytest.raises(Denied, match="not from a server"):
                await client.send_sealed(AUTHORITY.pem, body)
        await client.send_sealed(AUTHORITY.pem, Inbox(tmp_path, CA_KEY).seal({}))
    assert len(list(tmp_path.glob("join/*.sealed"))) == 1


async def test_sealed_files_have_the_limit_that_the_manual_gives(tmp_path):
    assert "256 KiB at `/v1/sealed`" in (REPOSITORY / "docs/design/security.md").read_text()
    async with serving(tmp_path) as client:
        with pytest.raises(Denied, match="not from a server"):
            await client.send_sealed(AUTHORITY.pem, bytes(256 * 1024 - 1))
        with pytest.raises(Unreachable, match="413"):
            await client.send_sealed(AUTHORITY.pem, bytes(256 * 1024 + 1))


def test_no_role_or_request_is_missing_from_the_matrix():
    flags = inspect.getfullargspec(Records.add_token).kwonlyargs
    assert {*Role, *flags} == set(ROLES)
    assert {role for row in MATRIX.values() for granted in row[1:] if len(granted) == 1 for role in granted} == {*ROLES}
    used = {field for request, *_ in MATRIX.values() for field, value in asdict(request).items() if value}
    assert {*used, "token_id", "token_secret", "dry_run", "etcd", "wants_exposures", "previous", "time_s"} == set(
        JoinRequest.__struct_fields__
    )
    assert {each.role for each in LOGINS} == set(get_args(LoginRequest.__annotations__["role"]))
    constants = {value for name, value in vars(protocol).items() if name.isupper() and isinstance(value, str)}
    assert {each for each in constants if each.startswith("/")} == {"/v1/ca", "/v1/join", "/v1/sealed"}
