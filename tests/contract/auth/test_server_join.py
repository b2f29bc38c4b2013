"""Who gets the CA key from the join endpoint, with a real etcd."""

import asyncio
import socket
from contextlib import aclosing
from itertools import count
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from orchestrator.client.environment import Environment
from orchestrator.client.errors import ExitCode
from orchestrator.site.description import ControlHost
from orchestrator.site.etcd.users import root_access
from orchestrator.site.join.protocol import Denied, Unreachable
from orchestrator.site.servers import joining
from orchestrator.site.servers.roster import KEY, Entry, Roster, StoredRoster
from orchestrator.store.port import Refused
from tests.contract.auth.joining import request, server_files, server_token, site
from tests.support.etcd.cluster import free_ports
from tests.support.etcd.joinable_site import HOST

pytestmark = pytest.mark.slow

__all__ = ["server_files", "site"]


@pytest.fixture(autouse=True)
async def store(site):
    async with aclosing(root_access(Environment(etc=site.etc)).store()) as made:
        await made.txn((), [StoredRoster(made, site.key).put(Roster([Entry("first", "192.0.2.1", "192.0.2.1")]))])
        yield made


async def test_only_the_host_that_redeemed_a_server_token_gets_the_ca_key(site, store):
    token, ca = server_token(site), site.ca.decode()
    first = request(token, "second", "192.0.2.2")
    assert not (await site.client.join(ca, replace(first, dry_run=True))).ca_key
    for _ in range(2):
        reply = await site.client.join(ca, first)
        assert (reply.ca_key, [each["name"] for each in reply.servers]) == (site.key.decode(), ["first", "second"])
    gateway = await site.token()
    for refused, message in (
        (request(token, "second", "192.0.2.2"), "used up"),
        (request(gateway), "not for servers"),
        (replace(first, token_id=gateway.id, token_secret=gateway.secret), "not for servers"),
        (replace(first, token_secret=""), "token is wrong"),
        (request(server_token(site, -1)), "expired"),
        (request(server_token(site), address="192.0.2.2"), "has the server second"),
        (request(server_token(site), "server"), "taken"),
        (request(server_token(site), address="192.0.2.3\nETCD_X=1"), "an IP address"),
    ):
        with pytest.raises(Denied, match=message):
            await site.client.join(ca, refused)
    await site.run(f"token revoke {token.id}")
    with pytest.raises(Denied, match="revoked"):
        await site.client.join(ca, first)
    assert site.key.splitlines()[1] not in (await store.get(KEY)).value


async def test_a_gateway_can_use_neither_a_server_token_nor_the_roster(site):
    with pytest.raises(Denied, match="is for servers"):
        await (host := site.host("gw")).request(server_token(site))
    reply = await host.request(await site.token())
    assert not reply.ca_key
    with pytest.raises(Refused):
        await site.store(reply.certificate, host.key).put(KEY, b"{}")


async def test_a_join_waits_for_a_server_that_is_joining_too_but_not_forever(site, store, tmp_path, monkeypatch):
    await store.txn((), [StoredRoster(store, site.key).put(Roster([Entry("second", HOST, HOST)]))])
    reply = await site.client.join(site.ca.decode(), replace(request(server_token(site)), dry_run=True))
    (port,), host = free_ports(1), ControlHost(name="new", address="192.0.2.9")
    for name, value in {
        "CLIENT_PORT": port,
        "PEER_PORT": port,
        "preflight": Mock(check_server=AsyncMock(), check_etcd_fixes=AsyncMock()),
    }.items():
        monkeypatch.setattr(joining, name, value)
    env = Mock(etc=tmp_path, clock=Mock(now=count().__next__, sleep=AsyncMock()))
    with pytest.raises(Unreachable, match="server remove second"):
        await asyncio.to_thread(asyncio.run, joining._check_host(env, host, reply))
    env.clock.sleep.side_effect = lambda _: site.enter_context(socket.create_server((HOST, port)))
    await asyncio.to_thread(asyncio.run, joining._check_host(env, host, reply))


async def test_bad_arguments_change_nothing(site):
    before = site.files()
    assert "is this server" in await site.run("server remove server", ExitCode.REFUSED)
    assert "not a server of this site" in await site.run("server remove other", ExitCode.NOT_FOUND)
    assert "must be" in await site.run("server remove A/b", ExitCode.BAD_INPUT)
    assert "--role server" in await site.run(f"join {site.client} --address 192.0.2.1", ExitCode.BAD_INPUT)
    assert "bgplb reset" in await site.run(f"join {site.client} --role server", ExitCode.REFUSED)
    assert site.files() == before


async def test_a_roster_that_no_server_signed_is_ignored(site, store):
    await store.put(KEY, (await store.get(KEY)).value.replace(b"first", b"other"))
    assert await StoredRoster(store, site.key).read() == Roster()
