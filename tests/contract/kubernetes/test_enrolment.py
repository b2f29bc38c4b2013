"""A node proves who it is, and gets a certificate that etcd takes for that node alone."""

import json
import subprocess
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest
import trustme
import yaml
from bgplb_lab.control import wait_for
from cryptography import x509

from orchestrator.config.sections import Etcd
from orchestrator.manifests.manifests import API_VERSION
from orchestrator.pki.authority import LIFETIME, Authority
from orchestrator.pki.keys import needs_renewal, new_key, node_csr
from orchestrator.process.clock import BootClock
from orchestrator.store.connect import open_store
from orchestrator.store.port import Refused as NotAllowed
from orchestrator.store.schema.keys import Keys
from tests.contract.kubernetes.enrolment import ask, conditions, token
from tests.support.daemons.box import BGPLB, REPOSITORY
from tests.support.etcd.cluster import need_etcd
from tests.support.etcd.guarded import SecuredEtcd
from tests.support.kubernetes.cluster import ControlPlane
from tests.support.waiting import until

pytestmark = pytest.mark.slow

LIMIT_S = 60.0
Run = Callable[..., subprocess.Popen[bytes]]


@pytest.fixture
def guarded(tmp_path: Path) -> Iterator[SecuredEtcd]:
    """An etcd whose only user is root."""
    need_etcd()
    made = SecuredEtcd(tmp_path, "certificate")
    try:
        made.cluster.start_all()
        made.bootstrap("--orchestrator", "orch-1", "--enable")
        yield made
    finally:
        made.cluster.close()


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Run]:
    """Leaves a command running until the test ends."""
    running = []

    def start(*words: str) -> subprocess.Popen[bytes]:
        with (tmp_path / "commands.log").open("ab") as log:
            running.append(subprocess.Popen([*BGPLB, *words], cwd=REPOSITORY, stdout=log, stderr=log))
        return running[-1]

    yield start
    for process in running:
        process.terminate()
        assert process.wait(20) == 0, (tmp_path / "commands.log").read_text()


def signed(ca: bytes, ca_key: bytes, key: bytes, now: datetime) -> bytes:
    """The certificate that gw-a got for its key at that time."""
    return Authority("ca", now, LIFETIME.days, (ca, ca_key)).sign(x509.load_pem_x509_csr(node_csr("gw-a", key)), now)


async def test_enroller_issues_a_node_an_etcd_certificate_only_for_its_own_name(
    accounts: ControlPlane, guarded: SecuredEtcd, run: Run
) -> None:
    authority = guarded.authority_key()
    login = accounts.account_kubeconfig("bgplb-system", "bgplb-enroller")
    root = guarded.config("root", "enroller")
    gw_a, gw_b, folder = token(accounts, "gw-a"), token(accounts, "gw-b"), guarded.folder / "gw-a"
    ask(accounts, "not-chosen", "gw-b", gw_b)
    ask(accounts, "in-the-name-of-another", "gw-a", gw_b)
    run("etcd", "enroller", "--ca-key", str(authority), "--kubeconfig", str(login), "--config", str(root))
    peer = {"apiVersion": API_VERSION, "kind": "TunnelPeer", "metadata": {"name": "gw-a"}}
    accounts.apply(peer | {"spec": {"gatewayRef": "group", "nodeName": "gw-a"}})
    command = ("node-agent", "enrol", "--node", "gw-a", "--folder", str(folder), "--kubeconfig", str(gw_a))
    certificate, key = folder / "etcd.pem", folder / "etcd.key"
    try:
        asking = run(*command)
        until(certificate.exists, "a certificate", LIMIT_S)
        asking.terminate()
        asking.wait(20)
        made = key.read_bytes()
        ca = (guarded.folder / "ca.pem").read_bytes()
        old = signed(ca, authority.read_bytes(), made, datetime.now(UTC) - LIFETIME * 0.6)
        certificate.write_bytes(old)
        run(*command)
        until(lambda: certificate.read_bytes() != old, "a new certificate", LIMIT_S)
    finally:
        accounts.kubectl("delete", "tp", "gw-a")
    assert key.read_bytes() == made
    assert key.stat().st_mode & 0o777 == 0o600
    seen = (guarded.folder / "commands.log").read_text() + json.dumps(accounts.get("csr"))
    tokens = [yaml.safe_load(login.read_text())["users"][0]["user"]["token"] for login in (gw_a, login)]
    secrets = [*made.decode().splitlines()[1:-1], *authority.read_text().splitlines()[1:-1], *tokens]
    assert not [secret for secret in secrets if secret in seen], "a secret came out"
    assert conditions(accounts, "not-chosen") == []
    (said,) = conditions(accounts, "in-the-name-of-another")
    assert (said["type"], "since its token is from node gw-b" in said["message"]) == ("Denied", True)
    endpoints = tuple(guarded.cluster.endpoints)
    section = Etcd(endpoints=endpoints, ca=folder / "ca.pem", cert=certificate, key=key)
    store, keys = open_store(section, BootClock()), Keys()
    try:
        await store.put(keys.heartbeat("node", "gw-a"), b"{}")
        with pytest.raises(NotAllowed):
            await store.put(keys.heartbeat("node", "gw-b"), b"{}")
    finally:
        await store.close()


def test_a_listed_compute_node_gets_a_certificate_without_becoming_a_gateway(
    accounts: ControlPlane, guarded: SecuredEtcd, run: Run
) -> None:
    login = accounts.account_kubeconfig("bgplb-system", "bgplb-enroller")
    options = (f"--ca-key={guarded.authority_key()}", f"--config={guarded.config('root', 'enroller')}")
    try:
        for node in ("compute-a", "compute-b"):
            ask(accounts, node, node, token(accounts, node))
        run("etcd", "enroller", *options, f"--kubeconfig={login}", "--compute-node=compute-b")
        wait_for("a certificate", lambda: accounts.get("csr", "compute-b")["status"].get("certificate"), LIMIT_S)
        assert conditions(accounts, "compute-a") == [], "it is not listed, and had its turn first"
        assert "compute-b" not in json.dumps(accounts.get("tp"))
    finally:
        accounts.kubectl("delete", *(f"{kind}/compute-{letter}" for kind in ("csr", "node") for letter in "ab"))


def test_enroller_works_after_the_root_certificate_in_its_secret_has_expired(
    accounts: ControlPlane, guarded: SecuredEtcd, run: Run
) -> None:
    guarded.issue_certificate("root", datetime.now(UTC) - LIFETIME)
    login = accounts.account_kubeconfig("bgplb-system", "bgplb-enroller")
    options = (f"--ca-key={guarded.authority_key()}", f"--config={guarded.config('root', 'enroller')}")
    try:
        ask(accounts, "late", "late", token(accounts, "late"))
        run("etcd", "enroller", *options, f"--kubeconfig={login}", "--compute-node=late")
        wait_for("a certificate", lambda: accounts.get("csr", "late")["status"].get("certificate"), LIMIT_S)
    finally:
        accounts.kubectl("delete", "csr/late", "node/late")


@pytest.mark.quick
def test_node_certificate_is_renewed_at_half_its_lifetime() -> None:
    key, now = new_key(), datetime.now(UTC)
    ca = trustme.CA()
    certificate = signed(ca.cert_pem.bytes(), ca.private_key_pem.bytes(), key, now)
    assert not needs_renewal(certificate, key, now)
    assert not needs_renewal(certificate, key, now + LIFETIME * 0.49)
    assert needs_renewal(certificate, key, now + LIFETIME * 0.51)
    assert needs_renewal(certificate, new_key(), now), "another key"
    assert needs_renewal(b"", key, now)
