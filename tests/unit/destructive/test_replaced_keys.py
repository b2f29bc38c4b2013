"""What `bgplb restore --new-keys` keeps of a backup."""

from dataclasses import replace
from datetime import UTC, datetime

import msgspec
from cryptography import x509

from dataplane.wireguard.keys import public_key_bytes
from fsm.records import Identity
from orchestrator.site.backup.archive import Entry, pack, unpack
from orchestrator.site.backup.new_keys import with_new_keys, without_peers
from orchestrator.site.join.access import KEYS
from orchestrator.site.join.records import Member, Records
from orchestrator.store.schema.keys import IDENTITY_KIND
from orchestrator.store.schema.records import decode, encode
from tests.support.backup_samples import CURRENT

SAMPLE, START = unpack(CURRENT.read_bytes()), datetime(2030, 1, 1, tzinfo=UTC)


def test_no_key_of_a_backup_remains_and_all_else_does():
    new = unpack(pack(with_new_keys(SAMPLE, START)))
    with_pem = {name for name, entry in new.files.items() if b"-----BEGIN" in (entry.data or b"")}
    assert with_pem == {"site/pki/ca.key", "site/pki/ca.pem"}
    assert {name for name in new.files if new.files[name] != SAMPLE.files[name]} == {*with_pem, "join/registry.json"}
    assert all(name in new.files for name in SAMPLE.files if name.endswith(".yaml") and "machines" not in name)
    assert SAMPLE.etcd.users and not new.etcd.users
    peers = [decode(value, Identity).public_key for key, value in SAMPLE.etcd.keys.items() if "/Identity/" in key]
    assert peers and not any(peer.encode() in value for peer in peers for value in new.etcd.keys.values())
    changed = {key for key, value in SAMPLE.etcd.keys.items() if new.etcd.keys[key] != value}
    assert all("/Identity/" in key or key.startswith(KEYS.desired_all_prefix) for key in changed)


def test_a_wireguard_key_in_the_configuration_directory_is_not_restored():
    edge = SAMPLE.read("edge-agent.yaml") + b"wireguard: {private_key_file: /etc/bgplb/tunnel}\n"
    files = {**SAMPLE.files, "edge-agent.yaml": Entry(edge, 0o644), "tunnel": Entry(b"key", 0o600)}
    assert "tunnel" not in with_new_keys(replace(SAMPLE, files=files), START).files


def test_the_new_cas_key_is_private_and_the_operators_certificates_and_revocations_stay():
    records = Records(gateways={"gw": Member("key")}, revoked=["stolen"], returning=["earlier"])
    own = {name: Entry(b"own", 0o600) for name in ("page.pem", "page.key", "notes")}
    others = {"site/pki/notes": own["notes"], "join/registry.json": Entry(msgspec.json.encode(records), 0o600)}
    new = with_new_keys(replace(SAMPLE, files={**SAMPLE.files, **own, **others}), START)
    assert [new.files[f"site/pki/ca.{kind}"].mode for kind in ("key", "pem")] == [0o600, 0o644]
    ca = x509.load_pem_x509_certificate(new.read("site/pki/ca.pem"))
    assert (ca.subject.rfc4514_string(), ca.not_valid_before_utc.year) == ("CN=bgplb-ca", 1970)
    assert own.items() <= new.files.items()
    kept = msgspec.json.decode(new.read("join/registry.json"), type=Records)
    assert kept == Records(revoked=["stolen"], returning=["earlier", "gw"])


def test_an_agents_keys_are_replaced_in_its_identity_and_in_the_tunnels_and_nowhere_else():
    old = Identity("node", "gw", "stolen", "10.0.0.2", sync_certificate="stolen too", certificate_ends_ms=5)
    identity, tunnels = KEYS.spec("Identity", "node.gw"), KEYS.desired("edge", "a", "group", "default")
    others = {
        KEYS.spec("Identity", "node.damaged"): b"{",
        KEYS.spec("Other", "gw"): encode(old),
        KEYS.desired("edge", "a", "pool", "web"): b'["stolen"]',
    }
    keyless = {KEYS.spec("Identity", "node.new"): encode(Identity("node", "new", ""))}
    etcd = msgspec.structs.replace(
        SAMPLE.etcd, keys=others | keyless | {identity: encode(old), tunnels: b'["stolen",""]'}
    )
    keys = with_new_keys(replace(SAMPLE, etcd=etcd), START).etcd.keys
    new = decode(keys[identity], Identity)
    assert public_key_bytes(new.public_key) and new == Identity("node", "gw", new.public_key, "10.0.0.2")
    assert keys[tunnels] == encode([new.public_key, ""]) and others.items() <= keys.items()


def test_only_the_named_gateways_lose_their_tunnel_keys():
    agents = ("edge", "gw-a"), ("node", "gw-b"), ("node", "gw-a")
    keys = {
        KEYS.spec(IDENTITY_KIND, f"{role}.{name}"): encode(Identity(role=role, name=name, public_key="known"))
        for role, name in agents
    }
    kept = [decode(each, Identity).public_key == "known" for each in without_peers(keys, ["gw-a"]).values()]
    assert kept == [True, True, False]
