"""Closing a port, or removing a source or a server, takes only that out of the manifests."""

import json
from types import SimpleNamespace

import pytest

from orchestrator.client.errors import ExitCode
from orchestrator.expose import removal, server
from orchestrator.expose.folder import Folder
from orchestrator.expose.removal import Selector
from orchestrator.manifests.exposures import Ports
from orchestrator.site.servers.edges import remove_edges
from tests.unit.destructive.host import refused, write
from tests.unit.destructive.manifests import GROUP, exposure, manifest

LAN, NAS = "192.168.1.0/25", "192.168.1.200/32"


def edge(name, number):
    return {"name": name, "endpoint": f"192.0.2.{number}", "asn": 64512}


def with_spec(document, **fields):
    return document | {"spec": document["spec"] | fields}


def two_ports():
    first, second = (exposure("mail", "10.79.0.2", port) for port in (25, 587))
    return with_spec(first, **{x: first["spec"][x] + second["spec"][x] for x in ("portMappings", "forwards")})


def outbound(document, *sources):
    return with_spec(document, sessionAddresses=["192.168.1.250"], outbound={"sources": sources})


@pytest.fixture
def put(host):
    """Write manifests beside two edge groups. The event `note` tells the user to distribute them."""

    def put(*documents):
        for each in documents:
            write(host.etc / f"{each['metadata']['name']}.yaml", json.dumps(each))
        assert Folder(host.etc).intent.ok

    host.patch(server, "note_other_orchestrators", host.step("note", host.env))
    other = manifest("EdgeGateway", "other", edges=[edge("b", 2)], gateways=["gw-b"], gatewayASN=64513)
    put(GROUP, other, exposure("web", "10.79.0.1", 80))
    return put


def ports(pools):
    return {pool.name: [each.port for each in pool.forwards] for pool in pools}


def declared(host):
    return Folder(host.etc).intent.pools


def close(host, what, running=(), **options):
    name, ranges = (what, []) if isinstance(what, str) else (None, [Ports("tcp", what, what)])
    return removal.delete_manifests(host.env, host.etc, Selector(name, ranges, "group", "", (4,), **options), running)


@pytest.mark.parametrize("what", ["web", 80])
def test_a_pool_with_one_port_is_deleted(host, put, what):
    put(two_ports())
    done = close(host, what)
    assert (done.path, done.names, done.edited, done.edges) == (host.etc, {"web"}, set(), ["a"])
    assert (ports(done.deleted), ports(done.remaining)) == ({"web": [80]}, ports(declared(host)))
    assert (ports(declared(host)), bool(done.request)) == ({"mail": [25, 587]}, what == 80)
    assert host.events[-1] == "note"


def test_a_pool_keeps_its_other_ports(host, put):
    put(two_ports())
    done = close(host, 25)
    assert (done.names, done.edited, ports(done.deleted)) == (set(), {"mail"}, {"mail": [25]})
    assert ports(done.remaining) == ports(declared(host)) == {"mail": [587], "web": [80]}
    assert ports(each.pool for each in Folder(host.etc).intent.removals) == {"mail": [25]}


def test_a_pool_keeps_its_outbound_sources_without_its_last_port(host, put):
    put(outbound(exposure("web", "10.79.0.1", 80), NAS))
    assert close(host, 80).edited == {"web"} and ports(declared(host)) == {"web": []}


def test_a_pool_that_runs_without_a_manifest_is_only_recorded_for_removal(host, put):
    running = declared(host)
    (host.etc / "web.yaml").unlink()
    host.events.clear()
    assert close(host, 80, running).names == {"web"}
    assert host.only("delete", "write", "note") == ["write _removals.yaml"]


def test_the_manifest_counts_if_the_running_pool_differs(host, put):
    running = declared(host)
    put(exposure("web", "10.79.0.1", 8080))
    done = close(host, 80, running)
    assert (done.deleted, done.edges, ports(declared(host))) == ([], ["a"], {"web": [8080]})


def test_an_unknown_name_is_refused_unless_it_was_deleted_and_then_every_edge_must_confirm(host, put):
    with refused(ExitCode.NOT_FOUND, "no pool 'gone'"):
        close(host, "gone")
    done = close(host, "gone", was_deleted=True)
    assert (done.names, done.edges, ports(declared(host))) == ({"gone"}, ["a", "b"], {"web": [80]})


def test_a_pool_is_deleted_only_with_its_last_source(host, put):
    put(outbound(manifest("EIPPool", "out", gatewayRef="group", addresses=["10.79.0.3/32"]), LAN, NAS))
    for source, deleted, notes in (("192.168.2.1/32", [], 0), (LAN, [], 1), (NAS, ["out"], 2)):
        done = removal.remove_source(host.env, host.etc, "group", source)
        assert (done.path, done.remaining, done.request, done.edges) == (host.etc, [], None, ["a"])
        assert (done.was_listed and done.was_listed.name) == ("out" if notes else None)
        assert [each.name for each in done.deleted] == [*done.names] == deleted and len(host.only("note")) == notes
        assert source not in [each.source for pool in declared(host) for each in pool.outbound_sources]
    assert host.reports[0] == f"{host.etc}/out.yaml: updated" and ports(declared(host)) == {"web": [80]}


@pytest.mark.parametrize("kubernetes", [False, True])
def test_a_removed_server_leaves_every_group_unless_the_cluster_holds_them(host, put, kubernetes):
    put(with_spec(GROUP, edges=[edge("a", 1), edge("c", 3), edge("d", 4)]))
    remove_edges(SimpleNamespace(kubernetes=kubernetes, manifests=host.etc), ["c", "unknown"])
    groups = Folder(host.etc).intent.edge_gateways
    assert [each.name for group in groups for each in group.edges] == [*("acdb" if kubernetes else "adb")]
