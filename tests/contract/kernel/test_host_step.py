"""A host takes its step once, and then routes the ports that a gateway names, via a next hop that is no LAN address."""

import asyncio
import socket
from dataclasses import replace
from pathlib import Path

import pytest

from dataplane.host.namespace import in_namespace
from dataplane.nft.return_routes import hiding_rules
from dataplane.routed_hosts import VerdictChannel, route_id, send_notice
from fsm.records import EdgeGatewaySpec, EdgeSpec, PoolSpec
from fsm.records.return_routes import IP_PROTOCOL, PortNotice, ReturnRoute, is_next_hop_only
from fsm.records.two_way import ScriptCheck
from orchestrator.expose import host_script
from orchestrator.expose.host_program import file_name
from orchestrator.expose.host_routes import host_routes
from orchestrator.expose.sessions import NextHops
from tests.support.kernel.namespaces import inside, need
from tests.support.kernel.routed_site import RoutedSite, in_folder, is_dropped, script_of_release, source_of
from tests.support.pinned import pinned

pytestmark = [pytest.mark.root, pytest.mark.slow]
GROUP = EdgeGatewaySpec("g", (EdgeSpec("e", "203.0.113.10", 65000),), (), 65001)


class Site(RoutedSite):
    path = "$PATH"

    def command(self, verb):
        self.run(self.host, f"PATH={self.path}; sh {self._folder}/{file_name(self.service)}.sh {verb}")

    def resolve_host(self, namespace):
        """Make sure that the next packet to the host does not wait for ARP or NDP."""
        self.socket(namespace, kind=socket.SOCK_STREAM).connect_ex((self.service, 1))

    def name(self, forward, next_hop="", *, withdrawn=False):
        self.resolve_host(self.gateway)
        send_notice(PortNotice.of(forward, next_hop or self.session), withdrawn=withdrawn)
        self.command("restore")

    def forget_notices(self):
        self.run(self.host, f"nft flush set {self.family} {file_name(self.service).translate(TO_TABLE)} notices")

    def next_hop(self, port, protocol="tcp"):
        found = self.run(self.host, f"ip route get {self.client} from {self.service} ipproto {protocol} sport {port}")
        return found.split(" via ")[1].split()[0]

    def connect(self, port, namespace=None):
        """Return the client's socket, and the service's."""
        listener = self.socket(namespace or self.host, "", port, socket.SOCK_STREAM)
        listener.listen()
        client = self.socket(self.internet, self.client, kind=socket.SOCK_STREAM)
        client.connect((self.public, port))
        accepted = self.enter_context(listener.accept()[0])
        listener.close()
        return client, accepted

    def publish(self, port):
        """Expose a TCP port that a container engine leads to the container."""
        self.expose(port, protocol="tcp")
        rule = f"type nat hook prerouting priority dstnat; tcp dport {port} dnat to {self.guest}"
        self.run(self.host, f"nft 'table {self.family} engine {{ chain c {{ {rule}; }}; }}'")

    def pools(self):
        pool = PoolSpec("pool", "", (self.pool,), "g", forwards=tuple(self.forwards))
        return [replace(pool, session_addresses=(self.session,))]


TO_TABLE = str.maketrans("-.", "__")


@pytest.fixture(params=[4, 6])
def site(request, make_namespace, tmp_path, monkeypatch):
    need("nft")
    hop = NextHops(GROUP, ()).pick("pool", request.param)
    with Site(make_namespace, request.param, tmp_path, monkeypatch, hop) as built:
        built.expose(443, protocol="tcp")
        yield built


def works(client, accepted):
    accepted.sendall(b"a")
    client.sendall(client.recv(1))
    return accepted.recv(1) == b"a"


@pytest.mark.parametrize("nft", ["", "nft11", "nft13"])
async def test_later_ports_need_no_step_and_their_services_see_their_clients(site, nft):
    site.install()
    site.path = f"{pinned(nft)}:$PATH" if nft else "$PATH"
    await site.apply()
    first = site.connect(443)
    site.expose(8000, 8009, protocol="tcp")
    site.expose(5060)
    for forward in site.forwards[1:]:
        site.name(forward)
    await site.apply()
    assert works(*first) and site.connect(8005)[1].getpeername()[0] == first[1].getpeername()[0] == site.client
    service, peer = site.socket(site.host, "", 5060), site.socket(site.internet, site.client)
    assert source_of(service, peer) == (site.public, 5060)
    assert site.next_hop(22) == site.neighbour and site.leaked() == 0


def test_a_repeated_step_shares_no_draft_with_the_program_that_is_saving_its_ports(site, tmp_path):
    site.install()
    base = tmp_path / file_name(site.service)
    program = Path(f"{base}.sh").read_text()
    with Path(f"{base}.new").open("w") as draft_of_the_list:
        site.install()
        draft_of_the_list.write("version 1\n")
    assert Path(f"{base}.sh").read_text() == program


def test_the_host_routes_the_sources_from_which_gateways_check_a_port(site):
    site.install()
    site.expose(5000, 5009, 6000)
    site.name(udp := site.forwards[-1])
    rules = site.run(site.host, f"ip -{site.version} rule")
    for forward in site.forwards:
        assert f"to {ReturnRoute(site.service, site.session, forward).check_source} lookup" in rules
    assert f"to {ScriptCheck(site.service, site.session, udp).check_source} lookup" in rules
    assert f"to {ScriptCheck(site.service, site.session, udp, inverted=True).check_source} blackhole" in rules


async def test_a_learnt_port_outlasts_a_boot_a_flush_and_an_old_copy_of_the_step(site):
    old_copy = in_folder(host_script.script(host_routes(site.service, site.pools(), 1500)), site._folder)
    site.run(site.host, old_copy)
    saved_rules = site.run(site.host, "nft list ruleset")
    site.expose(22, protocol="tcp")
    site.name(site.forwards[-1])
    await site.apply()
    connection = site.connect(22)
    site.run(site.host, "nft flush ruleset; conntrack -F")
    assert works(*connection)
    site.run(site.host, f"nft -f - <<'END'\n{saved_rules}END")
    site.command("restore")
    assert "proto-dst 22 " in site.run(site.host, "nft list ruleset")
    site.run(site.host, old_copy)
    assert site.next_hop(22) == site.session
    site.run(site.host, f"nft flush ruleset; while ip -{site.version} rule del pref 20072; do :; done")
    site.command("restore")
    assert site.next_hop(22) == site.next_hop(443) == site.session and site.leaked() == 0


def test_a_port_that_is_still_named_outranks_a_withdrawal_and_another_next_hop(site):
    site.install()
    web, other_hop = site.forwards[0], NextHops(GROUP, ()).pick("other", site.version)
    site.name(web)
    site.name(web, withdrawn=True)
    site.name(web, other_hop)
    assert site.next_hop(443) == site.session
    site.forget_notices()
    site.name(web, other_hop)
    assert site.next_hop(443) == other_hop
    site.forget_notices()
    site.name(web, other_hop, withdrawn=True)
    assert site.next_hop(443) == site.neighbour


async def test_a_withdrawn_ports_connections_stay_off_the_home_line(site):
    site.expose(5060)
    site.install()
    await site.apply()
    _, accepted = site.connect(443)
    service, peer = site.socket(site.host, "", 5060), site.socket(site.internet, site.client)
    assert source_of(service, peer) == (site.public, 5060)
    for forward in site.forwards:
        site.name(forward, withdrawn=True)
    accepted.sendall(b"a")
    with pytest.raises(PermissionError):
        service.sendto(b"a", peer.getsockname())
    assert site.next_hop(443) == site.neighbour and site.leaked() == 0


@pytest.mark.parametrize(
    ("sender", "ttl", "is_taken"), [("router", 255, True), ("router", 254, False), ("container", 255, False)]
)
def test_only_a_neighbour_on_the_lan_can_name_a_port(site, sender, ttl, is_taken):
    site.install()
    is_ipv4, namespace = site.version == 4, getattr(site, sender)
    site.resolve_host(namespace)
    with in_namespace(namespace):
        raw = socket.socket(socket.AF_INET if is_ipv4 else socket.AF_INET6, socket.SOCK_RAW, IP_PROTOCOL)
    with raw:
        raw.setsockopt(
            *((socket.SOL_IP, socket.IP_TTL) if is_ipv4 else (socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS)), ttl
        )
        raw.sendto(PortNotice("", "tcp", 22, 22, "").payload(withdrawn=False), (site.service, 0))
    site.command("restore")
    assert ("sport 22 " in site.run(site.host, f"ip -{site.version} rule")) == is_taken


async def test_the_undo_of_an_exposed_port_lets_no_new_client_see_the_home_address(site):
    before = site.run(site.host, f"ip -{site.version} rule")
    site.install()
    await site.apply()
    site.name(site.forwards[0])
    site.command("undo")
    assert site.run(site.host, f"ip -{site.version} rule") == before and not list(site._folder.iterdir())
    site.socket(site.host, "", 443, socket.SOCK_STREAM).listen()
    client = site.socket(site.internet, site.client, kind=socket.SOCK_STREAM)
    client.settimeout(0.3)
    assert client.connect_ex((site.public, 443)) and site.leaked() == 0
    site.socket(site.router, kind=socket.SOCK_STREAM).connect((site.service, 443))


@pytest.mark.parametrize("version", [4, 6])
async def test_the_step_takes_over_from_the_script_of_0_7_0(make_namespace, version, tmp_path, monkeypatch):
    with Site(make_namespace, version, tmp_path, monkeypatch) as site:
        site.expose(443, protocol="tcp")
        site.expose(5000, 5009)
        site.run(site.host, in_folder(script_of_release("0.7.0", site.service, site.pools()), tmp_path))
        await site.apply()
        connection, rules = site.connect(443), site.run(site.host, f"ip -{version} rule").splitlines()
        site.install()
        assert set(rules) <= set(site.run(site.host, f"ip -{version} rule").splitlines())
        assert works(*connection) and site.leaked() == 0
        site.command("undo")
        assert not list(tmp_path.iterdir())


async def test_large_replies_reach_a_client_behind_a_narrow_path(site):
    """https://github.com/cilium/cilium/issues/34380"""
    site.expose(5060)
    site.install()
    await site.apply()
    client, accepted = site.connect(443)
    service, peer = site.socket(site.host, "", 5060), site.socket(site.internet, site.client)
    site.ip(site.edges[0], f"route add {site.client} dev eth0 mtu lock 1280")
    accepted.sendall(bytes(5000))
    assert client.recv(1)
    for sock, is_first in ((peer, False), (site.socket(site.internet, site.stranger), True)):
        site.ip(site.edges[0], f"route replace {sock.getsockname()[0]} dev eth0 mtu lock 1280")
        if not is_first:
            source_of(sock, service, (site.public, 5060))
        is_dropped(service, sock, size=1300)  # IPv6 learns from this one
        assert source_of(service, sock, size=1300) == source_of(service, sock) == (site.public, 5060)
    assert site.leaked() == 0
    site.command("undo")
    assert site.run(site.host, "sysctl -n net.ipv6.fwmark_reflect") == "0\n"


async def test_firewalld_passes_clients_on_a_host_without_a_default_route(site):
    """https://github.com/firewalld/firewalld/issues/603"""
    site.publish(8443)
    site.install()
    await site.apply()
    site.ip(site.host, "route del default")
    rules = "icmpv6 type nd-neighbor-solicit accept; meta nfproto ipv6 fib saddr . mark . iif oif missing drop"
    site.run(site.host, f"nft 'table inet f {{ chain c {{ type filter hook prerouting priority 10; {rules}; }}; }}'")
    assert works(*site.connect(443)) and works(*site.connect(8443, site.container))


@pytest.mark.parametrize(
    "rules",
    [
        ("pref 5210 fwmark 0x80000/0xff0000 lookup main", "pref 5270 lookup 52"),
        ("not fwmark 51820 lookup 52", "lookup main suppress_prefixlength 0"),
    ],
    ids=["tailscale", "wg-quick"],
)
async def test_only_exposed_ports_bypass_a_vpn_that_takes_all_traffic(site, rules):
    """https://github.com/tailscale/tailscale/issues/10940"""
    site.publish(8443)
    site.expose(5060)
    site.install()
    await site.apply()
    site.ip(site.host, "link add vpn up type veth", "link set veth0 up", "route add default dev vpn table 52")
    site.ip(site.host, f"route add throw {site.guest} table 52", *(f"rule add {each}" for each in rules))
    site.command("restore")
    assert works(*site.connect(443)) and works(*site.connect(8443, site.container))
    assert source_of(site.socket(site.host, "", 5060), site.socket(site.internet, site.client)) == (site.public, 5060)
    vpn_peer = "100.64.0.9" if site.version == 4 else "fd7a::9"
    for target, port in ((site.client, 22), (vpn_peer, 443)):
        assert " dev vpn " in site.run(site.host, f"ip route get {target} from {site.service} ipproto tcp sport {port}")
    site.install()
    assert works(*site.connect(443)) and site.leaked() == 0
    site.command("undo")
    assert site.run(site.host, f"ip -{site.version} rule | grep -c 'fwmark\\|sport\\|nop\\|goto'") == "1\n"


def test_the_line_runs_the_script_and_a_damaged_copy_runs_nothing(site, monkeypatch):
    script = host_script.script
    monkeypatch.setattr(host_script, "script", lambda needed: in_folder(script(needed), site._folder))
    line = host_script.one_line(host_routes(site.service, site.pools(), 1500))
    assert "\n" not in line
    assert inside(site.host, "sh", "-c", line[:3000] + line[3004:]).returncode and not list(site._folder.iterdir())
    site.run(site.host, line)
    assert site.next_hop(443) == site.session


async def test_a_hiding_port_serves_clients_without_the_step(site, monkeypatch):
    monkeypatch.setattr("tests.support.kernel.routed_site.return_route_rules", lambda direct, *_: hiding_rules(direct))
    await site.apply()
    client, accepted = site.connect(443)
    assert works(client, accepted) and site.leaked() == 0
    assert accepted.getpeername()[0] != site.client and not is_next_hop_only(accepted.getpeername()[0])


async def test_verdicts_reach_the_link_through_a_firewall(site):
    heard, verdicts = asyncio.Queue(), {route_id(str(number)): number % 4 for number in range(200)}
    site.run(site.host, "nft 'table inet f { chain c { type filter hook input priority 0; policy drop; }; }'")
    sender = VerdictChannel("eth0", heard.put_nowait)
    with in_namespace(site.host):
        receiver = VerdictChannel("eth0", heard.put_nowait)
    sender.send(verdicts)
    async with asyncio.timeout(5):
        assert await heard.get() | await heard.get() == verdicts
    sender.close()
    receiver.close()


def test_next_hops_differ_between_sites_and_pools():
    other_site = replace(GROUP, edges=(EdgeSpec("e", "203.0.113.11", 65000),))
    first = NextHops(GROUP, ()).pick("pool", 4)
    hops = {first, NextHops(other_site, ()).pick("pool", 4), NextHops(GROUP, [first]).pick("pool", 4)}
    assert len(hops) == 3 and all(map(is_next_hop_only, hops))
