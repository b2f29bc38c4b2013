"""The rules of `--open-firewall` let clients through a real firewall, and `reset` removes exactly those."""

import shutil
from functools import partial

import pytest

from dataplane.nft.firewall import redirected_port
from orchestrator.site import firewall
from orchestrator.site.firewall import BFD, BGP, Opening
from tests.contract.kernel.forward_path import SERVICES, forward_path
from tests.contract.kernel.test_ufw import DOCKER
from tests.pinned import unavailable

pytestmark = [pytest.mark.root, pytest.mark.system]
FIREWALLS = {
    "nftables": """nft 'table ip own { chain in { type filter hook input priority 0; policy drop; tcp dport 22 accept; }
        chain through { type filter hook forward priority 0; policy drop; }; }'""",
    "iptables": "iptables -P INPUT DROP; iptables -P FORWARD DROP; iptables -A INPUT -p udp --dport 51820 -j ACCEPT",
    "Docker": DOCKER,
}


@pytest.mark.parametrize("kind", FIREWALLS)
async def test_rules_are_added_once_and_removed(make_namespace, tmp_path, kind):
    if not shutil.which("iptables"):
        unavailable("needs iptables")
    openings = Opening("tcp", 7443), Opening("udp", 51820, 8), BGP, BFD
    async with forward_path(make_namespace) as site:
        edge = site.hosts["edge"]
        assert firewall.needed(await firewall.listing(edge), openings) == []
        site.run("edge", FIREWALLS[kind])
        assert site.connect(SERVICES[:1]) == 0
        before = await firewall.listing(edge)
        rules = firewall.needed(before, openings)
        assert len(rules) == (2 if kind == "Docker" else 6)
        await firewall.add(tmp_path, rules, edge)
        await site.served()
        assert firewall.needed(await firewall.listing(edge), openings) == []
        assert await firewall.remove_added(tmp_path, edge) == []
        assert await firewall.listing(edge) == before


REDIRECTS = """iptables -t nat -N DOCKER
iptables -t nat -A PREROUTING -m addrtype --dst-type LOCAL -j DOCKER
iptables -t nat -A DOCKER ! -i docker0 -p tcp --dport 443 -j DNAT --to 172.17.0.2:8443
iptables -t nat -A DOCKER -d 127.0.0.1 -p tcp --dport 80 -j DNAT --to 172.17.0.2:80
iptables -t nat -A PREROUTING -p tcp --dport 2222 -j REDIRECT --to-ports 22
iptables -t nat -A PREROUTING -d 10.96.0.1 -p tcp --dport 81 -j DNAT --to 10.1.0.2
iptables -t nat -A OUTPUT -p tcp --dport 82 -j REDIRECT --to-ports 3128
ip6tables -t nat -A PREROUTING -p tcp --dport 83 -j REDIRECT --to-ports 22
nft 'table inet own { chain c { type nat hook prerouting priority dstnat
    fib daddr type local udp dport 5000-5010 dnat ip to 10.1.0.2; tcp dport 84 ct status dnat accept; }; }'
nft 'table inet bgplb { chain mapped { tcp dport 85 dnat ip to 10.79.0.1; }; }'"""


async def test_ports_of_foreign_nat_rules_are_in_use(make_namespace):
    if not shutil.which("iptables"):
        unavailable("needs iptables")
    async with forward_path(make_namespace) as site:
        site.run("edge", REDIRECTS)
        find = partial(redirected_port, await firewall.listing(site.hosts["edge"]), ["127.0.0.1", "203.0.113.1"])
    port, rule = find("tcp", range(400, 500))
    assert port == 443
    assert "chain DOCKER of table ip nat" in rule
    assert find("tcp", range(444, 65536))[0] == 2222
    assert find("udp", range(5005, 5006))[0] == 5005
    assert find("udp", range(1, 5000)) is None
    assert find("udp", range(5011, 65536)) is None
    assert find("tcp", range(1, 443)) is None


async def test_an_ipv6_forward_policy_needs_rules_too(make_namespace):
    if not shutil.which("ip6tables"):
        unavailable("needs iptables")
    async with forward_path(make_namespace) as site:
        site.run("edge", "ip6tables -P FORWARD DROP")
        rules = firewall.needed(await firewall.listing(site.hosts["edge"]), ())
    assert [rule.program for rule in rules] == ["ip6tables"] * 2
