"""The doctor's network checks, and the guard of `verify`, on real namespaces."""

import shutil
import time

import pytest

from orchestrator.cli.verify.command import warn_if_inside
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.config.sections import Etcd
from orchestrator.doctor import network
from tests.support.kernel.namespaces import inside, ip, need, wire
from tests.support.kernel.tunnel_path import tunnel_path, wait_for_handshake


@pytest.mark.root
async def test_doctor_reports_firewalled_etcd_ports_only_on_etcd_member_hosts(namespace):
    need("nft")
    etcd = Etcd(endpoints=("http://10.99.0.11:2379", "http://10.99.0.12:2379"))
    inside(namespace, "nft", "table ip f { chain i { type filter hook input priority 0; iif lo accept; drop; }; }")
    assert await network.check_etcd_ports(etcd, namespace) == []
    wire(namespace, "eth0", "eth1")
    ip("-n", namespace, "addr", "add", "10.99.0.11/24", "dev", "eth0")
    found = await network.check_etcd_ports(etcd, namespace)
    assert [finding.text[:13] for finding in found] == ["TCP port 2379", "TCP port 2380"]
    for finding in found:
        inside(namespace, "sh", "-c", finding.cure)
    assert await network.check_etcd_ports(etcd, namespace) == []


@pytest.mark.root
async def test_doctor_blames_the_udp_port_only_without_a_recent_handshake(make_namespace, tmp_path):
    async with tunnel_path(make_namespace, tmp_path) as path:
        await wait_for_handshake(path)
        assert "last handshake was" in await network.tunnel_advice("gw-a", time.time(), path.edge)
        assert "UDP port 51820" in await network.tunnel_advice("gw-a", time.time() + 600, path.edge)


@pytest.mark.root
async def test_verify_warns_when_run_on_an_edge_or_gateway_instead_of_an_outside_host(make_namespace, tmp_path, capsys):
    assert not warn_if_inside("192.0.2.10", make_namespace())
    async with tunnel_path(make_namespace, tmp_path) as path:
        for host in (path.edge, path.gateway):
            assert warn_if_inside("192.0.2.10", host)
            assert "another machine" in capsys.readouterr().err


@pytest.mark.root
@pytest.mark.skipif(not shutil.which("iptables-nft"), reason="needs iptables")
async def test_doctor_warns_of_an_iptables_connmark_rule(namespace):
    settings = {"name": "gw-a", "etcd": {"endpoints": ["http://127.0.0.1:1"]}, "lan": {"address": "10.10.0.11"}}
    inside(namespace, "sh", "-c", "iptables-nft -t mangle -A PREROUTING -j CONNMARK --restore-mark --mask 0x80")
    found = await network.check_unreadable_rules(NodeAgentConfig.model_validate(settings), namespace)
    assert [(finding.part, finding.word) for finding in found] == [("marks", "warn")]


def test_doctor_warns_if_networkd_manages_foreign_routes(tmp_path):
    def write(name, text):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
        return [finding.cure.count("=no") for finding in network.check_networkd(tmp_path)]

    assert write("etc/systemd/networkd.conf", "[Network]\n#ManageForeignRoutes=no\n") == []
    assert write("run/systemd/netif/state", "") == [2]
    assert write("usr/lib/systemd/networkd.conf.d/a.conf", "[Network]\nManageForeignRoutes=no\n") == [1]
    assert write("etc/systemd/networkd.conf.d/b.conf", "[Network]\nManageForeignRoutingPolicyRules = false\n") == []
    assert write("etc/systemd/networkd.conf.d/a.conf", "") == [1]
