"""The certificates that the CA issues in each enrolment flow, and when they are renewed."""

from datetime import UTC, datetime, timedelta

import pytest
import trustme
from cryptography import x509

from orchestrator.pki.authority import CA, LIFETIME, Authority
from orchestrator.pki.folder import Folder, read_certificate, renew_folder
from orchestrator.pki.keys import needs_renewal, new_key, node_csr

NOW = datetime(2030, 1, 1, tzinfo=UTC)
SKEW, SECOND = timedelta(minutes=5), timedelta(seconds=1)
CLIENT = [
    ("BasicConstraints", True),
    ("SubjectKeyIdentifier", False),
    ("AuthorityKeyIdentifier", False),
    ("KeyUsage", True),
]


def extensions(certificate):
    return [(type(each.value).__name__, each.critical) for each in certificate.extensions]


def validity(certificate):
    return certificate.not_valid_before_utc, certificate.not_valid_after_utc


@pytest.fixture
def folder(tmp_path):
    made = Folder(tmp_path)
    made.create_ca(NOW, 3650)
    list(made.complete({"etcd-1": ("10.99.0.11", "edge.example.net"), "root": ()}, NOW, 100))
    return made


def test_etcd_member_certificate_has_the_shared_common_name_and_its_addresses_as_sans(folder):
    member, root = (read_certificate(folder.path / f"{name}.pem") for name in ("etcd-1", "root"))
    assert member.subject.rfc4514_string() == "OU=etcd-1,CN=bgplb-etcd-member"
    assert (extensions(member), extensions(root)) == ([*CLIENT, ("SubjectAlternativeName", False)], CLIENT)
    assert [str(each.value) for each in member.extensions[-1].value] == ["10.99.0.11", "edge.example.net"]
    assert validity(member) == (NOW - SKEW, NOW + timedelta(days=100))


@pytest.mark.parametrize("name", ["ca", "root"])
def test_only_the_ca_may_sign_certificates(folder, name):
    constraints, _, _, usage = (each.value for each in read_certificate(folder.path / f"{name}.pem").extensions)
    is_ca = name == "ca"
    assert (constraints.ca, usage.key_cert_sign, usage.digital_signature) == (is_ca, is_ca, not is_ca)


@pytest.mark.parametrize("key_type", [trustme.KeyType.ECDSA, trustme.KeyType.RSA])
def test_a_kubernetes_node_gets_a_client_certificate_valid_from_its_request(key_type):
    ca, later = trustme.CA(key_type=key_type), NOW + timedelta(days=400)
    authority = Authority(CA, NOW, LIFETIME.days, (ca.cert_pem.bytes(), ca.private_key_pem.bytes()))
    chain = authority.sign(x509.load_pem_x509_csr(node_csr("gw-a", new_key())), later)
    node, issuer = x509.load_pem_x509_certificates(chain)
    node.verify_directly_issued_by(issuer)
    assert node.subject.rfc4514_string() == "CN=bgplb-node-gw-a"
    assert extensions(node) == [("BasicConstraints", True), ("ExtendedKeyUsage", False)]
    assert list(node.extensions[1].value) == [x509.ExtendedKeyUsageOID.CLIENT_AUTH]
    assert validity(node) == (later - SKEW, later + timedelta(days=90))


def test_a_ca_with_the_wrong_key_is_rejected():
    with pytest.raises(ValueError, match="does not match"):
        Authority(CA, NOW, 1, (Authority(CA, NOW, 1).pem.encode(), new_key()))


def test_single_certificate_and_pki_folder_both_renew_at_half_the_lifetime(folder):
    half = NOW - SKEW + (timedelta(days=100) + SKEW) / 2
    pair = [(folder.path / f"root.{suffix}").read_bytes() for suffix in ("pem", "key")]
    assert (needs_renewal(*pair, half - SECOND), needs_renewal(*pair, half)) == (False, True)
    assert list(renew_folder(folder.path, half - SECOND, 100)) == []
    assert list(renew_folder(folder.path, half, 100)) == ["etcd-1.pem", "root.pem"]


def test_certificate_renewal_changes_only_the_validity_period(folder):
    old, earlier = read_certificate(folder.path / "etcd-1.pem"), NOW - timedelta(days=1)
    assert "etcd-1.pem" in list(renew_folder(folder.path, earlier, 7))
    new = read_certificate(folder.path / "etcd-1.pem")
    new.verify_directly_issued_by(read_certificate(folder.path / "ca.pem"))
    assert (new.subject, new.public_key()) == (old.subject, old.public_key())
    assert list(new.extensions) == list(old.extensions)
    assert validity(new) == (earlier - SKEW, earlier + timedelta(days=7))
