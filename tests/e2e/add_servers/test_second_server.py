"""The home network gains a second server, and loses either. The tests run in order."""

import json
import subprocess
import sys
import time
from contextlib import closing, contextmanager
from dataclasses import replace

import pytest
import yaml
from bgplb_lab import control, standard
from bgplb_lab.addresses import CLIENT, SITES
from bgplb_lab.faults import catalog as faults
from bgplb_lab.home import ROUTER, SERVICE_HOST
from bgplb_lab.topology import Port

from tests.support.host_step import HIDDEN
from tests.support.lab.home import ECHO, SERVICE, home_lab
from tests.support.lab.routed_hosts import (
    CLIENT_IPV6,
    GATEWAYS,
    POOL,
    PORT,
    SERVICE_IPV6,
    Connections,
    expose,
    install_routes,
    other,
    seen_as,
    with_ipv6,
)
from tests.support.waiting import until

pytestmark = [pytest.mark.alone, pytest.mark.lab, pytest.mark.chaos, pytest.mark.timeout(400)]

FIRST, SECOND = SITES
FIRST_SERVER = (FIRST.name, "etcd-1", "orch-1")
SESSION_ADDRESS = "192.168.1.240"
COUNT_LOST = """
import select, socket, sys
sock, sent, lost = socket.socket(type=socket.SOCK_DGRAM), 0, 0
while not select.select([sys.stdin], [], [], 0.002)[0]:
    sent += bool(sock.sendto(b"x" * 16, (sys.argv[1], 7)))
    lost += not (select.select([sock], [], [], 1)[0] and sock.recv(99))
print(sent, lost)
"""


def with_second_edge(topology):
    hosts, two = dict(with_ipv6(topology).machines), standard.topology(standard.Options(edges=2)).machines
    edge, router, (near, far) = two[SECOND.name], hosts[ROUTER], SECOND.underlay["a"]
    defaults = f"default via {SECOND.transit}", f"default via {SECOND.transit_ipv6}"
    services = tuple(service for service in edge.services if service.daemon_of_ours)
    files = {path: text.replace(FIRST.name, SECOND.name) for path, text in hosts[FIRST.name].files.items()}
    hosts[SECOND.name] = replace(edge, routes=(*edge.routes, *defaults), services=services, files=files)
    hosts["transit"] = replace(hosts["transit"], ports=two["transit"].ports)
    hosts[ROUTER] = replace(
        router,
        ports=(*router.ports, Port("out1", f"{SECOND.tag}-nat-a", (f"{far}/30",), underlay=True)),
        routes=(*router.routes, f"{SECOND.address}/32 via {near}"),
        nft=router.nft.replace("out0", "out*"),
    )
    return replace(topology, machines=hosts)


@pytest.fixture(scope="module")
def lab():
    with home_lab("second", with_second_edge) as lab:
        expose(lab, "range 192.168.1.240-249 fd00::f0-fd00::f9")
        for service in (SERVICE, SERVICE_IPV6):
            expose(lab, f"{PORT}/tcp --to {service} --keep-client-address --share-pool --wait 0")
        expose(lab, f"outbound {SERVICE} --wait 0")
        expose(lab, f"7/udp --to {SERVICE} {HIDDEN} --wait 0")
        expose(
            lab, f"444/tcp --to {ECHO} {HIDDEN} --address {FIRST.address} --no-keep-connections --allow any --wait 0"
        )
        for service in (SERVICE, SERVICE_IPV6):
            install_routes(lab, service)
        expose(lab, f"445/tcp --to {ECHO} {HIDDEN} --allow 192.0.2.0/24")
        lab.wait_until_ok()
        yield lab


def set_servers(lab, *sites):
    path = lab.disk_folder / "manifests" / "edge-gateway.yaml"
    group = yaml.safe_load(path.read_text())
    group["spec"]["edges"] = [group["spec"]["edges"][0] | {"name": x.name, "endpoint": x.address} for x in sites]
    group["spec"]["failover"]["decidedBy"] = "edges"
    path.with_suffix(".new").write_text(yaml.safe_dump(group))
    path.with_suffix(".new").replace(path)
    until(lambda: len(lab.status()["edges"]) == len(sites), "the edges to change", 40)
    until(lambda: lab.run_on("gw-a", "ip", "-br", "link").count("bgplb-e") == len(sites), "the tunnels to change", 40)
    lab.wait_until_ok()


@contextmanager
def no_loss(lab, site):
    argv = control.nsenter(lab.pid("client"), (sys.executable, "-c", COUNT_LOST, site.address), all_namespaces=True)
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as client:
        yield
        sent, lost = map(int, client.communicate(timeout=30)[0].split())
    print(f"{lost} of {sent} datagrams through {site.name} were lost")
    assert sent and not lost


def holders(lab):
    return [x for x in GATEWAYS if x in lab.pids() and f"{SESSION_ADDRESS}/" in lab.run_on(x, "ip", "address")]


def moves(lab):
    return {pool["name"]: (pool["owner"], pool["last_move"]["epoch"]) for pool in lab.status()["pools"]}


def local_pool(lab, site):
    done = lab.bgplb("status", POOL, "-o", "json", "--socket", f"/run/bgplb/{site.name}.agent.sock", on=site.name)
    return json.loads(done.stdout)["pools"][0]


def test_a_second_server_serves_the_existing_exposures_and_disturbs_none(lab):
    before = moves(lab)
    with no_loss(lab, FIRST):
        set_servers(lab, FIRST, SECOND)
    assert moves(lab) == before
    for site in SITES:
        assert [seen_as(lab, "client", x) for x in (site.address, site.address_ipv6)] == [CLIENT, CLIENT_IPV6]
        assert not lab.ask(445, site.address)
    assert lab.ask(444) and "bgplb" not in lab.run_on(SECOND.name, "ip", "route", "get", FIRST.address)
    assert seen_as(lab, SERVICE_HOST, CLIENT) == FIRST.address
    assert f"{FIRST.address}:443/tcp, {SECOND.address}:443/tcp" in expose(
        lab, f"443/tcp --to {ECHO} {HIDDEN} --allow any"
    )
    assert lab.status()["verdict"]["survival"]["needed_for_changes"] == ["etcd-1", "orch-1"]


def test_commands_work_while_the_second_server_is_dead_and_it_catches_up(lab):
    with no_loss(lab, FIRST):
        faults.inject(lab, "power-cut", SECOND.name)
        assert f"not served on {SECOND.name}" in expose(lab, f"446/tcp --to {ECHO} {HIDDEN} --allow any")
        assert f"{SECOND.name} is down" in expose(lab, "remove 443/tcp")
        until(lambda: lab.status()["servers"][1]["state"] == "Down", "the state Down", 30)
        print(shown := lab.bgplb("status").stdout)
        assert shown.startswith(f"DEGRADED: server {SECOND.name} is down") and "1 of 2 servers up" in shown
        (owner,) = holders(lab)
        for verb in ("drain", "undrain"):
            assert lab.bgplb("gateway", verb, owner, "--reason", "a test").returncode == 0
        faults.heal_all(lab, print)
        lab.wait_until_ok()
    assert holders(lab) == [other(owner)]
    assert lab.ask(446, SECOND.address) and not lab.ask(443, SECOND.address)


def test_a_session_address_keeps_one_holder_when_each_server_reaches_another_gateway(lab):
    (owner,) = holders(lab)
    faults.inject(lab, "orchestrators-stop", "all")
    faults.inject(lab, "edge-link-cut", other(owner), FIRST.name)
    faults.inject(lab, "edge-link-cut", owner, SECOND.name)
    until(lambda: local_pool(lab, SECOND)["owner"] == other(owner), "the split", 40)
    end = time.monotonic() + 5
    while time.monotonic() < end:
        assert holders(lab) == [owner]
    assert lab.ask(446) and lab.ask(446, SECOND.address)
    faults.heal_all(lab, print)
    lab.wait_until_ok()


def test_the_second_server_fails_over_repeatedly_without_the_first_and_keeps_connections(lab):
    until(lambda: seen_as(lab, SERVICE_HOST, CLIENT) == FIRST.address, "outbound traffic to return", 60)
    with closing(Connections(lab, "client", SECOND.address)) as held:
        with no_loss(lab, SECOND):
            for host in FIRST_SERVER:
                lab.power_off(host)
            until(lambda: seen_as(lab, SERVICE_HOST, CLIENT) == SECOND.address, "outbound traffic to move", 40)
        for _ in range(3):
            (owner,) = holders(lab)
            cut_ns = faults.inject(lab, "power-cut", owner)
            until(lambda: holders(lab), "the session address to move", 40)
            print(f"the session address moved after {(time.monotonic_ns() - cut_ns) / 1e9:.1f} s")
            assert (held.alive(), seen_as(lab, "client", SECOND.address)) == (200, CLIENT)
            faults.heal(lab, "power-cut", owner)
            until(lambda: local_pool(lab, SECOND)["standby"], "a standby", 40)
            until(lambda x=owner: lab.run_on(x, "conntrack", "-L").count(f"dport={PORT}") >= 200, "conntrack sync", 40)
        print(shown := lab.bgplb("status", on=SECOND.name).stdout)
        assert shown.startswith("DEGRADED") and "plans left: 28" in shown
        with no_loss(lab, SECOND):
            for host in FIRST_SERVER:
                lab.power_on(host)
            lab.wait_until_ok()
        assert (holders(lab), held.alive()) == ([other(owner)], 200)
    assert seen_as(lab, "client", FIRST.address) == CLIENT


def test_removing_the_first_edge_loses_no_packet_of_the_second(lab):
    with no_loss(lab, SECOND):
        set_servers(lab, SECOND)
    assert seen_as(lab, SERVICE_HOST, CLIENT) == SECOND.address
