"""Who may join after `bgplb restore --new-keys`."""

import asyncio
import shutil
from dataclasses import replace

import pytest

from orchestrator.site.backup.archive import Entry, unpack
from orchestrator.site.backup.new_keys import with_new_keys
from orchestrator.site.gateway_lists import valid_manifests
from orchestrator.site.join.membership import Membership
from orchestrator.site.join.protocol import Denied
from orchestrator.site.setup.tokens import create_token
from tests.support.backup_samples import CURRENT
from tests.support.cli.aging_site import DAY, AgingSite

SAMPLE = unpack(CURRENT.read_bytes())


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
