"""No reply to a client of the tunnel reaches the home router, while clients of the home line keep their service."""

import socket
from contextlib import suppress
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from dataplane.kernel import LinuxKernel
from dataplane.nft.table import Nft
from dataplane.probe.forwards import answers_ping
from fsm.numbers import NftTable, RouteTable
from orchestrator.gateway.reply_guard import CLOSED_FOR_S, end_flows
from tests.support.kernel.namespaces import need
from tests.support.kernel.routed_site import SILENCE_S, TABLE, RoutedSite, is_dropped, source_of

pytestmark = [pytest.mark.root, pytest.mark.slow]

PORT = 8080
FLUSH = "nft flush ruleset"
# A reloaded firewall with NAT rules keeps conntrack at work, which then translates replies that nothing marks.
RELOAD = (
    "nft 'flush ruleset; table inet other { chain c { type nat hook postrouting priority 100; oif lo masquerade; }; }'"
)
FAULTS = {
    "flush": FLUSH,
    "reload": RELOAD,
    "conntrack": "conntrack --flush",
    "tunnel": f"ip -VERSION route flush table {TABLE}",
    "policy rules": "ip -VERSION rule del pref 10077; ip -VERSION rule del pref 10077",
}
both_protocols = pytest.mark.parametrize("protocol", ["tcp", "udp"])


@pytest.fixture(params=[4, 6], ids=["ipv4", "ipv6"])
def site(request, make_namespace, tmp_path, monkeypatch):
    need("nft")
    with RoutedSite(make_namespace, request.param, tmp_path, monkeypatch) as site:
        site.direct = {4: "203.0.113.9", 6: "2001:db8:9::9"}[site.version]
        site.own = {4: "192.168.1.11", 6: "fd00::11"}[site.version]
        site.ip(site.router, "link set lo up", f"address add {site.direct} dev lo")
        site.ip(site.gateway, "link set lo up", *(f"address del {x}/{site.bits} dev eth0" for x in site.held))
        yield site


async def expose(site, protocol, place="gateway"):
    """Return the service's namespace. The probe namespace stands in for a container."""
    site.expose(PORT, protocol=protocol)
    site.forwards[-1] = replace(site.forwards[-1], to=site.service if place == "lan" else "", masquerade=True)
    if place == "container":
        inner = {4: "169.254.77.2", 6: "fd62:6770:6c62::2"}[site.version]
        publish = (
            f"{site.family} daddr {site.own} th dport {PORT} meta l4proto {protocol} dnat {site.family} to {inner}"
        )
        chain = f"chain c {{ type nat hook prerouting priority -100; {publish}; }}"
        site.run(site.gateway, f"nft 'table inet engine {{ {chain}; }}'")
    await site.apply()
    return {"gateway": site.gateway, "container": site.probe, "lan": site.host}[place]


def connect(site, protocol, namespace, client_at, target):
    """Return the connected sockets of a client and the service."""
    kind = socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM
    service, client = site.socket(namespace, port=PORT, kind=kind), site.socket(*client_at, kind=kind)
    if protocol == "tcp":
        service.listen()
        client.connect((target, PORT))
        with service:
            service = site.enter_context(service.accept()[0])
        service.settimeout(10)
    else:
        client.connect((target, PORT))
        client.send(b"?")
        service.connect(service.recvfrom(1)[1])
    assert_talk(client, service)
    return client, service


def through_tunnel(site, protocol, namespace):
    return connect(site, protocol, namespace, (site.internet, site.client), site.public)


def assert_talk(client, service):
    for sender, receiver in ((client, service), (service, client)):
        sender.send(b"!")
        assert receiver.recv(1) == b"!"


def stream(service):
    with suppress(OSError):  # a drop in the sender's own kernel
        service.send(bytes(3000))
    service.settimeout(SILENCE_S)
    with suppress(OSError):
        service.recv(1)


def inject(site, fault):
    site.run(site.gateway, FAULTS[fault].replace("VERSION", str(site.version)))


def remove_guard(site):
    """Leave the gateway as it would be without the guard."""
    for priority in (32764, 32765):
        site.run(site.gateway, f"while ip -{site.version} rule del pref {priority}; do :; done")
    site.run(site.gateway, f"nft 'flush chain inet bgplb postrouting; delete table inet {NftTable.REPLIES}'")


@both_protocols
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("place", ["gateway", "container", "lan"])
async def test_a_fault_on_the_gateway_sends_no_reply_to_the_router(site, place, protocol, fault):
    _, service = through_tunnel(site, protocol, await expose(site, protocol, place))
    await site.apply()
    inject(site, fault)
    stream(service)
    assert site.leaked() == 0


@both_protocols
@pytest.mark.parametrize("fault", FAULTS)
async def test_without_the_guard_each_fault_leaks(site, protocol, fault):
    _, service = through_tunnel(site, protocol, await expose(site, protocol))
    remove_guard(site)
    inject(site, fault)
    stream(service)
    assert site.leaked() > 0


@pytest.mark.parametrize("is_guarded", [True, False])
@pytest.mark.parametrize("fault", ["tunnel", "policy rules"])
async def test_a_pod_behind_kube_proxy_does_not_reply_by_the_home_line(site, fault, is_guarded):
    site.expose(PORT, protocol="tcp")
    site.forwards, site.is_routed = [], True
    pod = {4: "169.254.77.2", 6: "fd62:6770:6c62::2"}[site.version]
    translate = f"{site.family} daddr {site.pool} dnat {site.family} to {pod}"
    chain = f"chain c {{ type nat hook prerouting priority -100; {translate}; }}"
    site.run(site.gateway, f"nft 'table inet proxy {{ {chain}; }}'")
    await site.apply()
    _, service = through_tunnel(site, "tcp", site.probe)
    if not is_guarded:
        site.run(site.gateway, "nft flush chain inet bgplb guard_astray")
    inject(site, fault)
    stream(service)
    assert (site.leaked() == 0) == is_guarded


@pytest.mark.parametrize("place", ["gateway", "container", "lan"])
async def test_an_icmp_error_stays_off_the_home_line_after_a_reload(site, place):
    client, service = through_tunnel(site, "udp", await expose(site, "udp", place))
    await site.apply()
    service.close()
    inject(site, "reload")
    stream(client)
    assert site.leaked() == 0


@pytest.mark.parametrize("fault", ["flush", "conntrack"])
async def test_a_connection_goes_on_after_the_repair(site, fault):
    client, service = through_tunnel(site, "tcp", await expose(site, "tcp"))
    inject(site, fault)
    service.send(b"1")
    await site.apply()
    client.send(b"2")
    assert (service.recv(1), client.recv(1), site.leaked()) == (b"2", b"1", 0)


@both_protocols
@pytest.mark.parametrize("place", ["gateway", "container"])
async def test_a_removed_service_stays_guarded_by_a_restarted_agent_for_a_day(site, place, protocol):
    _, service = through_tunnel(site, protocol, await expose(site, protocol, place))
    await site.apply()
    site.forwards.clear(), site.mappings.clear()
    await site.apply()
    inject(site, "conntrack")
    stream(service)
    inject(site, "flush")
    await site.apply()
    stream(service)
    kernel = LinuxKernel.of(site.gateway)
    site.agent.runtime.kernel.netlink.read = AsyncMock(return_value=await kernel.read(()))
    await kernel.close()
    site.restart()
    await site.guard.setup()
    await site.apply()
    stream(service)
    inject(site, "flush")
    stream(service)
    assert site.leaked() == 0
    site.now_s += CLOSED_FOR_S
    await site.apply()
    left = site.run(site.gateway, f"ip -{site.version} rule; ip -{site.version} route show table all; nft list ruleset")
    assert not any(str(each) in left for each in (RouteTable.REPLY_GUARD, NftTable.REPLIES, "guard_"))


@both_protocols
@pytest.mark.parametrize("place", ["gateway", "container", "lan"])
async def test_open_connections_stay_guarded_after_a_cleanup(site, place, protocol):
    namespace = await expose(site, protocol, place)
    _, service = through_tunnel(site, protocol, namespace)
    stays = await end_flows(site.config, site.agent.state, site.gateway)
    await Nft(site.gateway).ensure(None)
    site.run(site.gateway, f"while ip -{site.version} rule del pref 32765; do :; done")
    stream(service)
    assert (stays, site.leaked()) == (place != "lan", 0)
    if place != "lan":
        connect(site, protocol, namespace, (site.router, site.direct), site.own)


async def test_a_cleanup_without_clients_leaves_no_table(site):
    await expose(site, "udp")
    assert not await end_flows(site.config, site.agent.state, site.gateway)
    assert NftTable.REPLIES not in site.run(site.gateway, "nft list tables")


@both_protocols
@pytest.mark.parametrize("place", ["gateway", "container"])
async def test_a_port_forward_of_the_router_works_even_with_a_strict_filter(site, place, protocol):
    site.run(site.gateway, "sysctl -q net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.eth0.rp_filter=1")
    namespace = await expose(site, protocol, place)
    for each in through_tunnel(site, protocol, namespace):
        each.close()
    await site.apply()
    direct = connect(site, protocol, namespace, (site.router, site.direct), site.own)
    inject(site, "conntrack")
    assert_talk(*direct)


@both_protocols
async def test_the_lan_and_private_networks_behind_the_router_need_no_nftables(site, protocol):
    await expose(site, protocol)
    inject(site, "flush")
    vpn = {4: "10.8.0.2", 6: "fd08::2"}[site.version]
    site.ip(site.router, f"address add {vpn} dev lo")
    for client in (site.neighbour, vpn):
        connect(site, protocol, site.gateway, (site.router, client), site.own)


async def test_a_time_server_still_asks_others_from_its_exposed_port_and_the_gateway_pings(site):
    await expose(site, "udp")
    service, upstream = site.socket(site.gateway, port=PORT), site.socket(site.router, site.direct)
    source_of(client := site.socket(site.internet, site.client), service, (site.public, PORT))
    inject(site, "conntrack")
    assert source_of(service, upstream) == (site.own, PORT)
    with suppress(PermissionError):
        assert is_dropped(service, client)
    assert await answers_ping(site.direct, 5, site.gateway)
    assert site.leaked() == 0


@both_protocols
@pytest.mark.parametrize("is_last", [True, False], ids=["last port", "another stays"])
async def test_a_routed_hosts_new_script_keeps_open_connections_off_the_home_line(site, protocol, is_last):
    site.ip(site.gateway, f"address add {site.session}/{site.bits} dev eth0")
    if not is_last:
        site.expose(PORT + 1)
    site.expose(PORT, protocol=protocol)
    site.install()
    await site.apply()
    _, service = through_tunnel(site, protocol, site.host)
    del site.forwards[-1]
    site.install()
    stream(service)
    assert site.leaked() == 0
    connect(site, protocol, site.host, (site.router, site.direct), site.service)


async def test_an_outbound_hosts_dns_queries_reach_the_internet_only_from_the_public_address(site):
    site.ip(site.gateway, f"address add {site.outbound_session}/{site.bits} dev eth0")
    site.is_outbound = True
    site.install()
    await site.apply()
    stub = site.socket(site.host)
    assert source_of(stub, site.socket(site.internet, site.client, 53))[0] == site.public
    assert source_of(stub, site.socket(site.router, site.neighbour, 53))[0] == site.service
    assert site.leaked() == 0
