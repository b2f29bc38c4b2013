"""What a compute node gets from the join endpoint, and what it may then do in a real etcd."""

import json

import msgspec
import pytest

from orchestrator.client.errors import ExitCode
from orchestrator.pki.keys import build_csr
from orchestrator.site import install
from orchestrator.site.join.access import KEYS
from orchestrator.site.join.protocol import Denied, JoinRequest, Token
from orchestrator.store.port import Refused
from tests.contract.auth.joining import server_files, site
from tests.support.etcd.joinable_site import JoinableSite

pytestmark = pytest.mark.slow

__all__ = ["server_files", "site"]


async def compute_token(server: JoinableSite) -> Token:
    words = (await server.run("token create --role compute")).split()
    assert words[5:] == ["--role", "compute"]
    return Token.parse(words[4])


async def test_a_compute_node_reaches_only_its_own_keys_and_no_renewal_makes_it_a_gateway(site: JoinableSite) -> None:
    host, token = site.host("node-1"), await compute_token(site)
    await site.host("gw-a").request(await site.token())
    reply = await host.request(token, compute=True)
    assert (reply.compute, reply.ca_key, reply.ranges) == (True, "", {})
    store = site.store(reply.certificate, host.key)
    for key in (KEYS.agent("node", "node-1"), KEYS.heartbeat("node", "node-1"), KEYS.host_report("node", "node-1")):
        await store.delete(key)
    await store.get(KEYS.desired("node", "node-1", "tenant", "a.b"))
    others = KEYS.agent("node", "gw-a"), KEYS.host_report("node", "gw-a"), KEYS.desired("node", "node-10", "group", "a")
    for key in (*others, KEYS.spec("EdgeGateway", "default"), KEYS.shared_files, KEYS.request("a")):
        with pytest.raises(Refused):
            await store.get(key)
        with pytest.raises(Refused):
            await store.put(key, b"")
    with pytest.raises(Refused):
        await store.put(KEYS.desired("node", "node-1", "group", "default"), b"")
    for renewal in (await host.request(), await host.request(await site.token())):
        assert renewal.compute
    assert "node-1" not in site.gateways()
    listed = {each["id"]: each for each in json.loads(await site.run("token list -o json"))["tokens"]}
    assert (listed[token.id]["role"], listed[token.id]["used_by"]) == ("compute", ["node-1"])


async def test_a_compute_token_yields_no_other_role_and_no_name_in_use(site: JoinableSite) -> None:
    token, other = await compute_token(site), await site.token()
    await site.host("gw-b").request(other)
    await site.host("node-2").request(token, compute=True)
    before, new = site.files(), site.host("new")
    for host, given, compute, message in (
        (new, token, False, "is for compute nodes"),
        (new, other, True, "is not for compute nodes"),
        *((site.host(name), token, True, f"{name} is taken") for name in ("gw-b", "server", "manual", "node-2")),
        (site.host("node-2"), other, False, "node-2 is taken"),
    ):
        with pytest.raises(Denied, match=message):
            await host.request(given, compute=compute)
    server = {"name": "second", "address": "203.0.113.20"}
    request = JoinRequest(build_csr("bgplb-server", new.key.encode()).decode(), token.id, token.secret, server=server)
    with pytest.raises(Denied, match="is not for servers"):
        await site.client.join(site.ca.decode(), msgspec.structs.replace(request, compute=True))
    assert site.files() == before


async def test_a_repeated_join_cannot_change_a_hosts_role(site: JoinableSite, tmp_path) -> None:
    gateway, node = site.host("gw-c"), site.host("node-3")
    await gateway.request(await site.token())
    await node.request(await compute_token(site), compute=True)
    for host, role, message in (
        (gateway, "compute", "takes gw-c for a gateway"),
        (node, "gateway", "is a compute node"),
    ):
        (etc := tmp_path / host.name).mkdir()
        install.apply_change(etc, install.plan_change(etc, host.name, host.files()))
        assert message in await site.run(f"join {site.client} --role {role}", ExitCode.REFUSED, etc)


async def test_a_removed_compute_node_loses_its_access(site: JoinableSite) -> None:
    host = site.host("node-4")
    certificate = (await host.request(await compute_token(site), compute=True)).certificate
    assert site.passes_tls(certificate, host.key)
    await site.run("gateway remove node-4")
    assert not site.passes_tls(certificate, host.key)
    with pytest.raises(Denied, match="was removed"):
        await host.request()
