"""What the CA puts in a certificate, which ones it renews and revokes, and who can read its files."""

from datetime import UTC, datetime, timedelta
from unittest.mock import Mock

import pytest
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID

from orchestrator.pki import crl
from orchestrator.pki.authority import CA, LIFETIME, Authority, serial_of
from orchestrator.pki.extension import current_login, longer_ca
from orchestrator.pki.folder import Folder, read_certificate, renew_folder
from orchestrator.pki.keys import MEMBER, check_pair, new_key, node_csr, subject_of
from orchestrator.site.renewal import outdated_copies
from orchestrator.store.certificate_dates import EARLIEST, SKEW

NOW, DAY = datetime(2030, 1, 1, tzinfo=UTC), timedelta(days=1)
AUTHORITY, FOREIGN = Authority(CA, NOW, 100), Authority(CA, NOW, 900)
KEY, OTHER_KEY = (ec.generate_private_key(ec.SECP256R1()).public_key() for _ in "ab")
NODE = "bgplb-node-a"


def parsed(pem):
    return x509.load_pem_x509_certificate(pem.encode())


def same_ca(now, days, *, backdate=False):
    return Authority(CA, now, days, (AUTHORITY.pem.encode(), AUTHORITY.key.encode()), backdate=backdate)


def validity(pem):
    return parsed(pem).not_valid_before_utc, parsed(pem).not_valid_after_utc


def extensions(pem):
    return {type(each.value): (each.value, each.critical) for each in parsed(pem).extensions}


@pytest.fixture
def pki(tmp_path, monkeypatch):
    monkeypatch.setattr("os.fsync", lambda _: None)
    Folder(path := tmp_path / "pki").create_ca(NOW, 3650)
    return path


def test_no_certificate_but_the_cas_can_sign():
    csr = x509.load_pem_x509_csr(node_csr("a", new_key()))
    signed = AUTHORITY.sign(csr, NOW + DAY).decode()
    no_ca = x509.BasicConstraints(False, None), True
    for pem in (AUTHORITY.certify(NODE, KEY), AUTHORITY.issue(NODE, "x")["x.pem"], signed):
        for each in (pem, AUTHORITY.renew(parsed(pem))):
            parsed(each).verify_directly_issued_by(parsed(AUTHORITY.pem))
            assert (parsed(each).subject, extensions(each)[x509.BasicConstraints]) == (subject_of(NODE), no_ca)
            assert (parsed(each).public_key(), extensions(each)) == (parsed(pem).public_key(), extensions(pem))
    assert extensions(signed)[x509.ExtendedKeyUsage] == (
        x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH]),
        False,
    )
    assert (parsed(signed).public_key(), validity(signed)) == (csr.public_key(), (NOW + DAY - SKEW, NOW + 101 * DAY))
    usages = (extensions(pem)[x509.KeyUsage][0] for pem in (AUTHORITY.certify(NODE, KEY), Authority(CA, NOW, 1).pem))
    assert [each.key_cert_sign for each in usages] == [False, True]


def test_one_entry_in_the_crl_covers_all_certificates_of_a_gateway_and_no_other():
    first, root = AUTHORITY.certify(NODE, KEY), AUTHORITY.issue("root", "x")["x.pem"]
    own = first, AUTHORITY.renew(parsed(first)), AUTHORITY.issue(NODE, "x")["x.pem"]
    assert {parsed(each).serial_number for each in own} == {serial_of(NODE)} != {serial_of("bgplb-node-b")}
    serials = [
        parsed(AUTHORITY.renew(parsed(x))).serial_number == parsed(x).serial_number for x in (root, AUTHORITY.pem)
    ]
    assert serials == [False, True]


@pytest.mark.parametrize(
    ("previous", "expected"),
    [
        (None, (NOW - SKEW, NOW + DAY)),
        (AUTHORITY.certify(NODE, KEY), (EARLIEST, NOW + 100 * DAY)),
        *((x, (EARLIEST, NOW + DAY)) for x in (AUTHORITY.certify(NODE, OTHER_KEY), FOREIGN.certify(NODE, KEY), "")),
    ],
    ids=["none", "own", "another key", "another CA", "text"],
)
def test_only_a_keys_own_certificate_lengthens_its_next(previous, expected):
    assert validity(same_ca(NOW, 1).certify(NODE, KEY, previous)) == expected


def test_a_renewal_keeps_a_later_end_only_with_backdating():
    old = parsed(AUTHORITY.certify(NODE, KEY))
    assert validity(same_ca(NOW, 1).renew(old)) == (NOW - SKEW, NOW + DAY)
    assert validity(same_ca(NOW, 1, backdate=True).renew(old)) == (EARLIEST, NOW + 100 * DAY)


def test_a_signer_renews_only_a_login_that_it_has_issued_and_that_is_due():
    own, foreign, later = (
        AUTHORITY.certify("root", KEY).encode(),
        FOREIGN.certify("root", KEY).encode(),
        NOW + 999 * DAY,
    )
    assert (current_login(AUTHORITY, own, NOW), current_login(AUTHORITY, foreign, later)) == (own, foreign)
    assert current_login(AUTHORITY, b"text", later) == b"text"
    renewed = current_login(AUTHORITY, own, later).decode()
    parsed(renewed).verify_directly_issued_by(parsed(AUTHORITY.pem))
    assert validity(renewed) == (EARLIEST, later + LIFETIME)


@pytest.mark.parametrize("error", [TypeError(), UnsupportedAlgorithm("algorithm"), x509.InvalidVersion("version", 9)])
def test_a_certificate_that_the_library_cannot_verify_counts_as_foreign(monkeypatch, error):
    own = AUTHORITY.certify(NODE, KEY)
    with monkeypatch.context() as patch:
        patch.setattr(x509, "load_pem_x509_certificate", Mock(side_effect=error))
        assert current_login(AUTHORITY, own.encode(), NOW + 999 * DAY) == own.encode()
        assert (longer_ca(AUTHORITY.pem, own), AUTHORITY._end_of(own, KEY)) == (AUTHORITY.pem, EARLIEST)


def test_a_host_replaces_its_ca_only_with_an_extension_that_the_ca_has_signed():
    ca = parsed(AUTHORITY.pem)
    for longer in (same_ca(NOW, 900).renew(ca), same_ca(NOW, 100, backdate=True).renew(ca)):
        assert longer_ca(f"{AUTHORITY.pem}\n{FOREIGN.pem}", longer + FOREIGN.pem) == longer + FOREIGN.pem
    others = FOREIGN.pem, FOREIGN.renew(ca), same_ca(NOW, 900).certify(CA, KEY), "text"
    not_longer = same_ca(NOW + DAY, 900).renew(ca), same_ca(NOW - DAY, 100).renew(ca), AUTHORITY.renew(ca)
    for offered in (*others, *not_longer, same_ca(NOW, 900).certify("other", ca.public_key())):
        assert longer_ca(AUTHORITY.pem, offered) == AUTHORITY.pem


def test_a_pair_must_have_its_own_key_its_name_and_the_cas_signature():
    pem, key = AUTHORITY.issue(NODE, "x").values()
    check_pair(pem, key, AUTHORITY.pem, NODE)
    check_pair(*AUTHORITY.issue(MEMBER, "etcd-1").values(), AUTHORITY.pem, "etcd-1")
    for reason, arguments in {
        "in PEM": (pem, "text", AUTHORITY.pem, NODE),
        "its own key": (pem, FOREIGN.key, AUTHORITY.pem, NODE),
        "for root": (pem, key, AUTHORITY.pem, "root"),
        "for etcd-2": (*AUTHORITY.issue(MEMBER, "etcd-1").values(), AUTHORITY.pem, "etcd-2"),
        "has signed": (pem, key, FOREIGN.pem, NODE),
    }.items():
        with pytest.raises(ValueError, match=reason):
            check_pair(*arguments)


def test_only_an_etcd_member_gets_the_name_that_the_peer_port_admits(pki):
    wanted = {"etcd-1": ["192.0.2.1"], NODE: ["192.0.2.2"], "root": []}
    list(Folder(pki).complete(wanted, NOW, 100))
    subjects = [read_certificate(pki / f"{name}.pem").subject.rfc4514_string() for name in wanted]
    assert subjects == [f"OU=etcd-1,CN={MEMBER}", f"CN={NODE}", "CN=root"]
    assert {x.name: list(x.addresses) for x in Folder(pki).issued()} == wanted | {CA: []}
    modes = {(path.suffix, path.stat().st_mode & 0o777) for path in (pki, *pki.iterdir())}
    assert modes == {("", 0o700), (".key", 0o600), (".pem", 0o644)}


def test_a_reissued_gateway_keeps_the_serial_number_by_which_it_is_revoked(pki):
    for name, is_kept in ((NODE, True), ("root", False)):
        (pki / f"{name}.pem").write_text(AUTHORITY.issue(name, "x", serial=77)["x.pem"])
        Folder(pki).issue(AUTHORITY, name)
        assert (read_certificate(pki / f"{name}.pem").serial_number == 77) == is_kept
    (pki / f"{NODE}.pem").write_text("damaged")
    Folder(pki).issue(AUTHORITY, NODE)
    assert read_certificate(pki / f"{NODE}.pem").serial_number == serial_of(NODE)


def test_a_folder_gets_no_second_ca(pki):
    (pki / "root.pem").write_text(AUTHORITY.certify("root", KEY))
    for lost in ((), ("ca.key",), ("ca.key", "ca.pem")):
        for name in lost:
            (pki / name).unlink(missing_ok=True)
        with pytest.raises(FileExistsError):
            Folder(pki).create_ca(NOW, 1)


def test_a_renewal_signs_and_installs_no_foreign_certificate(pki, tmp_path):
    list(Folder(pki).complete({"a": (), "b": ()}, NOW, 100))
    (tmp_path / "a.pem").write_bytes((pki / "a.pem").read_bytes())
    for path in (pki / "foreign.pem", tmp_path / "b.pem"):
        path.write_text(Authority("other", NOW, 1).certify("b", KEY))
    assert (list(renew_folder(pki, NOW, 100)), outdated_copies(pki, tmp_path)) == ([], {})
    assert list(renew_folder(pki, NOW, 100, force=True)) == ["a.pem", "b.pem"]
    assert {name: x.text for name, x in outdated_copies(pki, tmp_path).items()} == {
        "a.pem": (pki / "a.pem").read_text()
    }


def test_a_revocation_is_lifted_only_on_request(pki):
    def update(now, **change):
        found = x509.load_pem_x509_crl(crl.update_crl(pki, now, **change).encode())
        number = found.extensions.get_extension_for_class(x509.CRLNumber).value.crl_number
        assert crl.revoked_serials(pki) == {each.serial_number for each in found}
        return {each.serial_number: each.revocation_date_utc for each in found}, number - NOW.timestamp() * 1000

    assert update(NOW) == ({}, 0)
    assert update(NOW, add=[1, 2]) == update(NOW + DAY, add=[1]) == ({1: NOW, 2: NOW}, 1)
    assert update(NOW + DAY, add=[3], drop=[1]) == ({2: NOW, 3: NOW + DAY}, 86_400_000)
    assert (pki / crl.FILE).stat().st_mode & 0o777 == 0o644
    (pki / crl.FILE).write_text("damaged")
    with pytest.raises(ValueError, match="damaged"):
        crl.update_crl(pki, NOW)


def test_each_lifted_revocation_is_recorded_with_its_time(pki):
    crl.update_crl(pki, NOW, add=[25, 26, 27, 28])
    crl.update_crl(pki, NOW, drop=[25, 26, 99])
    crl.update_crl(pki, NOW + DAY, drop=[27])
    first, second = NOW.timestamp(), (NOW + DAY).timestamp()
    assert crl.parse_lifted((pki / crl.LIFTED_FILE).read_bytes()) == {25: first, 26: first, 27: second}


def test_a_revocation_without_the_cas_key_is_completed_later(pki):
    (pki / "ca.key").rename(pki / "away")
    for serial in (26, 27):
        with pytest.raises(FileNotFoundError):
            crl.update_crl(pki, NOW, add=[serial])
    (pki / "away").rename(pki / "ca.key")
    crl.update_crl(pki, NOW)
    assert (crl.revoked_serials(pki), (pki / crl.PENDING_FILE).exists()) == ({26, 27}, False)


def test_an_older_crl_does_not_replace_the_installed_one(tmp_path):
    old, same, new = AUTHORITY.sign_crl({}, 1), AUTHORITY.sign_crl({}, 2), AUTHORITY.sign_crl({7: NOW}, 2)
    installed = tmp_path / "crl"
    assert crl.newest(old, installed) == old
    installed.write_bytes(crl.as_der(new))
    assert [crl.newest(each, installed) for each in (old, "", same)] == [new, new, same]
