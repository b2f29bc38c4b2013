"""The rules by which other programs have broken each other. Either clients are served, or a check names the cause."""

import shutil
import socket

import pytest

from dataplane.host.namespace import in_namespace
from dataplane.nft.rules import GatewayRules, MarkedTunnel
from dataplane.nft.table import Nft
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.doctor.network import check_unreadable_rules
from tests.contract.kernel.forward_path import MASK, SERVICES, forward_path

pytestmark = [pytest.mark.slow, pytest.mark.root]
needs_iptables = pytest.mark.skipif(not shutil.which("iptables-nft"), reason="needs iptables-nft")
IPV4 = SERVICES[:1]
POD = ("10.10.0.2",)
MWAN3 = """ip route add default via 172.16.0.2 table 1; ip route add 10.10.0.0/24 dev lan0 table 1
    ip rule add priority 1001 iif wt0 lookup 1
    ip rule add priority 2001 fwmark 0x100/0x3f00 lookup 1
    ip rule add priority 2061 fwmark 0x3d00/0x3f00 blackhole
    ip rule add priority 2062 fwmark 0x3e00/0x3f00 unreachable
    ip rule add priority 3001 fwmark 0x100/0x3f00 unreachable
    add="iptables-nft -t mangle -A PREROUTING"
    $add -j CONNMARK --restore-mark --mask 0x3f00
    $add -m mark --mark 0x0/0x3f00 -j MARK --set-xmark 0x100/0x3f00
    $add -j CONNMARK --save-mark --mask 0x3f00"""
NETD = """iptables-nft -t mangle -A PREROUTING -j CONNMARK --restore-mark
    iptables-nft -t mangle -A POSTROUTING -m mark --mark 0x4000/0x4000 -j CONNMARK --save-mark"""
NIXOS = """nft 'table inet nixos-fw { chain rpfilter-allow { }; chain rpfilter {
    type filter hook prerouting priority mangle + 10; policy drop
    meta nfproto ipv4 udp sport . udp dport { 67 . 68, 68 . 67 } accept
    fib saddr . mark . iif oif exists accept
    jump rpfilter-allow; }; }'"""
NETBIRD = """nft 'table ip netbird { chain netbird-mangle-prerouting { type filter hook prerouting priority mangle
    iifname "wt0" ct state new ct mark set 0x1bd10; }
    chain netbird-mangle-postrouting { type filter hook postrouting priority mangle
    oifname "wt0" ct state new ct mark set 0x1bd11; }; }'"""
TAILSCALE = """nft 'table ip mangle {
    chain PREROUTING { type filter hook prerouting priority mangle
        ct state established,related meta mark set ct mark & 0xff0000; }
    chain OUTPUT { type route hook output priority mangle
        ct state new meta mark & 0xff0000 != 0 ct mark set meta mark & 0xff0000; }; }'"""


@pytest.fixture
async def site(make_namespace):
    """The gateway also has a default route, to the host `peer`."""
    async with forward_path(make_namespace) as site:
        site.hosts["peer"] = make_namespace()
        site.run("gateway", f"ip link add wt0 type veth peer name wt0 netns {site.hosts['peer']}")
        for host, own, other in (("gateway", 1, 2), ("peer", 2, 1)):
            site.run(host, f"ip addr add 172.16.0.{own}/24 dev wt0; ip link set wt0 up")
            site.run(host, f"ip route add default via 172.16.0.{other}")
        yield site


async def doctor(site, state_dir, mask=MASK):
    settings = {"name": "gw-a", "etcd": {"endpoints": ["http://127.0.0.1:1"]}, "lan": {"address": "10.10.0.1"}}
    config = NodeAgentConfig.model_validate({**settings, "marks": {"mask": mask}, "state_dir": str(state_dir)})
    return await check_unreadable_rules(config, site.hosts["gateway"])


def completes_handshake(site):
    """Whether the client's second packet reaches the pod too."""
    with in_namespace(site.hosts["client"]):
        client = socket.create_connection((SERVICES[0], 443), timeout=30)
    with client:
        return bool(site.run("pod", f"ss -Htn state established dport = :{client.getsockname()[1]}"))


async def use_mask(site, mask):
    mark = mask & -mask
    site.run("gateway", "ip rule del priority 10077")
    site.run("gateway", f"ip rule add priority 10077 fwmark {mark}/{mask} lookup 10077 protocol 77")
    await Nft(site.hosts["gateway"]).apply(GatewayRules((MarkedTunnel("bgplb-e0", mark),), mask, 1280).ruleset())


@needs_iptables
async def test_mwan3s_policy_rule_is_named_instead_of_its_harmless_connmark_rules(site):
    """As in https://github.com/tailscale/tailscale/issues/3659."""
    site.run("gateway", MWAN3)
    assert site.connect(IPV4) == 0
    (fault,) = await site.faults("gateway", site.connect)
    assert "leave by wt0 (table 1, ip rule 1001, 2001)" in fault.detail
    assert not fault.certain
    site.run("gateway", fault.fix)
    await site.served()
    assert await site.faults("gateway", site.connect) == ()
    assert "table 1 " in site.run("gateway", "ip route get 198.51.100.2 mark 0x100")


async def test_the_reverse_path_filter_of_nixos_is_named_on_a_gateway_and_harmless_on_an_edge(site):
    """As in https://github.com/toreanderson/clatd/pull/49."""
    for host in site.layouts:
        site.run(host, NIXOS)
    assert site.connect() == 0
    faults = await site.faults("gateway")
    assert ["chain rpfilter in table inet nixos-fw" in each.detail for each in faults] == [True, True]
    site.run("gateway", faults[0].fix)
    await site.served()
    site.run("gateway", "nft delete table inet nixos-fw; " + NIXOS.replace(" . iif", ""))  # the loose mode
    assert site.connect(IPV4) == 1
    for host in site.layouts:
        assert await site.faults(host, lambda: site.connect(IPV4)) == ()


async def test_doctor_names_netbirds_marks_exactly_when_they_cut_off_its_peers(site, tmp_path):
    """As in https://github.com/netbirdio/netbird/pull/6289, another program reads the low bits of NetBird's marks."""
    site.run("gateway", NETBIRD)
    for mask, collides in ((MASK, False), (0x70, True), (0x40, False)):
        await use_mask(site, mask)
        assert site.connect(IPV4) == 1
        assert site.connect(POD, host="peer") == (0 if collides else 1)
        named = ["table ip netbird sets the connection mark" in x.text for x in await doctor(site, tmp_path, mask)]
        assert named == ([True, True] if collides else [])


@needs_iptables
async def test_doctor_names_a_restore_without_a_mask_which_lets_only_the_syn_through(site, tmp_path):
    """As in https://github.com/GoogleCloudPlatform/netd/issues/105."""
    site.run("gateway", NETD)
    assert not completes_handshake(site)
    (finding,) = await doctor(site, tmp_path)
    assert "chain PREROUTING in table ip mangle" in finding.text
    assert "remove the bits 0xff000000 from its --nfmask" in finding.cure
    site.run("gateway", "iptables-nft -t mangle -R PREROUTING 1 -j CONNMARK --restore-mark --mask 0xffffff")
    assert completes_handshake(site)


async def test_tailscales_restore_of_the_whole_mark_is_harmless_in_either_order(site, tmp_path):
    """As in https://github.com/tailscale/tailscale/issues/19787."""
    site.run("gateway", TAILSCALE)
    assert completes_handshake(site)
    await use_mask(site, MASK)  # now our table is the newer one
    assert completes_handshake(site)
    assert await site.faults("gateway", site.connect) == ()
    assert await doctor(site, tmp_path) == []
