"""The join endpoint, its client and the commands around them, over TLS on loopback with a real etcd."""

import asyncio
import json
import os
import socket
import ssl
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import aiohttp
import pytest

from orchestrator.cli.setup_steps import reporting
from orchestrator.client.environment import Environment
from orchestrator.client.errors import ExitCode
from orchestrator.pki.authority import Authority
from orchestrator.pki.keys import build_csr, expiry_of, new_key, node_csr
from orchestrator.site import install
from orchestrator.site.generate import read
from orchestrator.site.host_bundle import File
from orchestrator.site.join import endpoint
from orchestrator.site.join.access import KEYS
from orchestrator.site.join.protocol import (
    CLUSTER,
    Denied,
    JoinReply,
    JoinRequest,
    LoginRequest,
    Unreachable,
    make_csr,
    read_csr,
)
from orchestrator.site.join.registry import Registry
from orchestrator.site.server import SITE_FILE
from orchestrator.site.setup.apply import generate
from orchestrator.store.port import Refused
from tests.contract.auth.joining import server_files, site
from tests.support.etcd.joinable_site import HOST, JoinableSite

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

__all__ = ["server_files", "site"]


async def test_joined_gateway_gets_only_its_own_etcd_permissions_and_the_server_stores_no_secret(
    site: JoinableSite,
) -> None:
    host, token = site.host("first"), await site.token()
    store = site.store((await host.request(token)).certificate, host.key)
    await store.delete(KEYS.heartbeat("node", "first"))
    with pytest.raises(Refused):
        await store.put(KEYS.heartbeat("edge", "server"), b"")
    assert "first" in site.gateways()
    listed = await site.run("token list -o json")
    assert [each["used_by"] for each in json.loads(listed)["tokens"] if each["id"] == token.id] == [["first"]]
    assert token.secret not in f"{site.files()} {listed}"
    assert host.key.splitlines()[1] not in f"{site.files()} {site.requests}"


async def test_a_failed_join_is_one_error_and_changes_neither_host(site: JoinableSite, tmp_path: Path) -> None:
    good, revoked, expired = await site.token(), await site.token(), await site.token(days=-2)
    single, named = await site.token("--uses 1"), await site.token("--name other")
    await site.run(f"token revoke {revoked.text()}")
    await site.host("taken").request(single)
    closed = site.enter_context(socket.socket())
    closed.bind((HOST, 0))
    before = site.files()
    for server, token, name, code, message in (
        (site.client, replace(good, secret="0" * 32), "new", ExitCode.REFUSED, "the token is wrong"),
        (site.client, replace(good, id="0" * 8), "new", ExitCode.REFUSED, "the token is wrong"),
        (site.client, expired, "new", ExitCode.REFUSED, "has expired"),
        (site.client, revoked, "new", ExitCode.REFUSED, "is revoked"),
        (site.client, single, "new", ExitCode.REFUSED, "is used up"),
        (site.client, named, "new", ExitCode.REFUSED, "is for the name other"),
        (site.client, replace(good, pin="0" * 64), "new", ExitCode.REFUSED, "another CA"),
        (site.client, replace(good, pin="0"), "new", ExitCode.BAD_INPUT, "not a token"),
        *((site.client, good, name, ExitCode.REFUSED, f"{name} is taken") for name in ("taken", "server", "manual")),
        (site.client, good, "../new", ExitCode.BAD_INPUT, "must be DNS labels"),
        (f"{HOST}:{closed.getsockname()[1]}", good, "new", ExitCode.UNREACHABLE, "Connection refused"),
        (f"{HOST}:65536", good, "new", ExitCode.BAD_INPUT, "optional :PORT"),
    ):
        site.clock.time_s += endpoint.WINDOW_S
        output = await site.run(f"join {server} --token {token.text()} --name {name}", code, tmp_path / "etc")
        (line,) = (line for line in output.splitlines() if line.startswith("bgplb:"))
        assert message in line
        assert token.secret not in output
    assert (os.listdir(tmp_path), site.files()) == ([], before)


async def test_join_does_not_send_its_token_to_a_server_with_the_wrong_certificate(
    site: JoinableSite, tmp_path: Path
) -> None:
    token, other = await site.token(), Authority("bgplb-ca", datetime.now(UTC), 1)
    foreign = endpoint.server_context(other.pem.encode(), other.key.encode(), datetime.now(UTC))
    member = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    member.load_cert_chain(*(site.etc / f"site/pki/etcd-server.{kind}" for kind in ("pem", "key")))
    for ca, tls in ((other.pem.encode(), foreign), (site.ca + other.pem.encode(), foreign), (site.ca, member)):
        await site.run(f"join {site.listen(ca, tls)} --token {token.text()} --name new", ExitCode.REFUSED, tmp_path)
    assert site.requests == []


async def test_join_token_cannot_obtain_another_identity(site: JoinableSite, monkeypatch: pytest.MonkeyPatch) -> None:
    token, key = await site.token(), new_key()
    lines = make_csr("new", key).splitlines()
    lines[-3] = lines[-3][:-8] + "A" * 8  # within the signature
    monkeypatch.setattr("orchestrator.pki.keys.USER", "")
    users = "root", "bgplb-edge-server", "bgplb-node-manual", "bgplb-node-new_0123456789ab", endpoint.SERVER_NAME
    for csr in ("", "\n".join(lines), *(node_csr(user, key).decode() for user in users)):
        with pytest.raises(Denied, match="certificate request"):
            await site.client.join(site.ca.decode(), JoinRequest(csr, token.id, token.secret))


async def test_server_set_up_for_gateways_denies_a_kubernetes_cluster_join(site: JoinableSite) -> None:
    token, csr = await site.token(), build_csr(CLUSTER, new_key()).decode()
    with pytest.raises(Denied, match="takes no cluster"):
        await site.client.join(site.ca.decode(), JoinRequest(csr, token.id, token.secret))
    key = new_key()
    logins = [LoginRequest("orchestrator", "orch-1", csr)]
    request = JoinRequest(make_csr("greedy", key), token.id, token.secret, logins=logins)
    assert (await site.client.join(site.ca.decode(), request)).certificates == []


async def test_only_one_of_two_concurrent_joins_gets_the_same_name(site: JoinableSite) -> None:
    token = await site.token()
    results = await asyncio.gather(*(site.host("twin").request(token) for _ in "ab"), return_exceptions=True)
    assert {type(each) for each in results} == {JoinReply, Denied}


async def test_a_retry_completes_a_join_that_used_up_its_token(
    site: JoinableSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*_: object) -> None:
        raise Refused("etcd is full")

    host, token = site.host("retried"), await site.token("--uses 1")
    with monkeypatch.context() as patch, pytest.raises(Unreachable, match="problem with its etcd"):
        patch.setattr("orchestrator.site.join.access.EtcdAccess.grant", fail)
        await host.request(token)
    await site.store((await host.request(token)).certificate, host.key).get(KEYS.meta)
    assert site.gateways().count("retried") == 1


async def test_removed_gateway_stays_locked_out_of_etcd_when_its_name_is_reused(site: JoinableSite) -> None:
    old, new, token = site.host("reused"), site.host("reused"), await site.token()
    connected = site.store((await old.request(token)).certificate, old.key)
    await connected.get(KEYS.meta)
    await site.run("gateway remove reused")
    assert "reused" not in site.gateways()
    await site.run("gateway remove reused", ExitCode.NOT_FOUND)
    await site.store((await new.request(await site.token())).certificate, new.key).get(KEYS.meta)
    with pytest.raises(Refused):
        await connected.get(KEYS.meta)
    for proof in (None, token):
        with pytest.raises(Denied, match="was removed"):
            await old.request(proof)


async def test_removal_revokes_every_renewal_but_not_the_next_gateway_of_that_name(site: JoinableSite) -> None:
    old, new, token = site.host("stolen"), site.host("stolen"), await site.token()
    certificates = [(await old.request(proof)).certificate for proof in (token, None)]
    assert [site.passes_tls(each, old.key) for each in certificates] == [True, True]
    output = await site.run("gateway remove stolen")
    assert [site.passes_tls(each, old.key) for each in certificates] == [False, False]
    assert ("restart etcd yourself" in output, "not recorded" in output, "still accepts" in output) == (
        True,
        False,
        False,
    )
    assert site.passes_tls((await new.request(await site.token())).certificate, new.key)


async def test_removal_revokes_the_tokens_that_the_host_has_shown_and_no_others(site: JoinableSite) -> None:
    host, other = site.host("leaving"), site.host("staying")
    used, repeated, unknown = [await site.token() for _ in range(3)]
    await host.request(used), await other.request(used), await host.request(repeated)
    output = await site.run("gateway remove leaving")
    assert [each.id in output for each in (used, repeated, unknown)] == [True, True, False]
    for name, token in (("leaving", used), ("disguised", used), ("disguised", repeated)):
        with pytest.raises(Denied, match=f"{token.id} is revoked"):
            await site.host(name).request(token)
    assert (await other.request(used)).certificate, "a member's repeated join needs no valid token"
    assert (await site.host("successor").request(unknown)).certificate


async def test_removal_says_until_when_an_earlier_versions_certificates_pass_tls(site: JoinableSite) -> None:
    host = site.host("veteran")
    await host.request(await site.token())
    with (registry := Registry(site.etc / "join")).locked() as records:
        records.gateways["veteran"].unlisted_until = None
        registry.save(records)
    end = expiry_of((await host.request(None)).certificate)
    assert f"may pass TLS until {end:%Y-%m-%d}" in await site.run("gateway remove veteran", days=30)


async def test_a_broken_manifest_does_not_prevent_revocation(site: JoinableSite) -> None:
    host, broken = site.host("urgent"), site.etc / "manifests/broken.yaml"
    store = site.store((await host.request(await site.token())).certificate, host.key)
    await store.get(KEYS.meta)
    broken.write_text("[")
    site.callback(broken.unlink, missing_ok=True)
    assert "etcd user is deleted" in await site.run("gateway remove urgent --force", ExitCode.BAD_INPUT)
    with pytest.raises(Refused):
        await store.get(KEYS.meta)
    broken.unlink()
    await site.run("gateway remove urgent")
    assert "urgent" not in site.gateways()


async def test_the_site_file_cannot_revive_a_removed_gateways_certificate(site: JoinableSite) -> None:
    file = site.etc / SITE_FILE
    before = file.read_text()
    site.callback(file.write_text, before)
    file.write_text(listed := before.replace("gateways: []", "gateways:\n- name: bundled\n  address: 10.10.0.11"))
    await asyncio.to_thread(generate, reporting(Environment()), read(file), file)
    await site.run(f"etcd bootstrap-auth --node bundled --config {file.parent}/etcd-root.yaml")
    store = site.store(*((file.parent / f"pki/bgplb-node-bundled.{kind}").read_text() for kind in ("pem", "key")))
    await store.get(KEYS.meta)
    await site.run(f"gateway remove bundled --site {file}")
    assert file.read_text() == before
    file.write_text(listed)
    assert "must be a new name" in await site.run(f"site apply {file}", ExitCode.BAD_INPUT)
    with pytest.raises(Refused):
        await store.get(KEYS.meta)


@pytest.mark.parametrize(("age_days", "due"), [(44, False), (46, True), (200, True)])
async def test_gateway_renews_its_certificate_after_half_its_lifetime(
    site: JoinableSite, tmp_path: Path, age_days: int, due: bool
) -> None:
    host, then = site.host(f"aged-{age_days}"), datetime.now(UTC) - timedelta(days=age_days)
    await host.request(await site.token())
    public_key = read_csr(make_csr(host.name, host.key.encode())).public_key
    old = Authority("", then, 90, (site.ca, site.key)).certify("old", public_key)
    install.apply_change(
        tmp_path, install.plan_change(tmp_path, host.name, host.files() | {host.certificate_file: File(old)})
    )
    await site.run("renew", etc=tmp_path)
    new = (tmp_path / host.certificate_file).read_text()
    assert (expiry_of(new) > expiry_of(old)) == due
    if due:
        await site.store(new, host.key).get(KEYS.meta)


async def test_server_renews_certificates_without_an_etcd_restart(site: JoinableSite) -> None:
    before = site.files()
    assert "no certificate is due" in await site.run("renew", days=400)
    await site.run("renew", days=420)
    changed = {path for path, content in site.files().items() if content != before[path]}
    leaves = {path for path in before if path.suffix == ".pem" and path.stem != "ca"}
    assert changed == {*leaves, site.etc / install.RECORD_FILE}
    await site.run("renew")  # the clock is right again
    tls = ssl.create_default_context(cadata=site.ca.decode())
    tls.load_cert_chain(site.etc / "site/pki/root.pem", site.etc / "site/pki/root.key")
    _, writer = await asyncio.open_connection(HOST, int(site.etcd.endpoints[0].rpartition(":")[2]), ssl=tls)
    served = ssl.DER_cert_to_PEM_cert(writer.get_extra_info("ssl_object").getpeercert(True))
    writer.transport.abort()
    assert served == (site.etc / "etcd-server.pem").read_text()


async def test_join_endpoint_limits_request_size_and_rate(site: JoinableSite) -> None:
    async def post(body: bytes, **options: bool) -> int:
        async with (
            aiohttp.ClientSession() as session,
            session.post(f"https://{site.client}/v1/join", data=body, ssl=False, **options) as response,
        ):
            return response.status

    assert [await post(b" " * 9000), await post(b" " * 9000, chunked=True)] == [413, 413]
    assert {await post(body) for body in (b"", b"[]", b'{"csr": "\xff"}', b'{"x":' + b"[" * 8000)} == {400}
    site.clock.time_s += endpoint.WINDOW_S
    limit = endpoint.MAX_REQUESTS_PER_WINDOW
    assert [await post(b"") for _ in range(2 * limit)] == [400] * limit + [429] * limit
    with pytest.raises(aiohttp.ClientError):
        await post(b"")
    site.clock.time_s += endpoint.WINDOW_S
    assert await post(b"") == 400


async def test_join_endpoint_limits_and_closes_stalled_connections(site: JoinableSite) -> None:
    async def stall() -> asyncio.StreamReader:
        tls = ssl.create_default_context(cadata=site.ca.decode())
        reader, writer = await asyncio.open_connection(
            HOST, site.client.port, ssl=tls, server_hostname=endpoint.SERVER_NAME
        )
        site.callback(writer.close)
        writer.write(b"POST /v1/join HTTP/1.1\r\n")
        return reader

    for _ in range(endpoint.MAX_OPEN_PER_SOURCE):  # failed handshakes must not count as open
        reader, writer = await asyncio.open_connection(HOST, site.client.port)
        writer.write(b"GET / HTTP/1.1\r\n\r\n")
        await asyncio.gather(reader.read(), return_exceptions=True)
        writer.close()
    readers = [await stall() for _ in range(endpoint.MAX_OPEN_PER_SOURCE)]
    with pytest.raises(OSError):
        await stall()
    site.clock.time_s += endpoint.CONNECTION_TIMEOUT_S
    await asyncio.gather(*(reader.read() for reader in readers), return_exceptions=True)
    await stall()


async def test_join_endpoint_exits_when_idle(site: JoinableSite) -> None:
    with socket.create_server((HOST, 0)) as listener:
        await endpoint.Endpoint(site.process, site.ca, site.tls, site.clock).serve(listener, 0.01)
