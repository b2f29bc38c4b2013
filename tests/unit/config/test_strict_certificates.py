"""Our certificates pass the strict X.509 checks that are the default from Python 3.13, and users' need not."""

import contextlib
import json
import ssl
from datetime import UTC, datetime, timedelta
from functools import partial
from ipaddress import ip_address
from pathlib import Path

import pytest
import urllib3.connection
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509 import DNSName

from dataplane.probe import service
from fsm.records import HealthCheck
from orchestrator.config.sections import Etcd
from orchestrator.dns.providers import cloudflare
from orchestrator.kube.api.client import Api, ApiError
from orchestrator.notify import sender
from orchestrator.notify.jobs import Job
from orchestrator.pki.authority import Authority
from orchestrator.site.join import client as join
from orchestrator.store.etcd import ports
from orchestrator.store.etcd_faults import tls_fault
from tests.support.notify.mail_server import SmtpReceiver
from tests.support.notify.messages import HOSTILE, mail_url
from tests.support.notify.receivers import HttpReceiver


def test_issued_certificates_pass_strict_mutual_tls_verification(tmp_path: Path) -> None:
    authority = Authority("site", datetime.now(UTC), 1)
    files = authority.issue("etcd", "server", [DNSName("etcd.example")]) | authority.issue("gw-a", "client")
    for name, text in files.items():
        (tmp_path / name).write_text(text)

    def context(stem: str, purpose: ssl.Purpose) -> ssl.SSLContext:
        made = ssl.create_default_context(purpose, cadata=authority.pem)
        made.verify_mode = ssl.CERT_REQUIRED
        made.verify_flags |= ssl.VERIFY_X509_STRICT
        made.load_cert_chain(tmp_path / f"{stem}.pem", tmp_path / f"{stem}.key")
        return made

    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = context("client", ssl.Purpose.SERVER_AUTH).wrap_bio(down, up, server_hostname="etcd.example")
    server = context("server", ssl.Purpose.CLIENT_AUTH).wrap_bio(up, down, server_side=True)
    for end in (client, server) * 3:
        with contextlib.suppress(ssl.SSLWantReadError):
            end.do_handshake()
    assert client.getpeercert()["subject"] == ((("commonName", "etcd"),),)
    assert server.getpeercert()["subject"] == ((("commonName", "gw-a"),),)


def home_made(name, key, signer, extension):
    """A certificate with only one extension: no key usage and no key identifiers."""
    subject, issuer = (x509.Name.from_rfc4514_string(f"CN={each}") for each in (name, "ca"))
    start = datetime.now(UTC) - timedelta(days=1)
    builder = x509.CertificateBuilder(issuer, subject, key.public_key(), 1, start, start + timedelta(days=2))
    return builder.add_extension(extension, False).sign(signer, hashes.SHA256()).public_bytes(Encoding.PEM)


def strict(create, *arguments, **options):
    context = create(*arguments, **options)
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    return context


@pytest.fixture(params=[True, False], ids=["its CA", "another CA"])
def is_trusted(request):
    return request.param


@pytest.fixture
def ca(tmp_path):
    return tmp_path / "ca.pem"


@pytest.fixture
def tls(ca, is_trusted, monkeypatch):
    """A server's context with a home-made certificate. Clients get the defaults of Python 3.13 on any version."""
    ca_key, key, other = (ec.generate_private_key(ec.SECP256R1()) for _ in range(3))
    signer = ca_key if is_trusted else other
    names = x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))])
    pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    ca.write_bytes(home_made("ca", ca_key, ca_key, x509.BasicConstraints(True, None)))
    ca.with_name("server.pem").write_bytes(home_made("server", key, signer, names) + pem)
    for module, name in ((ssl, "create_default_context"), (urllib3.connection, "create_urllib3_context")):
        monkeypatch.setattr(module, name, partial(strict, getattr(module, name)))
    for name, value in {"SSL_CERT_FILE": ca, "REQUESTS_CA_BUNDLE": ca, "no_proxy": "*"}.items():
        monkeypatch.setenv(name, str(value))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(ca.with_name("server.pem"))
    return context


@pytest.fixture
def https(tls):
    with HttpReceiver(tls) as server:
        yield server


def test_our_contexts_accept_a_ca_that_the_default_one_refuses(https, ca, is_trusted):
    assert ports.presented_certificate(https.url, ssl.create_default_context(cafile=ca)) is None
    ours = ports.tls_context(ca, None, None), cloudflare._tls_context(str(ca)), join._verifying(ca.read_text())
    for context in ours:
        assert bool(ports.presented_certificate(https.url, context)) == is_trusted


async def test_health_checks_and_the_diagnosis_of_etcd_accept_it(https, ca, is_trusted, monkeypatch):
    monkeypatch.setattr(service, "_tls_context", service._tls_context.__wrapped__)  # without its cache
    check = HealthCheck("127.0.0.1", https.port, path="/", tls=True, verify_certificate=True)
    assert ((await service.run_check(check, None, 30)).http_status == 200) == is_trusted
    assert ("not trusted" in await tls_fault(Etcd(endpoints=[https.url], ca=ca), 0)) != is_trusted


async def test_the_kubernetes_client_accepts_it(https, ca, is_trusted):
    cluster = {"name": "c", "cluster": {"server": https.url, "certificate-authority": str(ca)}}
    contexts, users = [{"name": "x", "context": {"cluster": "c", "user": "u"}}], [{"name": "u", "user": {"token": "t"}}]
    config = {"current-context": "x", "contexts": contexts, "clusters": [cluster], "users": users}
    (path := ca.with_name("kubeconfig")).write_text(json.dumps(config))
    api = Api(path)
    with contextlib.suppress(ApiError):
        await api.call("GET", "/version")
    await api.close()
    assert bool(https.requests) == is_trusted


def test_heartbeats_webhooks_and_apprise_accept_it(https, tls, is_trusted):
    sender._choose_certificates()
    with SmtpReceiver(tls) as smtp:
        urls = (https.url, f"ntfys://127.0.0.1:{https.port}/topic", mail_url(smtp, "mailtos", "&mode=ssl"))
        for job in (Job("ping", "r", https.url), *(Job("send", "r", url, HOSTILE) for url in urls)):
            error = sender.run(job).error
            assert error == "" if is_trusted else "not trusted" in error
