"""A server and its gateways on virtual time, with the real renewal, admission, files and warnings.

Requests reach the admission code without a socket. etcd is a model that reads its CA only when it starts, and each
end of a connection to it checks signatures and dates by its own clock.
"""

import asyncio
import os
import pwd
import shutil
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from unittest.mock import AsyncMock

import msgspec
from cryptography import x509

from orchestrator.client.errors import BgplbError
from orchestrator.config.edge_agent import EdgeAgentConfig
from orchestrator.pki.authority import CA, CA_DAYS, LEAF_DAYS, LIFETIME, Authority
from orchestrator.pki.folder import Folder
from orchestrator.pki.keys import new_key
from orchestrator.process.clock import BootClock
from orchestrator.process.host_warnings import HostMonitor
from orchestrator.site import install, renewal, systemd
from orchestrator.site.description import ControlHost, Join
from orchestrator.site.environment import SetupEnv
from orchestrator.site.etcd.settings import etcd_section
from orchestrator.site.generate import read
from orchestrator.site.host_bundle import File, bundle_files
from orchestrator.site.join.access import EtcdAccess
from orchestrator.site.join.admission import Admission
from orchestrator.site.join.client import JoinClient
from orchestrator.site.join.membership import Membership
from orchestrator.site.join.protocol import JoinReply, JoinRequest, Unreachable, read_csr, user_of
from orchestrator.site.server import GROUP_FILE, PKI, SITE_FILE, group_text, read_server, site_text
from orchestrator.site.setup.apply import generate
from orchestrator.site.setup.tokens import create_token
from orchestrator.store.port import Unavailable

START, DAY = datetime(2030, 1, 1, tzinfo=UTC), timedelta(days=1)
SERVER = ControlHost(name="server", address="203.0.113.10")


def accepts(ca: str, certificate: str, now: datetime) -> bool:
    issuer, leaf = (x509.load_pem_x509_certificate(each.encode()) for each in (ca, certificate))
    leaf.verify_directly_issued_by(issuer)
    return all(each.not_valid_before_utc <= now <= each.not_valid_after_utc for each in (issuer, leaf))


def about_certificates(warnings):
    return [each for each in warnings if each.kind in ("certificate", "renewal", "clock")]


class Host:
    def __init__(self, site, name, user):
        self.site, self.etc, self.user = site, site.folder / name, user
        self.etc.mkdir()
        self.offset, self.is_on, self.said = timedelta(), True, []
        self.env = SetupEnv(etc=self.etc, wall_ms=self.wall_ms, report=self.said.append, progress=self.said.append)
        self.config = EdgeAgentConfig.model_validate(
            {"name": name, "etcd": etcd_section([SERVER], self.etc, user, host="")}
        )

    def now(self):
        return self.site.now + self.offset

    def wall_ms(self):
        return int(self.now().timestamp() * 1000)

    def read(self, stem):
        return (self.etc / f"{stem}.pem").read_text()

    def run_timer(self):
        with suppress(BgplbError):
            renewal.renew_host(self.env, force=False, strict=True)

    def connects(self, user=""):
        """Whether this host and etcd accept each other's certificate."""
        server = self.site.server
        is_accepted = accepts(self.site.etcd_ca, self.read(user or self.user), server.now())
        return is_accepted and accepts(self.read("ca"), server.read("etcd-server"), self.now())

    def warnings(self, uptime_s=86_400):
        return about_certificates(
            HostMonitor(self.config, self.wall_ms, forwards=False, uptime_s=lambda: uptime_s).warnings
        )

    def start_agent(self):
        """Return a function that runs the periodic check of one lasting agent, and returns its warnings."""

        async def etcd_status():
            if not (self.site.server.is_on and self.connects()):
                raise Unavailable("no member answers")

        def uptime_s():
            return (self.site.now - START + DAY).total_seconds()

        monitor = HostMonitor(self.config, self.wall_ms, etcd_status, forwards=False, uptime_s=uptime_s)
        return lambda: about_certificates(asyncio.run(monitor.check()))


class AgingSite:
    """With `released`, it begins with the certificates that 0.6.0 issues. `offset` is the server's clock error."""

    def __init__(self, folder, monkeypatch, *, released=False, offset=timedelta()):
        self.folder, self.now, self.gateways = folder, START, []
        self.is_port_open, self.is_released, self.etcd_restarts = True, released, 0
        self._replace_outside(monkeypatch)
        self.server = Host(self, "server", "bgplb-edge-server")
        self.server.offset = offset
        self._set_up_server(self.server.etc)
        self.etcd_ca = self.server.read("ca")
        self.join("gw-a")
        self.join("gw-b")
        self.is_released = False

    def _replace_outside(self, monkeypatch):
        monkeypatch.setattr(os, "fsync", lambda _: None)
        monkeypatch.setattr(install, "_user", lambda _: pwd.getpwuid(os.getuid())[2:4])
        monkeypatch.setattr("orchestrator.site.local_network.addresses", lambda: {SERVER.address})
        monkeypatch.setattr(renewal, "connect", self._connect)
        monkeypatch.setattr(JoinClient, "join", self._answer)
        monkeypatch.setattr(EtcdAccess, "grant", AsyncMock())
        monkeypatch.setattr(EtcdAccess, "users", AsyncMock(return_value=[]))
        monkeypatch.setattr(systemd, "is_running", lambda: True)
        monkeypatch.setattr(systemd, "systemctl", self._systemctl)

    def _set_up_server(self, etc):
        for name in ("site", "manifests", "join"):
            (etc / name).mkdir()
        (etc / SITE_FILE).write_text(site_text(SERVER, Join(host=SERVER.name)))
        (etc / GROUP_FILE).write_text(group_text(read_server(etc)))
        if self.is_released:
            Folder(etc / PKI).create_ca(self.server.now(), CA_DAYS)
            list(Folder(etc / PKI).complete(read(etc / SITE_FILE).certificates(), self.server.now(), LEAF_DAYS))
        self.install_server()

    def install_server(self):
        etc, local = self.server.etc, "" if self.is_released else SERVER.name
        generate(self.server.env, plan := read(etc / SITE_FILE), etc / SITE_FILE, local)
        files = bundle_files(plan.bundle(SERVER.name, "orchestrator", etc / PKI), etc)
        install.apply_change(etc, install.plan_change(etc, SERVER.name, files))

    def join(self, name, **options):
        shutil.rmtree(self.folder / name, ignore_errors=True)
        host = Host(self, name, f"bgplb-node-{name}")
        member = Membership(JoinClient(SERVER.address), name, self.server.read("ca"), new_key().decode())
        reply = asyncio.run(member.request(create_token(self.server.env, DAY, 0, "", **options), **options))
        files = member.files() | {member.certificate_file: File(reply.certificate)}
        install.apply_change(host.etc, install.plan_change(host.etc, name, files))
        self.gateways.append(host)
        return host

    async def _connect(self, _host, port):
        if not (self.is_port_open and self.server.is_on):
            raise Unreachable(f"cannot reach TCP port {port}")

    async def _answer(self, _ca, request: JoinRequest) -> JoinReply:
        server = self.server
        ca, key = server.read("ca").encode(), (server.etc / PKI / "ca.key").read_bytes()
        admission = Admission(server.etc, ca, key, BootClock(), server.now)
        reply = await admission.process(request)
        if not self.is_released:
            return reply
        applicant = read_csr(request.csr)
        authority = Authority(CA, server.now(), LIFETIME.days, (ca, key))
        dated = authority.certify(user_of(applicant.name, applicant.key), applicant.public_key)
        return msgspec.structs.replace(reply, certificate=dated)

    async def _systemctl(self, *words):
        if (words[0], words[-1]) == ("restart", "etcd"):
            self.etcd_ca, self.etcd_restarts = self.server.read("ca"), self.etcd_restarts + 1
        return "active"

    def running(self):
        return [each for each in (self.server, *self.gateways) if each.is_on]

    def advance(self, days=1.0):
        """Let time pass, and then run each running host's timer."""
        self.now += days * DAY
        for host in self.running():
            host.run_timer()

    def works(self):
        logins = "bgplb-operator-admin", "bgplb-orchestrator-server", "site/pki/root"
        return all(each.connects() for each in self.running()) and all(map(self.server.connects, logins))
