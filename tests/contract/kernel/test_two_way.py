"""What a routed host sends from an exposed port leaves from the public port or not at all, never by the home line."""

import socket
from dataclasses import replace

import pytest

from dataplane.host.sockets import default_source
from fsm.numbers import RouteTable
from fsm.records.forwarding import HOST
from orchestrator.gateway.routed_ports import CLOSED_FOR_S
from tests.support.kernel.namespaces import need
from tests.support.kernel.routed_site import RoutedSite, is_dropped, source_of
from tests.support.waiting import eventually

pytestmark = [pytest.mark.root, pytest.mark.slow]
with_and_without_outbound = pytest.mark.parametrize("outbound", [False, True], ids=["plain", "outbound"])


@pytest.fixture(params=[4, 6], ids=["ipv4", "ipv6"])
async def site(request, make_namespace, tmp_path, monkeypatch):
    need("nft")
    with RoutedSite(make_namespace, request.param, tmp_path, monkeypatch) as made:
        yield made
        await made.ports.close()


async def start(site, port=5060, **options):
    """Expose a port, and return the sockets of its service and of a client."""
    site.expose(port, **options)
    await site.apply()
    site.install()
    return site.socket(site.host, port=port), site.socket(site.internet, site.client)


def assert_talk(service, client, public):
    assert source_of(service, client) == public
    assert source_of(client, service, public) == client.getsockname()[:2]
    assert source_of(service, client, size=3000) == public


@with_and_without_outbound
async def test_a_service_may_send_first_whichever_hop_has_forgotten_the_flow(site, outbound):
    site.is_outbound = outbound
    site.expose(53, to_port=5353)
    site.expose(6000, 6009, 7000)
    site.expose(8000, address=site.extra)
    site.expose(53000, 65535)
    service, client = await start(site)
    assert source_of(service, site.socket(site.router, site.neighbour)) == (site.service, 5060)
    public = {5353: 53, 7003: 6003, 8000: 8000, 60000: 60000, 65535: 65535}
    sockets = {port: site.socket(site.host, port=port) for port in public}
    for hop in (site.router, site.host, site.gateway, site.edges[0]):
        site.run(hop, "conntrack -F")
        for port, sock in sockets.items():
            assert_talk(sock, client, (site.extra if port == 8000 else site.public, public[port]))
    assert source_of(service, sockets[60000], (site.public, 60000)) == (site.public, 5060), "from relay to relay"
    assert source_of(sockets[60000], service, (site.public, 5060)) == (site.public, 60000)
    assert site.leaked() == 0
    assert max(site.socket(site.host).getsockname()[1] for _ in range(100)) < 53000
    assert is_dropped(site.socket(site.host, port=5061), client) != outbound
    assert site.leaked() == (not outbound), "another port keeps its route"


async def test_saved_rule_sets_load_again(site):
    site.is_outbound = True
    site.expose(6000, 6009, 7000)
    service, client = await start(site, last=5069)
    for hop in (site.gateway, site.edges[0]):
        site.run(hop, 'saved=$(nft list ruleset); nft flush ruleset; echo "$saved" | nft -f -')
    assert_talk(service, client, (site.public, 5060))


async def test_a_running_flow_follows_a_change_of_masquerading(site):
    service, client = await start(site)
    for masquerade in (False, True, False):
        site.forwards[0] = replace(site.forwards[0], masquerade=masquerade)
        await site.apply()
        seen = source_of(client, service, (site.public, 5060))
        assert (seen[0] != site.client) == masquerade
        assert source_of(service, client, seen) == (site.public, 5060)


async def test_allow_and_deny_lists_apply_to_what_the_service_sends(site):
    site.is_outbound = True
    service, client = await start(site, allow=[site.client])
    assert_talk(service, client, (site.public, 5060))
    assert is_dropped(service, site.socket(site.internet, site.stranger))
    site.mappings[0] = replace(site.mappings[0], sources=(), deny=site.mappings[0].sources)
    await site.apply()
    assert is_dropped(service, client) and is_dropped(client, service, (site.public, 5060))
    assert_talk(service, site.socket(site.internet, site.stranger), (site.public, 5060))
    assert site.leaked() == 0


async def test_a_flow_follows_its_client_to_another_server_until_that_falls_silent(site):
    service, client = await start(site)
    assert source_of(service, client) == (site.public, 5060)
    source_of(client, service, (site.second_server, 5060))
    assert_talk(service, client, (site.second_server, 5060))
    site.avoided.add(1)
    await site.apply()
    assert source_of(service, client) == (site.public, 5060)


async def test_a_container_sends_from_its_published_port_and_its_other_ports_keep_their_route(site):
    guest = f"[{site.guest}]" if site.version == 6 else site.guest
    engine = f"""table {site.family} engine {{
        chain a {{ type nat hook prerouting priority -100; iifname eth0 udp dport 5060 dnat to {guest}:7000; }}
        chain b {{ type nat hook postrouting priority 100; iifname guests masquerade; }}
    }}"""
    site.run(site.host, f"nft '{engine}'")
    _, client = await start(site)
    service = site.socket(site.container, port=7000)
    source_of(site.socket(site.gateway), service, (site.service, 5060))  # as a health check does
    assert_talk(service, client, (site.public, 5060))
    assert site.leaked() == 0
    assert is_dropped(site.socket(site.container, port=5060), site.socket(site.internet, site.stranger))
    assert site.leaked() == 1


async def test_a_running_outbound_flow_gets_the_port_only_where_the_gateway_owns_it(site):
    site.is_outbound = True
    service, client = await start(site, 5000)
    service = site.socket(site.host, port=5060)
    assert_talk(service, client, (site.public, 5060))
    site.expose(5060)
    await site.apply()
    assert_talk(service, client, (site.public, 5060))
    assert f"dst={site.pool} " in site.run(site.gateway, "conntrack -L -p udp --sport 5060")
    site.ip(site.gateway, f"address flush dev eth0 to {site.session}")
    site.held.remove(site.session)
    await site.apply()
    address, port = source_of(service, client)
    assert address == site.public and port != 5060


@with_and_without_outbound
async def test_an_outdated_script_is_reported_and_works_as_before(site, outbound):
    site.is_outbound = outbound
    site.expose(5060, check=HOST)
    site.install(outdated=True)
    await site.apply()
    await eventually(site.ports.faults, "the fault", 30)
    assert [(each.kind, each.certain) for each in site.ports.faults()] == [("outdated-script", False)]
    await site.apply()
    service = site.socket(site.host, port=5060)
    client, peer = (site.socket(site.internet, site.client) for _ in range(2))
    source_of(client, service, (site.public, 5060))
    assert_talk(service, client, (site.public, 5060))
    if outbound:
        moved = source_of(service, peer)
        assert moved != (site.public, 5060)
        assert_talk(service, peer, moved)
    site.install()
    await eventually(lambda: not site.ports.faults(), "the fault to end", 30)
    await site.apply()
    assert_talk(service, peer, (site.public, 5060))


@pytest.mark.parametrize("shared", [False, True], ids=["last port", "shared pool"])
async def test_a_closed_port_stays_off_the_home_line_while_the_host_can_reach_the_gateway(site, shared):
    if shared:
        site.expose(5000)
    service, client = await start(site)
    assert_talk(service, client, (site.public, 5060))
    del site.forwards[-1], site.mappings[-1]
    for _ in range(2):
        await site.apply()
        assert is_dropped(service, client) and is_dropped(client, service, (site.public, 5060))
        site.restart()
    await site.apply()
    assert site.leaked() == 0
    site.now_s += CLOSED_FOR_S
    await site.apply()
    assert bool(site.ports.desired_state().kernel.rules) == bool(site.agent.state.closed_ports) == shared


@with_and_without_outbound
async def test_nothing_takes_the_home_line_without_nftables_and_no_flow_from_then_lingers(site, outbound):
    site.is_outbound = outbound
    site.expose(443, protocol="tcp")
    service, client = await start(site)
    (listener := site.socket(site.host, port=443, kind=socket.SOCK_STREAM)).listen()
    site.socket(site.internet, kind=socket.SOCK_STREAM).connect((site.public, 443))
    connection = site.enter_context(listener.accept()[0])
    sender = site.socket(site.host, port=4000) if outbound else service
    public = source_of(sender, client)
    site.run(site.gateway, "nft flush ruleset")
    connection.send(b"x")
    assert is_dropped(client, sender, public) and is_dropped(service, client) and is_dropped(service, client, size=3000)
    await site.apply()
    tracking = "table inet other { chain c { type filter hook input priority 0; ct state invalid counter; }; }"
    for hop in (site.gateway, site.edges[0]):
        site.run(hop, f"nft '{tracking}'; nft delete table inet bgplb")
        is_dropped(service, client := site.socket(site.internet, site.client))
        await site.apply()
        assert_talk(service, client, (site.public, 5060))
    site.run(site.host, "nft flush ruleset")
    site.socket(site.internet, kind=socket.SOCK_STREAM).connect((site.public, 443))
    assert_talk(service, client, (site.public, 5060))
    assert site.leaked() == 0


async def test_a_tcp_connection_stays_off_the_home_line_and_resumes_when_a_hop_has_forgotten_it(site):
    await start(site, 443, protocol="tcp")
    (listener := site.socket(site.host, port=443, kind=socket.SOCK_STREAM)).listen()
    (client := site.socket(site.internet, kind=socket.SOCK_STREAM)).connect((site.public, 443))
    connection = site.enter_context(listener.accept()[0])
    for hop in (site.host, site.gateway):
        site.run(hop, "conntrack -F")
        connection.send(b"x")
        client.send(b"?")
        assert client.recv(1) == b"x"
    assert site.leaked() == 0


async def test_icmp_errors_stay_off_the_home_line(site):
    service, client = await start(site)
    assert_talk(service, client, (site.public, 5060))
    service.close()
    hops = (socket.SOL_IP, socket.IP_TTL) if site.version == 4 else (socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS)
    for limit in (2, 64):  # the gateway's "time exceeded", and the host's "port unreachable"
        client.setsockopt(*hops, limit)
        client.sendto(b"x", (site.public, 5060))
    (other := site.socket(site.internet, site.client)).connect((site.public, 5060))
    other.send(b"x")
    with pytest.raises(ConnectionRefusedError):
        other.recv(1)
    assert site.leaked() == 0


async def test_a_connection_that_the_host_opens_from_an_exposed_tcp_port_keeps_its_route(site):
    await start(site, 22000, protocol="tcp")
    sock = site.socket(site.host, site.service, 22000, socket.SOCK_STREAM)
    sock.setblocking(False)
    sock.connect_ex((site.client, 22000))
    await eventually(site.leaked, "the SYN at the home router", 30)


async def start_on_gateway(site, *ports, masquerade=False):
    """Expose ports of the gateway itself, and return the sockets of the first one's service and of a client."""
    site.expose(*ports)
    site.forwards[-1] = replace(site.forwards[-1], to="", masquerade=masquerade)
    await site.apply()
    return site.socket(site.gateway, port=site.forwards[-1].to_port), site.socket(site.internet, site.client)


async def test_a_service_on_the_gateway_maps_both_ways_and_stays_off_the_home_line(site):
    service, client = await start_on_gateway(site, 53, 53, 5353)
    source_of(client, service, (site.public, 53))
    assert_talk(service, client, (site.public, 53))
    site.run(site.gateway, "conntrack -F")
    assert_talk(service, client, (site.public, 53))
    source_of(client, service, (site.second_server, 53))
    assert_talk(service, client, (site.second_server, 53))
    assert source_of(service, site.socket(site.router, site.neighbour))[1] == 5353
    site.run(site.gateway, "nft flush ruleset")
    assert is_dropped(service, client) and is_dropped(service, client, size=3000)
    del site.forwards[0], site.mappings[0]
    await site.apply()
    site.restart()
    await site.apply()
    with pytest.raises(PermissionError):
        source_of(service, site.socket(site.internet, site.client))
    assert site.leaked() == 0
    site.now_s += CLOSED_FOR_S
    await site.apply()
    assert is_dropped(service, client) and site.leaked() == 1
    assert f"table {RouteTable.GATEWAY_SERVICES}" not in site.run(site.gateway, "ip route show table all")


async def test_a_gateway_keeps_the_home_line_without_the_option_and_on_its_ephemeral_ports(site):
    await start_on_gateway(site, 5060)
    assert is_dropped(*await start_on_gateway(site, 123, masquerade=True))
    assert is_dropped(*await start_on_gateway(site, 40000, 50000))
    assert site.leaked() == 2


async def test_a_gateways_flow_on_the_home_line_moves_to_the_public_port_with_the_option(site):
    service, client = await start_on_gateway(site, 51820, masquerade=True)
    flow = f"-s {default_source(site.version)} -d {site.client} -p udp --sport 51820 --dport {client.getsockname()[1]}"
    site.run(site.gateway, f"conntrack -I {flow} -t 100 -u SEEN_REPLY")
    site.forwards[0] = replace(site.forwards[0], masquerade=False)
    await site.apply()
    assert_talk(service, client, (site.public, 51820))
