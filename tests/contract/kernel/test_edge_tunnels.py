"""The edge's tunnels with a real WireGuard, and a gateway whose clock goes back."""

import socket
import time
from dataclasses import replace

import pytest

from dataplane.wireguard.keys import ensure_private_key, parking_key
from dataplane.wireguard.port import PeerUpdate
from orchestrator.config.edge_agent import EdgeAgentConfig
from orchestrator.edge.tunnels import RESET_AFTER_S, Tunnels
from tests.contract.kernel.wireguard_devices import POOL, subject
from tests.support.agents.fakes import make_tunnel_config
from tests.support.kernel.namespaces import ip, socket_in
from tests.support.wireguard_handshake import is_answered

__all__ = ["subject"]


@pytest.mark.parametrize("subject", ["userspace", "kernel"], indirect=True)
async def test_gateway_whose_clock_went_back_can_handshake_after_a_silence(subject, key_file, tmp_path):
    def handshake(unix_s, timeout_s=10):
        sock = socket_in(subject.namespace, socket.AF_INET, socket.SOCK_DGRAM)
        with sock:
            return is_answered(sock, ("127.0.0.1", tunnel.port), gateway_key, key_file, unix_s, timeout_s)

    async def reconcile(now_s):
        await tunnels.ensure(desired)
        await tunnels.reset(tunnels.silent(now_s))
        assert not tunnels.problems

    ip("-n", subject.namespace, "link", "set", "lo", "up")
    ensure_private_key(key_file)
    gateway_key, desired = tmp_path / "gateway.key", make_tunnel_config("edge", "edge-1")
    tunnel = replace(desired.tunnels[0], public_key=ensure_private_key(gateway_key).public)
    desired = replace(desired, tunnels=(tunnel,))
    wireguard = {"private_key_file": str(key_file), "interface_prefix": subject.device[:11]}
    settings = {"name": "edge-1", "etcd": {"endpoints": ["http://127.0.0.1:1"]}, "wireguard": wireguard}
    tunnels = Tunnels(EdgeAgentConfig.model_validate(settings), subject.wireguard, parking_key(), {})
    await reconcile(0)
    lane = tunnels.links[tunnel.name]
    await subject.wireguard.update(lane.device, [PeerUpdate(lane.public_key, frozenset({POOL}))])

    assert handshake(time.time() + 3600)
    for now_s in (100, 100 + RESET_AFTER_S - 1):
        await reconcile(now_s)
        assert not handshake(time.time(), timeout_s=0.5)
    await reconcile(100 + RESET_AFTER_S)
    assert handshake(time.time())
    assert (await subject.wireguard.read(lane.device)).peers[lane.public_key].allowed_ips == lane.permanent_ips | {POOL}
