"""What `bgplb restore --new-keys` keeps of a backup, and who may join afterwards."""

import asyncio
import shutil
from dataclasses import replace

import pytest

from fsm.records import Identity
from orchestrator.site.backup._new_keys import with_new_keys
from orchestrator.site.backup.archive import Entry, pack, unpack
from orchestrator.site.gateway_lists import valid_manifests
from orchestrator.site.join.access import KEYS
from orchestrator.site.join.membership import Membership
from orchestrator.site.join.protocol import Denied
from orchestrator.site.setup.tokens import create_token
from orchestrator.store.schema.records import decode
from tests.cli.aging_site import DAY, START, AgingSite
from tests.compat.backup_samples import CURRENT

SAMPLE = unpack(CURRENT.read_bytes())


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


def replace_keys(site):
    etc = site.server.etc
    files = {str(x.relative_to(etc)): Entry(x.read_bytes(), 0o600) for x in etc.rglob("*") if x.is_file()}
    shutil.rmtree(etc)
    for name, entry in with_new_keys(replace(SAMPLE, files=files), site.now).files.items():
        (etc / name).parent.mkdir(parents=True, exist_ok=True)
        (etc / name).write_bytes(entry.data)
    site.install_server()
    site.etcd_ca = site.server.read("ca")


def test_gateways_return_under_their_names_only_with_a_new_token(tmp_path, monkeypatch):
    site = AgingSite(tmp_path, monkeypatch)
    old_token, old_member = create_token(site.server.env, DAY, 0, ""), Membership.read(site.gateways[0].etc)
    replace_keys(site)
    replace_keys(site)
    for token, refusal in ((None, "does not know gw-a"), (old_token, "the token is wrong")):
        with pytest.raises(Denied, match=refusal):
            asyncio.run(old_member.request(token))
    assert site.join("gw-a").connects()
    for name, options in (("gw-a", {}), ("gw-b", {"compute": True})):
        with pytest.raises(Denied, match="is taken"):
            site.join(name, **options)
    assert site.join("gw-b").connects()
    assert valid_manifests(site.server.etc / "manifests").edge_gateways[0].gateways == ("gw-a", "gw-b")
