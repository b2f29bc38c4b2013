"""Where a gateway sends an outbound host's packets. Policy rules and nftables must each keep them off the home line."""

from ipaddress import ip_network
from types import SimpleNamespace

import pytest

from dataplane.nft.outbound import OutboundPool, outbound_rules
from dataplane.nft.rules import outline_of
from fsm.records.outbound import SourceNat
from orchestrator.gateway.outbound import policy_rules
from tests.contract.kernel.router import FIN, SYN, Router, tcp, udp

pytestmark = pytest.mark.root
TABLE, MASK = 100, 0xF00
ADDRESSES = {
    "own": ("192.168.1.1", "fd01::1"),
    "session": ("192.168.1.2", "fd01::2"),
    "lan": ("192.168.1.0/24", "fd01::/64"),
    "host": ("192.168.1.20", "fd01::20"),
    "neighbour": ("192.168.1.30", "fd01::30"),
    "private": ("10.1.0.1", "fd02::1"),
    "pool": ("192.0.2.1", "2001:db8::1"),
    "other_pool": ("192.0.2.2", "2001:db8::2"),
    "internet": ("198.51.100.9", "2001:db8:a::9"),
    "excluded": ("203.0.113.9", "2001:db8:b::9"),
}


def prefixes(name):
    return tuple(str(ip_network(each)) for each in ADDRESSES[name])


POOL = OutboundPool(
    tuple(map(SourceNat, prefixes("host"), ADDRESSES["pool"], strict=False)), prefixes("excluded"), ADDRESSES["session"]
)
WHOLE_LAN = OutboundPool(tuple(map(SourceNat, prefixes("lan"), ADDRESSES["other_pool"], strict=False)), (), ())


@pytest.fixture(params=[4, 6])
def at(request):
    return SimpleNamespace(version=request.param, **{name: x[request.param == 6] for name, x in ADDRESSES.items()})


@pytest.fixture
def gateway(at):
    with Router(at.version, {"t0": [], "lan": [at.lan], "home": ["default"]}, [at.own]) as router:
        yield router


def check_other_traffic_keeps_its_route(gateway, at):
    for source, target in ((at.host, at.private), (at.host, at.excluded), (at.neighbour, at.internet)):
        assert gateway.send("lan", source, target, udp(53)) == ("home", source)


@pytest.mark.parametrize("table", [TABLE, 0], ids=["a tunnel", "no tunnel"])
async def test_policy_rules_alone_send_a_host_into_the_tunnel_or_nowhere(gateway, at, table):
    await gateway.add_rules(policy_rules([POOL], "lan", table))
    assert not gateway.send("lan", at.host, at.internet, udp(53)), "the table has no route yet"
    gateway.ip(f"route add default dev t0 table {TABLE}", "route add blackhole default table 1")  # a foreign table
    assert gateway.send("lan", at.host, at.internet, udp(53)) == (("t0", at.host) if table else None)
    assert gateway.send("t0", at.host, at.internet, udp(53)) == ("home", at.host), "only the LAN is diverted"
    check_other_traffic_keeps_its_route(gateway, at)


async def test_an_exclusion_applies_only_to_the_hosts_of_its_pool(gateway, at):
    await gateway.add_rules(policy_rules([POOL, WHOLE_LAN], "lan", 0))
    assert gateway.send("lan", at.host, at.excluded, udp(53))
    assert not gateway.send("lan", at.neighbour, at.excluded, udp(53))


def test_nftables_alone_keeps_a_host_off_the_home_line(gateway, at):
    gateway.load(outbound_rules([POOL], ["t0"], MASK))
    assert not gateway.send("lan", at.host, at.internet, udp(53))
    check_other_traffic_keeps_its_route(gateway, at)
    assert not gateway.may_send(at.host, gateway.icmp("redirect"))
    assert gateway.may_send(at.host, gateway.icmp("echo-request"))
    assert gateway.may_send(at.neighbour, gateway.icmp("redirect"))
    assert (gateway.counted("outbound_guard"), gateway.counted("outbound_redirects")) == (1, 1)
    gateway.ip(f"route add {at.internet} via {at.session} dev lan")
    assert gateway.send("home", at.host, at.internet, udp(53)), "on its way to the pool's owner"


def test_a_reply_takes_the_home_line_only_if_its_request_did(gateway, at):
    gateway.load(outbound_rules([POOL], ["t0"], MASK))
    gateway.add_foreign_rule("filter hook prerouting priority mangle", 'iifname "t0" ct mark set 0x100')
    for device, port in (("home", 5000), ("t0", 5001)):
        assert gateway.send(device, at.internet, at.host, udp(53, source_port=port))
        assert bool(gateway.send("lan", at.host, at.internet, udp(port, source_port=53))) == (device == "home")


def test_a_packet_enters_the_tunnel_only_from_the_pool_with_the_longest_prefix(gateway, at):
    gateway.load(outbound_rules([WHOLE_LAN, POOL], ["t0"], MASK))
    gateway.ip(f"route add {at.internet} dev t0")
    assert gateway.send("lan", at.host, at.internet, tcp(80)) == ("t0", at.pool)
    assert gateway.send("lan", at.neighbour, at.internet, tcp(80)) == ("t0", at.other_pool)
    assert not gateway.send("lan", at.host, at.internet, tcp(80, SYN | FIN)), "NAT skips an invalid packet"
    assert gateway.counted("outbound_last") == 1


def test_the_chains_have_names_that_no_other_rule_set_uses():
    chains = outline_of(outbound_rules([POOL], ["t0"], MASK)).hooks
    assert list(chains) == ["outbound_guard", "outbound_redirects", "outbound", "outbound_last"]
