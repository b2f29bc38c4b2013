"""A command reports a certificate mismatch in one sentence, without gRPC's own output."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import trustme
import yaml

from orchestrator.store.etcd_faults import tls_fault
from tests.contract.auth.conftest import guarded
from tests.support.etcd.cluster import EtcdCluster
from tests.support.etcd.guarded import SecuredEtcd, section_of

pytestmark = pytest.mark.slow

USER = "bgplb-operator-alice"


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecuredEtcd]:
    yield from guarded(tmp_path_factory.mktemp("tls"), "packaged", "certificate")


def status_error(store: SecuredEtcd, folder: Path, **changes: object) -> str:
    """The only line of `bgplb status`, which can't connect."""
    path = folder / "cli.yaml"
    path.write_text(yaml.safe_dump({"etcd": {**store.section(USER), **changes}}))
    done = store.bgplb("status", config=path)
    assert (done.returncode, done.stdout) == (5, "")
    (line,) = done.stderr.splitlines()
    return line


def test_expired_client_certificate_is_explained(store: SecuredEtcd, tmp_path: Path) -> None:
    yesterday = datetime.now(UTC) - timedelta(days=1)
    store.issue_certificate(USER, not_after=yesterday)
    line = status_error(store, tmp_path)
    assert f"our certificate {store.folder}/{USER}.pem expired on {yesterday:%Y-%m-%d}: issue a new one" in line
    store.issue_certificate(USER)


def test_untrusted_etcd_certificate_is_explained(store: SecuredEtcd, tmp_path: Path) -> None:
    trustme.CA().cert_pem.write_to_path(tmp_path / "other.pem")
    line = status_error(store, tmp_path, ca=str(tmp_path / "other.pem"))
    assert "its certificate is not trusted" in line and f"is {tmp_path}/other.pem the CA that signed it?" in line


def test_client_certificate_from_another_ca_is_explained(store: SecuredEtcd, tmp_path: Path) -> None:
    leaf = trustme.CA().issue_cert("client.example", common_name=USER)
    leaf.cert_chain_pems[0].write_to_path(tmp_path / "other.pem")
    (tmp_path / "other.key").touch(mode=0o600)
    leaf.private_key_pem.write_to_path(tmp_path / "other.key")
    line = status_error(store, tmp_path, cert=str(tmp_path / "other.pem"), key=str(tmp_path / "other.key"))
    assert f"it rejects our certificate {tmp_path}/other.pem: was it signed by" in line


def test_plain_http_to_a_tls_etcd_is_explained(store: SecuredEtcd, tmp_path: Path) -> None:
    endpoints = [endpoint.replace("https:", "http:") for endpoint in store.cluster.endpoints]
    line = status_error(store, tmp_path, endpoints=endpoints, ca=None, cert=None, key=None)
    assert "it speaks TLS: write https://, with ca" in line


async def test_plaintext_etcd_gets_no_tls_diagnosis() -> None:
    """The failure then has another cause, such as a lost quorum."""
    cluster = EtcdCluster(1)
    try:
        cluster.start_all()
        assert await tls_fault(section_of({"endpoints": cluster.endpoints}), 0) == ""
    finally:
        cluster.close()
