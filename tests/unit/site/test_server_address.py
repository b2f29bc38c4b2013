"""A server gets another address: which one, and what changes in its files."""

import os
import socket
from datetime import UTC, datetime
from pathlib import Path

import pytest

from orchestrator.cli.init import move_instructions
from orchestrator.client.errors import BgplbError
from orchestrator.config.problems import ConfigError
from orchestrator.pki.folder import Folder
from orchestrator.site.backup.archive import unpack
from orchestrator.site.description import ControlHost, Join, Site
from orchestrator.site.gateway_lists import valid_manifests
from orchestrator.site.local_network import Uplink
from orchestrator.site.relocation import relocate
from orchestrator.site.server import read_server, server_of
from orchestrator.site.setup.addresses import new_location
from tests.support.backup_samples import ADDRESS as OLD
from tests.support.backup_samples import CURRENT

NEW, NAME = "203.0.113.20", "edge.example.net"


def server(address, endpoint=None, **join):
    host = ControlHost(name="server", address=address, endpoint=endpoint)
    return server_of(
        Path("/etc/bgplb"), Site(orchestrators=[host], edges=[], gateways=[], join=Join(host="server", **join))
    )


@pytest.fixture
def host_has(monkeypatch):
    def give(address):
        async def uplink(*_):
            return Uplink(address, ())

        monkeypatch.setattr("orchestrator.site.local_network.addresses", lambda: {address})
        monkeypatch.setattr("orchestrator.site.local_network.uplink", uplink)
        monkeypatch.setattr(socket, "getaddrinfo", lambda host, _: [(0, 0, 0, "", (OLD if host == NAME else host, 0))])

    return give


@pytest.mark.parametrize(
    ("before", "own", "option", "after"),
    [
        ((OLD,), OLD, None, None),
        (("10.0.0.4", OLD), "10.0.0.4", OLD, None),
        ((OLD,), NEW, None, (NEW, NEW)),
        ((OLD,), OLD, NAME, (OLD, NAME)),
        ((OLD,), "10.0.0.5", NEW, ("10.0.0.5", NEW)),
        ((OLD, NAME), NEW, None, (NEW, NAME)),
        (("10.0.0.4", OLD), "10.0.0.5", None, ("10.0.0.5", OLD)),
        (("10.0.0.4", OLD), OLD, None, (OLD, OLD)),
        (("10.0.0.4", OLD), NEW, None, (NEW, NEW)),
    ],
)
def test_restored_server_chooses_its_address_on_a_new_host(host_has, before, own, option, after):
    host_has(own)
    found = new_location(server(*before), option, None)
    assert (found and (found.address, found.public)) == after


def test_moved_server_with_only_a_private_address_requires_the_address_option(host_has):
    host_has("10.0.0.5")
    with pytest.raises(BgplbError, match="--address"):
        new_location(server(OLD), None, None)


def test_instructions_to_repoint_gateways_are_given_only_if_the_servers_public_address_changes():
    assert move_instructions(server(OLD, NAME), server(NEW, NAME)) == ""
    assert move_instructions(server(OLD), server(NEW, port=8443)).endswith(f"bgplb join {NEW}:8443")
    assert "update the DNS records" in move_instructions(server(OLD), server(NEW))
    for_cluster = move_instructions(server(OLD, kubernetes=True), server(NEW, kubernetes=True))
    assert f"--set server={NEW}\n" in for_cluster
    assert f"gateways.etcdEndpoints={{https://{NEW}:2379}}" in for_cluster, "a second server may have set the old one"
    assert f'"value": "{NEW}"' in for_cluster


@pytest.fixture
def etc(tmp_path):
    for name, entry in unpack(CURRENT.read_bytes()).files.items():
        (tmp_path / name).mkdir() if entry.data is None else (tmp_path / name).write_bytes(entry.data)
    return tmp_path


def move(etc, address, endpoint=None):
    new = ControlHost(name="server", address=address, endpoint=endpoint)
    return {os.path.relpath(path, etc) for path in relocate(etc, read_server(etc), new, datetime.now(UTC), 10)}


def test_server_address_change_leaves_other_settings_unchanged(etc):
    for name in ("site/site.yaml", "manifests/gateways.yaml", "etcd.env"):
        (etc / name).write_text((etc / name).read_text() + f"# mine: {OLD}\n")
    (etc / "orchestrator.yaml").write_text((etc / "orchestrator.yaml").read_text() + f"http: {{listen: {OLD}:9177}}\n")
    (etc / "page.yaml").write_text(f"listen: {OLD}:8080\n")
    changed = move(etc, "10.0.0.5", NEW)
    assert (etc / "page.yaml").read_text() == "listen: 10.0.0.5:8080\n"
    assert not changed & {"edge-agent.yaml", "cli.yaml"}, "init replaces the files that nobody has edited"
    assert (read_server(etc).address, read_server(etc).endpoint) == ("10.0.0.5", NEW)
    intent = valid_manifests(etc / "manifests")
    assert intent.edge_gateways[0].edges[0].endpoint == NEW
    assert intent.pools[0].port_mappings[0].address == "10.0.0.5"
    assert {each.name: each.addresses for each in Folder(etc / "site/pki").issued()}["etcd-server"] == ("10.0.0.5", NEW)
    assert (etc / "orchestrator.yaml").read_text().count("10.0.0.5:") == 2
    settings = (etc / "etcd.env").read_text()
    assert "LISTEN_CLIENT_URLS=https://10.0.0.5:2379\n" in settings
    assert f"ADVERTISE_CLIENT_URLS=https://{NEW}:2379\n" in settings
    for name in ("site/site.yaml", "manifests/gateways.yaml", "etcd.env"):
        assert (etc / name).read_text().count(OLD) == 1, "in the comment"
    move(etc, NEW)
    assert "endpoint" not in (etc / "site/site.yaml").read_text()


def test_server_address_change_that_breaks_a_manifest_changes_nothing(etc):
    before = {path: path.read_bytes() for path in etc.rglob("*") if path.is_file()}
    with pytest.raises(ConfigError, match="portMappings"):
        move(etc, "2001:db8::1")
    assert before == {path: path.read_bytes() for path in etc.rglob("*") if path.is_file()}
