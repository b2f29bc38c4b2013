"""What a home network does to a site in the course of a year, with real packets."""

import json
import re
import shutil
import sys
from dataclasses import replace
from ipaddress import ip_address

import pytest
import yaml
from bgplb_lab.demo import EDGE
from bgplb_lab.home import ADDRESSES, ISP, NETWORK, PUBLIC, ROUTER, ROUTER_ADDRESS, SERVICE_HOST
from bgplb_lab.topology import Service

from tests.support.host_step import HIDDEN
from tests.support.lab.busy_connections import DOWNLOAD_SERVER, BusyConnections
from tests.support.lab.home import ECHO, home_lab
from tests.support.waiting import until

pytestmark = [pytest.mark.alone, pytest.mark.lab]

GATEWAYS, COPY = ("gw-a", "gw-b"), "gw-c"
UNSETTLED = "probes not settled"
"""For a minute after its tunnel's outage, a gateway is no standby."""
SAY_NAME = """
import contextlib, socket
server = socket.create_server(("", 8081))
while True:
    with contextlib.suppress(OSError), server.accept()[0] as connection:
        connection.recv(9)
        connection.sendall(socket.gethostname().encode())
"""
FIREWALL = """flush ruleset
table inet filter {
  chain input { type filter hook input priority 0; %s }
}
"""


def with_name_service(topology):
    service = Service("name", (sys.executable, "-I", "-S", "-c", SAY_NAME))
    hosts = {n: replace(m, services=(*m.services, service)) for n, m in topology.machines.items() if n in ADDRESSES}
    group = yaml.safe_load(topology.manifests["edge-gateway.yaml"])
    group["spec"]["gateways"] = list(GATEWAYS)
    if COPY in hosts:
        hosts[COPY] = replace(hosts[COPY], services=())
    return replace(topology, machines=topology.machines | hosts, manifests={"edge-gateway.yaml": yaml.safe_dump(group)})


def exposed(lab, *words):
    done = lab.expose(*words)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.fixture(scope="module")
def site():
    with home_lab("home", with_name_service, gateways=3) as lab:
        exposed(lab, "443/tcp", "--to", ECHO, HIDDEN)
        exposed(lab, "80/tcp", "--to", "gateway:8081")
        yield lab


@pytest.fixture
def lab(site):
    site.wait_until_ok()
    return site


def test_the_server_reaches_no_port_that_is_not_exposed(lab):
    def connects(host, address):
        script = f"import socket; socket.create_connection(({address!r}, 8081), 0.5)"
        return lab.run(host, sys.executable, "-I", "-S", "-c", script).returncode == 0

    gateway, service = lab.run_on(EDGE, "ip", "-4", "-br", "address", "show", "bgplb-g0"), ADDRESSES[SERVICE_HOST]
    gateway = str(ip_address(re.search(r"(\S+)/31", gateway)[1]) + 1)
    peers = (line.split() for line in lab.run_on(EDGE, "wg", "show", "bgplb-g0", "allowed-ips").splitlines())
    key, *allowed = next(peer for peer in peers if f"{gateway}/32" in peer)
    lab.run_on(EDGE, "ip", "route", "add", service, "dev", "bgplb-g0")
    lab.run_on(EDGE, "wg", "set", "bgplb-g0", "peer", key, "allowed-ips", ",".join([*allowed, service]))
    reached = [connects(EDGE, service), connects(EDGE, gateway)]
    lab.run_on(EDGE, "wg", "set", "bgplb-g0", "peer", key, "allowed-ips", ",".join(allowed))
    lab.run_on(EDGE, "ip", "route", "delete", service)
    assert reached == [False, False]
    assert connects(GATEWAYS[0], service)
    chains = "".join(lab.run_on(host, "nft", "list chain inet bgplb tunnel_in") for host in GATEWAYS)
    assert re.search("counter packets [1-9]", chains)


@pytest.mark.parametrize("rule", ["", "ct state established,related accept;"], ids=["stateless", "stateful"])
def test_reloading_the_servers_firewall_resets_no_connection(lab, rule):
    connections = BusyConnections(lab, PUBLIC, 443)
    for _ in range(2):
        lab.run_on(EDGE, "nft", "-f", "-", stdin=FIREWALL % rule)
        until(lambda: lab.ask() == "hello", "a new connection")
    assert connections.survived()


def test_reloading_the_owners_firewall_resets_no_download(lab):
    lab.start(SERVICE_HOST, DOWNLOAD_SERVER)
    exposed(lab, "8443/tcp", "--to", f"{ADDRESSES[SERVICE_HOST]}:8443", HIDDEN)
    lab.wait_until_ok()
    owner = lab.owner("expose-tcp-8443")
    download = BusyConnections(lab, PUBLIC, 8443)
    lab.run_on(owner, "nft", "-f", "-", stdin=FIREWALL % "")
    until(lambda: lab.ask(8443), "a new connection")
    assert download.survived()
    exposed(lab, "remove", "8443/tcp")


@pytest.mark.parametrize(("old", "new", "directions"), [(2, 3, ["saddr"]), (3, 4, ["saddr", "daddr"])])
def test_tunnels_recover_from_a_dead_nat_entry(lab, old, new, directions):
    """The router gets a new address, and keeps translating old UDP flows to the one that the ISP now drops."""
    lab.run_on(ROUTER, "ip", "address", "add", f"{ISP}.{new}/24", "dev", "out0")
    lab.run_on(ROUTER, "nft", f"insert rule ip nat out oifname out0 snat to {ISP}.{new}")
    for direction in directions:
        hook = "prerouting priority -300" if direction == "saddr" else "postrouting priority 300"
        chain = f"chain {direction}_{old} {{ type filter hook {hook}; ip {direction} {ISP}.{old} drop; }}"
        lab.run_on(EDGE, "nft", "-f", "-", stdin=f"table ip isp {{ {chain}; }}")
    assert lab.ask() == ""
    until(lambda: lab.ask() == "hello", "service")


def test_a_pool_address_in_the_servers_own_network_is_refused(lab):
    neighbour = lab.host("etcd-1").management
    pool = yaml.safe_load((lab.disk_folder / "manifests/expose-tcp-443.yaml").read_text())
    pool["metadata"]["name"] = "overlap"
    mapping = {"protocol": "TCP", "port": 444, "to": neighbour}
    pool["spec"] = {"gatewayRef": pool["spec"]["gatewayRef"], "addresses": [neighbour], "portMappings": [mapping]}
    manifest = lab.disk_folder / "manifests/overlap.yaml"
    manifest.write_text(yaml.safe_dump(pool))
    until(lambda: f"{neighbour} lies in 10.99.0.0/24" in lab.bgplb("status").stdout, "the refusal")
    assert " dev mgmt0 " in lab.run_on(EDGE, "ip", "route", "get", neighbour)
    pool["spec"]["addresses"], mapping["to"] = ["10.79.9.9"], "10.79.9.9"
    manifest.write_text(yaml.safe_dump(pool))
    lab.wait_until_ok()


def test_a_services_file_is_served_when_apply_returns_and_closed_when_it_has_pruned(lab):
    file = lab.disk_folder / "services.yaml"

    def apply(*entries):
        file.write_text(yaml.safe_dump({"services": list(entries)}))
        words = "apply", "-f", str(file), "--prune", "-o", "json", "--manifests", str(lab.disk_folder / "manifests")
        done = lab.bgplb(*words, on=EDGE)
        assert done.returncode == 0, done.stdout + done.stderr
        return json.loads(done.stdout)["changed"]

    # Not gateway:8081, whose port 80 would inherit the allow-list and keep it.
    echo = {"ports": 7001, "to": ECHO, "keep-client-address": False}
    name = echo | {"ports": 7002, "to": f"{ADDRESSES[SERVICE_HOST]}:8081"}
    assert apply(echo, name) and lab.ask(7001) and lab.ask(7002) == SERVICE_HOST
    assert not apply(name, echo)
    assert apply(name | {"allow": "192.0.2.0/24"})
    assert not lab.ask(7001) and not lab.ask(7002)
    assert apply() and lab.ask(443)


def test_cloned_gateway_is_locked_out_and_reported(lab):
    owner = lab.owner()
    for folder in ("lib", "etc/bgplb"):
        shutil.copytree(lab.disk_folder / owner / folder, lab.disk_folder / COPY / folder, dirs_exist_ok=True)
    connections = BusyConnections(lab, PUBLIC, 443)
    for service in lab.host(owner).services:
        lab.start(COPY, service)
    named = f"gateway {owner} has a duplicate, as after cloning a disk: the host {COPY} at {ADDRESSES[COPY]}"
    until(lambda: any(named in each for each in lab.status()["verdict"]["reasons"]), "the duplicate in status")
    assert "bgplb-e0" not in lab.run_on(COPY, "ip", "link")
    assert connections.survived()
    assert lab.owner() == owner
    lab.power_off(COPY)


def renumber(lab, host, address):
    lab.ip_batch(host, ["address flush dev lan0 scope global", f"address add {address}/24 dev lan0"])
    lab.ip_batch(host, [f"route replace default via {ROUTER_ADDRESS}"])


@pytest.mark.chaos
def test_gateways_follow_dhcp_and_never_publish_the_device_that_gets_their_old_address(lab):
    def move(old, new):
        for host, number in zip(GATEWAYS, new, strict=True):
            renumber(lab, host, f"{NETWORK}.{number}")
        lab.ip_batch(SERVICE_HOST, [f"address add {NETWORK}.{number}/24 dev lan0" for number in old])

    answers = set()
    move((11, 12), (31, 32))
    until(lambda: answers.add(lab.ask(80)) or answers & set(GATEWAYS), "a gateway's answer")
    assert SERVICE_HOST not in answers
    until(lambda: all(set(g["not_ready"]) <= {UNSETTLED} for g in lab.status()["gateways"]), "the preconditions")
    assert f"now has {NETWORK}.31" in lab.bgplb("doctor", on="gw-a").stdout

    for host in GATEWAYS:  # the kernel alone must keep that promise too
        lab.command(host, {"cmd": "kill", "name": "node-agent", "hold": True})
    move((31, 32), (41, 42))
    until(lambda: lab.ask() == "hello", "the tunnels")
    assert lab.ask(80) == ""
    for host in GATEWAYS:
        lab.command(host, {"cmd": "start", "name": "node-agent"})
    until(lambda: lab.ask(80) in GATEWAYS, "a gateway's answer")
