"""Scenarios for the guest kernel: no translation outlives its rule, and tenants reach only what clients do."""

import re
import socket
import time
from contextlib import closing, suppress

import yaml
from bgplb_lab import addresses, configs, observe
from bgplb_lab.egress import tenants
from bgplb_lab.faults import catalog as faults

from tests.e2e.send_egress.tenant_site import FOUR, GATEWAYS, ONE, PUBLIC, SERVERS, THREE, TWO, exchange, play, resource
from tests.support.internals import EchoSocket
from tests.support.waiting import seconds_until

OTHER = ["192.0.2.201", "2001:db8:2:ff::2"]
OTHER_POOL = {"addresses": [f"{OTHER[0]}/32", f"{OTHER[1]}/128"]}


def open_streams(site, tenant, port):
    """Return the server's sockets of one UDP stream per IP version, which `tenant` opened from `port`."""
    servers = []
    for address in SERVERS:
        server, client = site.socket("client", address, port=port), site.socket(tenant, address, port=port)
        client.sendto(b"subscribe", (address, port))
        server.connect(server.recvfrom(64)[1])
        server.send(b"first")
        assert client.recv(64) == b"first"
        client.close()
        servers.append(server)
    return servers


def send_on(servers):
    for server in servers:
        with suppress(OSError):
            server.send(b"private")


def received(socks):
    count = 0
    for sock in socks:
        sock.setblocking(False)
        with suppress(OSError):
            while sock.recv(64):
                count += 1
    return count


def inner_of(site, tenant):
    return tuple(next(iter(site.policies()[tenant]["inner"].values())))


def the_next_holder_of_an_inner_address_gets_no_old_flow(site):
    servers, inner = open_streams(site, THREE, 7001), inner_of(site, THREE)
    listeners = [site.socket(FOUR, address, port=7001) for address in SERVERS]
    seconds_until(lambda: all(site.entries(host, "port=7001") for host in (*GATEWAYS, "node-2")), 5)
    site.write((ONE, TWO))
    site.wait_state(THREE, None)
    time.sleep(1)
    assert not [host for host in (*GATEWAYS, "node-2") if site.entries(host, "port=7001")]
    site.write((ONE, TWO, FOUR))
    site.wait_state(FOUR, "ActiveHealthy")
    assert inner_of(site, FOUR) == inner, "the address must be reused for this to prove anything"
    seconds_until(lambda: site.online(FOUR), 3)
    send_on(servers)
    time.sleep(0.3)
    assert received(listeners) == 0


def an_address_waits_for_a_gateway_whose_agent_is_down(site):
    standby, inner = site.standby(), inner_of(site, THREE)
    open_streams(site, THREE, 7002)
    faults.inject(site.lab, "agent-freeze", standby)
    try:
        site.write((ONE, TWO))
        site.wait_state(THREE, None)
        site.write((ONE, TWO, FOUR))
        site.wait_state(FOUR, "ActiveHealthy")
        assert inner_of(site, FOUR) != inner
    finally:
        faults.heal(site.lab, "agent-freeze", standby)
    seconds_until(lambda: not site.entries(standby, "port=7002"), 10)


def a_busy_socket_follows_a_new_public_address(site):
    flows = [site.connect(ONE, address) for address in SERVERS]
    assert list(map(exchange, flows)) == PUBLIC
    site.write(pool=OTHER_POOL)
    seconds_until(lambda: list(map(exchange, flows)) == OTHER, 20)


def a_busy_socket_follows_a_reassignment(site):
    pool = {"aggregate": addresses.AGGREGATE, "aggregateIPv6": addresses.AGGREGATE_IPV6, "gatewayRef": "edge-gateway"}
    spec = {"poolRef": "second", "egressSID": "fcbb:bb00:a2::/48", "inner": ["100.65.0.0/24", "fd64:0:0:2::/64"]}
    site.write(more=[resource("EIPPool", "second", **pool, **OTHER_POOL), resource("NetworkGateway", "second", **spec)])
    time.sleep(5)
    flows = [site.connect(ONE, address) for address in SERVERS]
    for target, public in (("second", OTHER), (tenants.POOL, PUBLIC)):
        assert all(map(exchange, flows))
        command = "egress", "reassign", f"{ONE}/internet", "--to", target, "--reason", "test"
        site.lab.run_on("orch-1", site.lab.programs.bgplb, *command)
        seconds_until(lambda public=public: list(map(exchange, flows)) == public, 20)


def flows_that_began_without_the_rules_recover(site):
    for host in ("node-1", site.owner()):
        faults.inject(site.lab, "agent-freeze", host)
        site.lab.run_on(host, "nft", "delete table inet bgplb")
        flows = [site.connect(ONE, address) for address in SERVERS]
        for flow in flows:
            flow.send(b"who")
        time.sleep(0.05)
        faults.heal(site.lab, "agent-freeze", host)
        seconds_until(lambda flows=flows: list(map(exchange, flows)) == PUBLIC, 10)


def tenants_reach_the_sites_services_through_the_edge(site):
    """Gateways have DNAT rules for these addresses, and the node gets some, as kube-proxy would write them."""
    v4, v6 = addresses.SERVICES
    rules = f"ip daddr {v4} dnat ip to 10.244.1.10; ip6 daddr {v6} dnat ip6 to fd10:244:1::10"
    site.nft("node-1", f"chain proxy {{ type nat hook prerouting priority dstnat; {rules}; }}")
    for _ in GATEWAYS:
        for address in addresses.SERVICES:
            assert exchange(site.connect(ONE, address, addresses.TCP_PORT, socket.SOCK_STREAM), b"x") == "x", address
            assert exchange(site.connect(ONE, address, addresses.UDP_PORT), b"x") == "x", address
        assert all(
            any(site.entries(each, f"src={public} dst={to} ") for each in GATEWAYS)
            for public, to in zip(PUBLIC, addresses.SERVICES, strict=True)
        )
        site.move()
        site.wait_healthy()


def tenants_reach_a_mapped_port_of_the_edge(site):
    edge = site.lab.machines["edge-1"].endpoints[0]
    mapping = {"protocol": "UDP", "port": addresses.UDP_PORT, "to": addresses.SERVICE}
    path = next(
        each for each in site.file.parent.iterdir() if f"name: {configs.POOL['metadata']['name']}\n" in each.read_text()
    )
    site.cleanup.callback(path.write_text, before := path.read_text())
    objects = list(yaml.safe_load_all(before))
    next(each for each in objects if each["kind"] == "EIPPool")["spec"]["portMappings"] = [mapping]
    path.write_text(yaml.safe_dump_all(objects))
    seconds_until(lambda: exchange(site.connect("client", edge, addresses.UDP_PORT)), 15)
    seconds_until(lambda: exchange(site.connect(ONE, edge, addresses.UDP_PORT)), 3)


def a_gateways_own_public_address_is_not_delivered_locally(site):
    """kube-proxy in IPVS mode gives each node the Services' addresses."""
    owner = site.owner()
    site.lab.ip_batch(owner, [f"addr add {tenants.SERVER}/32 dev lo"])
    site.cleanup.callback(site.lab.ip_batch, owner, [f"addr del {tenants.SERVER}/32 dev lo"])
    local, remote = (site.socket(host, tenants.SERVER, port=7003) for host in (owner, "client"))
    site.connect(ONE, tenants.SERVER, 7003).send(b"x")
    time.sleep(0.2)
    assert (received([local]), received([remote])) == (0, 1)


def a_tenant_reaches_its_gateway_only_from_the_public_address(site):
    """A gateway's global IPv6 address is part of the internet. Its other addresses are private."""
    owner, sources = site.owner(), {}
    for number, cidr in enumerate(x for port in site.lab.machines[owner].ports for x in port.addresses):
        address = cidr.partition("/")[0]
        listener = site.socket(owner, address, port=7010 + number)
        with suppress(OSError):
            site.connect(ONE, address, 7010 + number).send(b"x")
            sources[address] = listener.recvfrom(64)[1][0]
    assert list(sources.values()) == [PUBLIC[1]], sources


def tenants_neither_see_nor_imitate_spot_checks(site):
    """The tenant's network includes its own inner addresses here, so its routes would deliver the replies."""
    inner, owner = inner_of(site, ONE), site.owner()
    for address in inner:
        site.ip(ONE, f"address add {address} dev eth0")
        site.ip("node-1", f"route add {address} dev tenant1 vrf vrf1")
    counters = "icmp type echo-reply counter; icmpv6 type echo-reply counter"
    site.nft(ONE, f"chain seen {{ type filter hook prerouting priority 0; {counters}; }}")
    site.lab.run_on(owner, "conntrack", "-F")
    time.sleep(5)
    for address, server in zip(inner, SERVERS, strict=True):
        checks = [line for line in site.entries(owner, f"src={address} ") if line.startswith("icmp")]
        assert checks and not any("UNREPLIED" in line for line in checks), checks
        with site.inside(ONE), closing(EchoSocket(None, server)) as pings:
            for destination in (re.search(r"dst=(\S+)", checks[0])[1], server):
                assert pings.send(destination, 1) == 0
    time.sleep(0.5)
    counts = re.findall(r"packets (\d+)", site.lab.run_on(ONE, "nft", "list table inet foreign"))
    assert counts == ["1", "1"], "only the server may answer"


def churn(site, rounds=50):
    """The tenants of node-2 take turns with one policy, while servers keep sending on all earlier streams."""
    holder, servers, listeners, last_holders, reused = THREE, [], [], {}, 0
    for number in range(rounds):
        successor = FOUR if holder == THREE else THREE
        last_holders[inner_of(site, holder)] = holder
        seconds_until(lambda holder=holder: site.online(holder), 30)
        servers.extend(open_streams(site, holder, 7100 + number))
        others = (successor, ONE, TWO)
        listeners += [site.socket(tenant, address, port=7100 + number) for tenant in others for address in SERVERS]
        down = {3: site.owner(), 6: "node-2", 8: site.standby()}.get(number % 10)
        fault = "power-cut" if number % 20 < 10 else "agent-freeze"
        if down:
            faults.inject(site.lab, fault, down)
        # A successor that is created in the same edit must get another address, so most come later.
        site.write((ONE, TWO, successor) if number % 7 == 6 else (ONE, TWO))
        if down:
            time.sleep(6)
            faults.heal(site.lab, fault, down)
        seconds_until(lambda holder=holder: send_on(servers) or holder not in site.policies(), 60)
        time.sleep(1)
        site.write((ONE, TWO, successor))
        seconds_until(
            lambda x=successor: send_on(servers) or site.policies().get(x, {}).get("state") == "ActiveHealthy", 60
        )
        if down:
            observe.wait_ready(site.lab, 90)
            observe.wait_armed(site.lab, 60, site.owner())
        reused, holder = reused + (last_holders.get(inner_of(site, successor)) == holder), successor
        send_on(servers)
        time.sleep(0.2)
        assert received(listeners) == 0, f"round {number}"
    site.figures = {"rounds": rounds, "addresses that changed tenant": reused}
    assert reused >= rounds // 4, "addresses must change tenant for this to prove anything"


SCENARIOS = (
    the_next_holder_of_an_inner_address_gets_no_old_flow,
    an_address_waits_for_a_gateway_whose_agent_is_down,
    tenants_reach_the_sites_services_through_the_edge,
    tenants_reach_a_mapped_port_of_the_edge,
    a_gateways_own_public_address_is_not_delivered_locally,
    a_tenant_reaches_its_gateway_only_from_the_public_address,
    tenants_neither_see_nor_imitate_spot_checks,
    flows_that_began_without_the_rules_recover,
    a_busy_socket_follows_a_reassignment,
    a_busy_socket_follows_a_new_public_address,
)

if __name__ == "__main__":
    play((*SCENARIOS, churn))
