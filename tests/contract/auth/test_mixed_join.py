"""Hosts and servers of the previous release join and renew with this version's. Those of 0.6.0 are refused."""

import asyncio
import socket
import subprocess
from contextlib import aclosing, contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from msgspec.structs import replace

from orchestrator.client.environment import Environment
from orchestrator.pki.keys import new_key
from orchestrator.site import install
from orchestrator.site.etcd.users import root_access
from orchestrator.site.host_bundle import File
from orchestrator.site.join.access import KEYS
from orchestrator.site.join.client import JoinClient
from orchestrator.site.join.membership import Membership
from orchestrator.site.join.protocol import Denied
from orchestrator.site.servers.roster import Entry, Roster, StoredRoster
from tests.contract.auth.joining import request, server_files, server_token, site
from tests.support import releases
from tests.support.etcd.joinable_site import HOST

__all__ = ["server_files", "site"]
pytestmark = [pytest.mark.slow, pytest.mark.root]

OUTDATED = "0.6.0"
SERVE = """
import asyncio, pathlib, socket, sys
from datetime import UTC, datetime
from orchestrator.client.environment import Environment
from orchestrator.site.etcd import settings
from orchestrator.site.join import admission, endpoint
etc, settings.CLIENT_PORT = pathlib.Path(sys.argv[1]), int(sys.argv[3])
ca, key = ((etc / f"site/pki/ca.{kind}").read_bytes() for kind in ("pem", "key"))
process = admission.Admission(etc, ca, key, Environment().clock, lambda: datetime.now(UTC)).process
served = endpoint.Endpoint(process, ca, endpoint.server_context(ca, key, datetime.now(UTC)), Environment().clock)
asyncio.run(served.serve(socket.socket(fileno=int(sys.argv[2])), None))
"""
JOIN_GATEWAY = """
import asyncio, pathlib, sys
from orchestrator.site.join.membership import Membership
from orchestrator.site.join.protocol import Token
etc = pathlib.Path(sys.argv[1])
print(asyncio.run(Membership.read(etc).request(Token.parse(sys.argv[2]))).certificate)
"""
JOIN_SERVER = """
import asyncio, sys
from msgspec.structs import replace
from orchestrator.pki.keys import build_csr, new_key
from orchestrator.site.join.client import JoinClient
from orchestrator.site.join.protocol import SERVER, JoinRequest, Token
client, token = JoinClient.parse(sys.argv[1]), Token.parse(sys.argv[2])
host = {"name": "second", "address": "192.0.2.2"}
request = JoinRequest(build_csr(SERVER, new_key()).decode(), token.id, token.secret, server=host)
ca = asyncio.run(client.fetch_ca(token.pin))
assert asyncio.run(client.join(ca, replace(request, dry_run=True, wants_exposures=True))).exposures is not None
print(asyncio.run(client.join(ca, request)).ca_key)
"""
RENEW = """
import pathlib, sys
from orchestrator.cli.main import app
from orchestrator.client.environment import Environment
app(["renew", "--force"], obj=Environment(etc=pathlib.Path(sys.argv[1])))
"""


class Release:
    def __init__(self, release, folder):
        self._python = Path(releases.install(release, folder, precompile=False)).with_name("python")

    async def run(self, script, *arguments, fails=False):
        command = [self._python, "-I", "-c", script, *map(str, arguments)]
        done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=60)
        assert bool(done.returncode) == fails, done.stdout + done.stderr
        return done.stderr if fails else done.stdout

    @contextmanager
    def endpoint(self, site):
        """Serve the site's files and etcd with this release's code."""
        with socket.create_server((HOST, 0)) as listener:
            etcd_port = site.etcd.endpoints[0].rpartition(":")[2]
            command = [self._python, "-I", "-c", SERVE, site.etc, str(listener.fileno()), etcd_port]
            with subprocess.Popen(command, pass_fds=[listener.fileno()]) as process:
                try:
                    yield JoinClient(HOST, listener.getsockname()[1])
                finally:
                    process.kill()


@pytest.fixture(scope="module")
def previous(tmp_path_factory):
    return Release(releases.PREVIOUS, tmp_path_factory.mktemp("previous"))


@pytest.fixture(scope="module")
def outdated(tmp_path_factory):
    return Release(OUTDATED, tmp_path_factory.mktemp("outdated"))


@pytest.fixture
async def roster(site):
    async with aclosing(root_access(Environment(etc=site.etc)).store()) as store:
        stored = StoredRoster(store, site.key)
        await store.txn((), [stored.put(Roster([Entry("first", "192.0.2.1", "192.0.2.1")]))])
        yield stored


def save(host, etc, certificate=""):
    files = host.files() | ({host.certificate_file: File(certificate)} if certificate else {})
    install.apply_change(etc, install.plan_change(etc, host.name, files))


async def assert_renewed(site, host, etc, before):
    renewed = (etc / host.certificate_file).read_text()
    assert renewed != before
    await site.store(renewed, host.key).get(KEYS.meta)


async def test_a_gateway_of_the_previous_release_joins_and_renews(site, previous, tmp_path):
    save(host := site.host("behind"), tmp_path)
    certificate = await previous.run(JOIN_GATEWAY, tmp_path, (await site.token()).text())
    assert host.name in site.gateways()
    save(host, tmp_path, certificate)
    await previous.run(RENEW, tmp_path)
    await assert_renewed(site, host, tmp_path, certificate)


async def test_a_gateway_joins_and_renews_at_a_server_of_the_previous_release(site, previous, tmp_path):
    with previous.endpoint(site) as server:
        host = Membership(server, "ahead", site.ca.decode(), new_key().decode())
        reply = await host.request(await site.token())
        assert abs(reply.server_time() - datetime.now(UTC)) < timedelta(minutes=1)
        save(host, tmp_path, reply.certificate)
        await site.run("renew --force", etc=tmp_path)
    assert not site.requests
    await assert_renewed(site, host, tmp_path, reply.certificate)


async def test_a_server_of_the_previous_release_joins(site, previous, roster):
    assert site.key.decode() in await previous.run(JOIN_SERVER, site.client, server_token(site).text())
    assert (await roster.read()).find("second")


async def test_a_server_joins_one_of_the_previous_release(site, previous, roster):
    joining = request(server_token(site))
    with previous.endpoint(site) as server:
        preview = await server.join(site.ca.decode(), replace(joining, dry_run=True, wants_exposures=True))
        assert preview.exposures is not None
        assert (await server.join(site.ca.decode(), joining)).ca_key == site.key.decode()
    assert (await roster.read()).find("new")


async def test_an_outdated_host_is_told_the_way_out_and_spends_no_token(site, outdated, roster, tmp_path):
    save(host := site.host("outdated"), tmp_path)
    token, for_servers = await site.token(), server_token(site)
    before = site.files()
    refusals = [
        await outdated.run(JOIN_GATEWAY, tmp_path, token.text(), fails=True),
        await outdated.run(JOIN_SERVER, site.client, for_servers.text(), fails=True),
    ]
    assert site.files() == before
    save(host, tmp_path, (await host.request(token)).certificate)
    refusals.append(await outdated.run(RENEW, tmp_path, fails=True))
    assert all("0.6.0 or earlier" in each and "install the server's version" in each for each in refusals), refusals


async def test_an_outdated_server_is_refused_at_the_dry_run(site, outdated):
    with outdated.endpoint(site) as server:
        host = Membership(server, "early", site.ca.decode(), new_key().decode())
        with pytest.raises(Denied, match="upgrade that server first"):
            await host.request(await site.token(), dry_run=True)
