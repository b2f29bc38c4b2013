"""Issued certificates pass the strict X.509 checks that are the default from Python 3.13."""

import contextlib
import ssl
from datetime import UTC, datetime
from pathlib import Path

from cryptography.x509 import DNSName

from orchestrator.pki.authority import Authority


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
