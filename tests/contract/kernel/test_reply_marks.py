"""A gateway's replies beside other programs' mark rules. Each verdict is compared with what clients get."""

import socket

import pytest

from dataplane.host.namespace import in_namespace
from dataplane.nft.rules import GatewayRules, MarkedTunnel
from dataplane.nft.table import Nft
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.doctor.network import check_unreadable_rules
from tests.contract.kernel.forward_path import MARK, MASK, POOLS, SERVICES
from tests.contract.kernel.forward_path import site as site
from tests.support.kernel.namespaces import inside, need
from tests.support.waiting import eventually

pytestmark = [pytest.mark.root, pytest.mark.slow]
CURRENT = GatewayRules((MarkedTunnel("bgplb-e0", MARK),), MASK, 1280).ruleset()
RELEASED = CURRENT.replace("priority -149", "priority -150").replace("priority -101", "priority -100")
TAILSCALE = "ct state established,related meta mark set ct mark & 0x00ff0000"
HOME_ROUTER = "ip route add default via 169.254.77.2; ip route add ::/0 via fd62:6770:6c62::2"
HARMLESS = (
    ("prerouting priority mangle", TAILSCALE),
    ("prerouting priority raw", "meta mark set 7"),
    ("forward priority 0", "meta mark set 7"),
    ("prerouting priority 0", "meta mark set meta mark & 0xff00ffff | 0x40000"),
    ("prerouting priority 0", "ct direction reply meta mark set ct mark"),
    ("prerouting priority 0", "ct state new meta mark set 7"),
    ("prerouting priority 0", "iifname docker0 meta mark set 7"),
    ("prerouting priority 0", "ct direction reply accept; meta mark set 7"),
    ("prerouting priority 0", "meta mark set meta mark & 0x7fffffff"),
    ("postrouting priority 0", "ct mark set ct mark | 7"),
    ("postrouting priority 0", "meta mark set ct mark; ct mark set meta mark"),
    ("output priority mangle", "ct state new ct mark set meta mark & 0xff0000"),
)


def add_foreign(site, hook, rule, kind="filter", chain="c"):
    site.run("gateway", f"nft 'table inet vpn {{ chain {chain} {{ type {kind} hook {hook}; {rule}; }}; }}'")


async def doctor(site, folder):
    config = NodeAgentConfig.model_construct(name="gw", state_dir=folder)
    return [each for each in await check_unreadable_rules(config, site.hosts["gateway"]) if "overwrites" in str(each)]


async def test_replies_keep_their_mark_whichever_table_was_written_last(site):
    add_foreign(site, "prerouting priority mangle", TAILSCALE)
    assert site.connect() == 2
    for ruleset, served in ((RELEASED, 0), (CURRENT, 2)):
        assert await Nft(site.hosts["gateway"]).ensure(ruleset)
        assert site.connect() == served


async def test_local_replies_keep_their_mark_too(site):
    site.run("gateway", f"{HOME_ROUTER}; for a in {' '.join(SERVICES)}; do ip addr add $a dev lo nodad; done")
    site.listen("gateway", 80)
    add_foreign(site, "output priority mangle", TAILSCALE, kind="route")
    for ruleset, served in ((RELEASED, 0), (CURRENT, 2)):
        assert await Nft(site.hosts["gateway"]).ensure(ruleset)
        assert site.connect(ports=(80,)) == served


@pytest.mark.parametrize("service_host", ["pod", "gateway"])
async def test_the_gateway_reaches_its_own_pool_at_the_edges_ipv6_address(site, service_host):
    """The host `client` is the home router here, and translates nothing."""
    public, lan = "2001:db8:113::2", "2001:db8:1::"
    site.run("gateway", f"ip link add eth0 up type veth peer name home netns {site.hosts['client']}")
    site.run("client", f"ip link set home up; ip addr add {lan}1/64 dev home; sysctl -q net.ipv6.conf.all.forwarding=1")
    site.run("gateway", f"ip addr add {lan}11/64 dev eth0; ip route add ::/0 via {lan}1")
    mapping = f"ip6 daddr {public} dnat to {SERVICES[1]}"
    site.run("edge", f"nft 'table ip6 ports {{ chain c {{ type nat hook prerouting priority dstnat; {mapping}; }}; }}'")
    target = {"pod": "fd10::2", "gateway": f"{lan}11"}[service_host]
    site.run("gateway", f"nft add rule inet service c ip6 daddr {SERVICES[1]} tcp dport 80 dnat ip6 to {target}")
    site.listen(service_host, 80)

    def connections(host):
        return site.connect([public], ports=(80,), host=host)

    await eventually(lambda: connections("client"), "a client on the internet", 30)
    site.listen("client", 81)
    await eventually(lambda: site.connect([f"{lan}1"], ports=(81,), host="gateway"), "the home line", 30)
    assert connections("gateway") == 0
    rules = GatewayRules((MarkedTunnel("bgplb-e0", MARK),), MASK, 1280, mapped=POOLS, lan_subnets=(f"{lan}/64",))
    assert await Nft(site.hosts["gateway"]).ensure(rules.ruleset())
    await eventually(lambda: connections("gateway"), "the gateway's own connection", 10)
    assert connections("client") == 1


async def test_a_connection_survives_the_change_of_priorities_in_a_rollback_and_an_upgrade(site):
    site.run("gateway", "nft add rule inet service c meta nfproto ipv4 tcp dport 80 dnat ip to 10.10.0.2")
    with in_namespace(site.hosts["pod"]):
        server = socket.create_server(("10.10.0.2", 80))
    with in_namespace(site.hosts["client"]):
        client = socket.create_connection((SERVICES[0], 80), timeout=10)
    with server, client, server.accept()[0] as accepted:
        for ruleset in (RELEASED, CURRENT):
            assert await Nft(site.hosts["gateway"]).ensure(ruleset)
            accepted.send(b"x")
            assert client.recv(1) == b"x"


async def test_harmless_mark_rules_are_not_reported(site, tmp_path):
    for number, (hook, rule) in enumerate(HARMLESS):
        add_foreign(site, hook, rule, chain=f"c{number}")
    assert site.connect() == 2
    assert not await site.faults("gateway", site.connect) and not await doctor(site, tmp_path)
    assert site.connect(host="probe") == 2
    assert not await site.faults("gateway", lambda: site.connect(host="probe")), "health checks need no mark"
    assert not await site.faults("gateway", lambda: site.connect(ports=range(80, 90))), "nor is a scan a loss"
    site.filter("gateway", "tcp sport 443 meta length > 1 drop")
    assert {fault.kind for fault in await site.faults("gateway", site.connect)} == {"lost"}, "none is blamed"


@pytest.mark.parametrize(
    ("hook", "rule", "proven"),
    [
        ("prerouting priority -140", TAILSCALE, True),
        ("prerouting priority 0", "iifname lan0 meta mark set 7", False),
        ("prerouting priority mangle", "ct mark set 7", True),
        ("postrouting priority mangle", "ct mark set meta mark", False),
    ],
)
async def test_a_rule_that_erases_the_mark_is_named(site, tmp_path, hook, rule, proven):
    site.run("gateway", "ip route add default via 10.10.0.2; ip route add ::/0 via fd10::2")
    add_foreign(site, *HARMLESS[0], chain="innocent")
    add_foreign(site, hook, rule)
    assert site.connect() == 0 and len(await doctor(site, tmp_path)) == proven
    faults = await site.faults("gateway", site.connect)
    assert [(fault.kind, fault.certain) for fault in faults] == [("misrouted", False)] * 2
    assert all("chain c in nft table inet vpn overwrites" in x.detail and "innocent" not in x.detail for x in faults)
    site.run("gateway", "nft flush chain inet vpn c")
    assert not await site.faults("gateway", site.connect, rounds=1)


async def test_an_iptables_rule_that_erases_the_mark_is_named(site):
    need("iptables")
    site.run("gateway", "iptables -t mangle -N SAVE; iptables -t mangle -A POSTROUTING -j SAVE")
    if inside(site.hosts["gateway"], "sh", "-c", "iptables -t mangle -A SAVE -j CONNMARK --save-mark").returncode:
        pytest.skip("the kernel lacks the CONNMARK target")
    assert site.connect() == 1
    (fault,) = await site.faults("gateway", site.connect)
    assert "chain SAVE in nft table ip mangle" in fault.detail
