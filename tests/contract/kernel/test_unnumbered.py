"""A gateway's kernel state as a Kubernetes node, reached from the usual one, with packets through WireGuard."""

import errno
import json
import socket
from dataclasses import replace
from ipaddress import ip_address

import pytest

from dataplane.host.namespace import in_namespace
from dataplane.probe.responder import ProbeNamespace
from fsm.records import Tunnel, TunnelConfig
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.gateway import state as node_state
from tests.support.kernel.namespaces import converge, ip
from tests.support.kernel.tunnel_path import echo, tunnel_path, wait_for_handshake

pytestmark = pytest.mark.root

CONFIG = NodeAgentConfig.model_validate(
    {"name": "gw-a", "etcd": {"endpoints": ["http://127.0.0.1:2379"]}, "lan": {"address": "203.0.113.6"}}
)
IPV4 = Tunnel("edge-1", 0, "", "", 0, "10.77.0.0", "10.77.0.1", "10.78.0.1", 0, 0)
BASE = TunnelConfig((replace(IPV4, edge_ipv6="fd77::", gateway_ipv6="fd77::1", probe_ipv6="fd78::1"),))
IP_MTU, IPV6_MTU = 14, 24


async def test_unnumbered_tunnel_keeps_its_sources_and_path_mtu(make_namespace, tmp_path, monkeypatch) -> None:
    async with tunnel_path(make_namespace, tmp_path) as path:
        monkeypatch.setattr(node_state, "device_name", lambda *_: path.gateway_device)
        responder, kernel = ProbeNamespace(path.responder.name), path.gateway_kernel
        state = node_state.NodeState(BASE, unnumbered=True, min_device_mtu=1500)
        desired = node_state.kernel_state(CONFIG, state, responder, False)
        desired = replace(desired, nft=node_state.nft_table(CONFIG, node_state.NodeState(BASE), responder, ()))
        await responder.with_ipv6(unnumbered=True).ensure(kernel.netlink)
        assert await converge(kernel, desired, node_state.tables(CONFIG, BASE))
        assert await converge(kernel, desired, node_state.tables(CONFIG, BASE)) == ()

        links = json.loads(ip("-json", "-n", path.gateway, "address"))
        visible = (ip_address(x["local"]) for link in links if "UP" in link["flags"] for x in link["addr_info"])
        assert [str(x) for x in visible if not (x.is_link_local or x.is_loopback)] == ["203.0.113.6"]
        for version in (4, 6):
            await wait_for_handshake(path, version)
            assert await echo(path, 3, version) == 3
        for family, edge, own, mtu in (
            (socket.AF_INET, "10.77.0.0", "10.77.0.1", (socket.IPPROTO_IP, IP_MTU)),
            (socket.AF_INET6, "fd77::", "fd77::1", (socket.IPPROTO_IPV6, IPV6_MTU)),
        ):
            with in_namespace(path.gateway), socket.socket(family) as sock:
                sock.settimeout(10)
                assert sock.connect_ex((edge, 9)) == errno.ECONNREFUSED
            with in_namespace(path.gateway), socket.socket(family, socket.SOCK_DGRAM) as sock:
                sock.connect((edge, 9))
                assert (sock.getsockname()[0], sock.getsockopt(*mtu)) == (own, BASE.mtu)
