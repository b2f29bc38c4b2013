"""The etcd client verifies the server's name and CA, and presents its own certificate."""

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
import trustme

from orchestrator.process.clock import BootClock
from orchestrator.store.etcd.client import EtcdStore, Tls
from orchestrator.store.port import Unavailable
from tests.support.etcd.cluster import EtcdCluster, running


@dataclass(frozen=True)
class TlsEtcd:
    """An etcd member that requires TLS and a client certificate from its CA."""

    cluster: EtcdCluster
    authority: trustme.CA


@pytest.fixture(scope="module")
def secure(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TlsEtcd]:
    folder: Path = tmp_path_factory.mktemp("tls")
    authority = trustme.CA()
    server = authority.issue_cert("127.0.0.1", "localhost")
    authority.cert_pem.write_to_path(folder / "ca.pem")
    server.private_key_pem.write_to_path(folder / "key.pem")
    for blob in server.cert_chain_pems:
        blob.write_to_path(folder / "cert.pem", append=True)
    flags = (
        f"--cert-file={folder}/cert.pem",
        f"--key-file={folder}/key.pem",
        f"--trusted-ca-file={folder}/ca.pem",
        "--client-cert-auth=true",
    )
    with running(1, flags, "https") as cluster:
        yield TlsEtcd(cluster, authority)


def identity(authority: trustme.CA, trusted: trustme.CA, server_name: str | None = None) -> Tls:
    """A certificate of one authority for a client that trusts another."""
    certificate = authority.issue_cert("client.example")
    chain = b"".join(blob.bytes() for blob in certificate.cert_chain_pems)
    return Tls(trusted.cert_pem.bytes(), chain, certificate.private_key_pem.bytes(), server_name)


async def reaches(secure: TlsEtcd, tls: Tls, prefix: str, call_timeout_s: float) -> bool:
    """Whether a write gets through."""
    store = EtcdStore(secure.cluster.endpoints, BootClock(), tls, call_timeout_s=call_timeout_s)
    try:
        await store.put(prefix + "a", b"")
    except Unavailable:
        return False
    finally:
        await store.close()
    return True


async def test_mutual_tls_connection_to_etcd_succeeds(secure: TlsEtcd, prefix: str) -> None:
    tls = identity(secure.authority, secure.authority)
    assert await reaches(secure, tls, prefix, call_timeout_s=30)  # the member may still be starting
    assert await reaches(secure, tls, prefix, call_timeout_s=2)


async def test_etcd_server_certificate_from_another_ca_is_rejected(secure: TlsEtcd, prefix: str) -> None:
    assert not await reaches(secure, identity(secure.authority, trustme.CA()), prefix, call_timeout_s=2)


async def test_etcd_server_certificate_for_another_host_name_is_rejected(secure: TlsEtcd, prefix: str) -> None:
    other = identity(secure.authority, secure.authority, server_name="other.example")
    assert not await reaches(secure, other, prefix, call_timeout_s=2)
    right = identity(secure.authority, secure.authority, server_name="localhost")
    assert await reaches(secure, right, prefix, call_timeout_s=30)
