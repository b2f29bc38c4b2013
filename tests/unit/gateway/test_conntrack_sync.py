"""What the node agent asks of the conntrack sync process, and what it reports about it."""

from dataclasses import replace

import pytest

from dataplane.host.networks import HostNetwork
from dataplane.sync.control import PeerStatus, SyncStatus
from fsm.records import SyncPeer, SyncReport, TunnelConfig
from orchestrator.gateway import conntrack_sync
from orchestrator.monitor.metrics import _conntrack_sync_metrics
from tests.support.agents.sync_host import PEER, SAVED, SESSION, Host


async def test_conntrack_sync_uses_saved_peers_and_pools_until_etcd_answers():
    host = Host()
    assert await host.ready_at(1, "ok")
    assert (host.wanted.peers, host.wanted.session_addresses, host.wanted.active) == ((PEER,), (SESSION,), ())
    await host.ready_at(2, "ok")
    assert host.wanted.active == (SESSION,), "authoritative only once the table is restored"
    host.controller.on_batch_end(None)
    await host.ready_at(3)
    assert (host.wanted, host.controller.report_sections()) == (None, [])


@pytest.mark.parametrize("on_link_only", [False, True])
async def test_a_gateway_with_allowed_targets_syncs_only_within_its_lan(monkeypatch, on_link_only):
    networks = [HostNetwork("10.10.0.0/24", "lan0", "10.10.0.11"), HostNetwork("198.51.100.0/24", "eth1", "")]
    monkeypatch.setattr(conntrack_sync, "host_networks", lambda **_: networks)
    peers = (PEER, SyncPeer("gw-c", "198.51.100.7", "AAAA"))
    base = TunnelConfig(lan_peers=tuple(peer.address for peer in peers), sync_peers=peers)
    host = Host(replace(SAVED, base=base), on_link_only=on_link_only)
    await host.ready_at(1, "ok")
    assert host.wanted.peers == (peers[:1] if on_link_only else peers)
    assert host.controller.report_sections() == [SyncReport({"gw-b": "ok", "gw-c": "silent"})]


@pytest.mark.parametrize(("state", "wait_s"), [("silent", 5), ("syncing", 15)])
async def test_conntrack_peer_delays_readiness_for_a_bounded_time(state, wait_s):
    host = Host()
    assert not await host.ready_at(wait_s - 1, state)
    assert await host.ready_at(wait_s + 1, state)
    assert host.controller.report_sections() == [SyncReport({"gw-b": state})]


async def test_stalled_conntrack_sync_process_is_reported_as_stopped():
    host = Host()
    await host.ready_at(1, "ok")
    assert await host.ready_at(10)
    assert host.controller.report_sections() == [SyncReport({"gw-b": "stopped"})]


async def test_a_lan_peer_that_is_not_listed_for_conntrack_sync_is_not_contacted():
    host = Host(replace(SAVED, base=replace(SAVED.base, sync_peers=None)))
    await host.ready_at(1)
    assert host.wanted.peers == ()


def test_every_conntrack_peer_has_metrics():
    peers = {
        "gw-b": PeerStatus("10.10.0.12", "lagging", 2.5),
        "gw-c": PeerStatus("10.10.0.13", "silent", error="nothing received"),
    }
    samples = (sample for family in _conntrack_sync_metrics(SyncStatus(peers=peers)) for sample in family.samples)
    assert {(each.name, *each.labels.values()): each.value for each in samples if "peer" in each.labels} == {
        ("bgplb_conntrack_peer_state", "gw-b", "lagging"): 1,
        ("bgplb_conntrack_peer_state", "gw-c", "silent"): 1,
        ("bgplb_conntrack_peer_lag_seconds", "gw-b"): 2.5,
        ("bgplb_conntrack_peer_encrypted", "gw-b"): 1,
        ("bgplb_conntrack_peer_encrypted", "gw-c"): 1,
    }


@pytest.mark.parametrize(("served", "pools"), [({"192.0.2.10", "10.96.0.1"}, ("web",)), ({"10.96.0.1"}, ())])
async def test_pools_that_ipvs_serves_are_reported(monkeypatch, served, pools):
    monkeypatch.setattr(conntrack_sync, "untracked_addresses", lambda: served)
    host = Host()
    assert await host.ready_at(1, "ok")
    assert host.controller.report_sections()[0].ipvs == pools
