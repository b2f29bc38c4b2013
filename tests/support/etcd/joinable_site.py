"""A server with a real etcd and a join endpoint."""

import asyncio
import socket
import ssl
from contextlib import AsyncExitStack
from datetime import UTC, datetime, timedelta
from pathlib import Path
from tempfile import NamedTemporaryFile

from typer.testing import CliRunner

from orchestrator.cli.main import app
from orchestrator.client.environment import Environment
from orchestrator.manifests.folder import read_folder
from orchestrator.pki.crl import read_crl
from orchestrator.pki.keys import new_key
from orchestrator.process.clock import BootClock
from orchestrator.site.etcd.settings import CRL_FILE, ENV_FILE, crl_setting
from orchestrator.site.host_bundle import File, crl_file
from orchestrator.site.join import endpoint
from orchestrator.site.join.admission import Admission
from orchestrator.site.join.client import JoinClient
from orchestrator.site.join.membership import Membership
from orchestrator.site.join.protocol import JoinReply, JoinRequest, Token
from orchestrator.store.etcd.client import EtcdStore, Tls
from orchestrator.store.etcd.ports import server_version
from tests.support.etcd.cluster import EtcdCluster

HOST = "127.0.0.1"


def invoke(etc: Path, line: str, days: float = 0) -> tuple[int, str]:
    """Run a command on the host whose files are in `etc` and whose clock is `days` ahead."""
    now_ms = round((datetime.now(UTC) + timedelta(days=days)).timestamp() * 1000)
    env = Environment(etc=etc, run=etc / "run", is_root=lambda: True, wall_ms=lambda: now_ms)
    done = CliRunner().invoke(app, line.split(), obj=env, catch_exceptions=False)
    return done.exit_code, done.output


def revocation_files(etc: Path) -> dict[str, File]:
    """The installed files by which a removal finds this host's etcd member. No service manager restarts it here."""
    return {CRL_FILE: crl_file(read_crl(etc / "site/pki")), ENV_FILE: File(crl_setting(etc))}


class ManualClock(BootClock):
    """A clock that only the test advances, which controls when rate windows and deadlines end."""

    time_s = 0.0

    def now(self) -> float:
        return self.time_s


class JoinableSite(AsyncExitStack):
    """A server with a running join endpoint. `requests` has all that reached any endpoint."""

    def __init__(self, etc: Path, etcd: EtcdCluster) -> None:
        super().__init__()
        self.etc, self.etcd, self.clock, self.requests = etc, etcd, ManualClock(), list[JoinRequest]()
        self.ca, self.key = ((etc / f"site/pki/ca.{kind}").read_bytes() for kind in ("pem", "key"))
        self._admission = Admission(etc, self.ca, self.key, BootClock(), lambda: datetime.now(UTC))
        self.tls = endpoint.server_context(self.ca, self.key, datetime.now(UTC))
        self.client = self.listen(self.ca, self.tls)

    async def process(self, request: JoinRequest) -> JoinReply:
        self.requests.append(request)
        return await self._admission.process(request)

    def listen(self, ca: bytes, tls: ssl.SSLContext) -> JoinClient:
        listener = self.enter_context(socket.create_server((HOST, 0)))
        task = asyncio.create_task(endpoint.Endpoint(self.process, ca, tls, self.clock).serve(listener, None))
        self.push_async_callback(asyncio.wait, [task])
        self.callback(task.cancel)
        return JoinClient(HOST, listener.getsockname()[1])

    async def run(self, line: str, code: int = 0, etc: Path | None = None, days: float = 0) -> str:
        found, output = await asyncio.to_thread(invoke, etc or self.etc, line, days)
        assert found == code, output
        assert "PRIVATE KEY" not in output
        return output

    async def token(self, options: str = "", days: float = 0) -> Token:
        return Token.parse((await self.run(f"token create {options}", days=days)).split()[4])

    def host(self, name: str) -> Membership:
        return Membership(self.client, name, self.ca.decode(), new_key().decode())

    def gateways(self) -> tuple[str, ...]:
        return read_folder(self.etc / "manifests").edge_gateways[0].gateways

    def store(self, certificate: str, key: str) -> EtcdStore:
        store = EtcdStore(self.etcd.endpoints, BootClock(), Tls(self.ca, certificate.encode(), key.encode()))
        self.push_async_callback(store.close)
        return store

    def passes_tls(self, certificate: str, key: str) -> bool:
        context = ssl.create_default_context(cadata=self.ca.decode())
        with NamedTemporaryFile("w") as file:
            print(certificate, key, sep="", file=file, flush=True)
            context.load_cert_chain(file.name)
        return server_version(self.etcd.endpoints[0], context) is not None

    def files(self) -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in self.etc.rglob("*") if path.is_file()}
