"""What a home network does to a site in the course of a year, with real packets."""

import shutil
import subprocess
import sys
from dataclasses import replace

import pytest
import yaml
from bgplb_lab import control
from bgplb_lab.demo import EDGE
from bgplb_lab.home import ADDRESSES, ISP, NETWORK, PUBLIC, ROUTER, ROUTER_ADDRESS, SERVICE_HOST
from bgplb_lab.topology import Service

from tests.lab.home import ECHO, home_lab

pytestmark = pytest.mark.lab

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
TALK = """
import select, socket, sys
sockets = [socket.create_connection((sys.argv[1], int(sys.argv[2])), 10) for _ in range(20)]
print("connected", flush=True)
last = False
while not last:
    last = bool(select.select([sys.stdin], [], [], 0.002)[0])
    for each in sockets:
        each.sendall(b"x")
    assert all(each.recv(65536) for each in sockets)
print("alive")
"""
STREAM = """
import contextlib, select, socket
server, connections = socket.create_server(("", 8443)), []
while True:
    if select.select([server], [], [], 0.002)[0]:
        connections.append(server.accept()[0])
    for each in connections:
        with contextlib.suppress(OSError):
            each.send(b"x", socket.MSG_DONTWAIT)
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


def until(what, condition, seconds=30):
    return control.wait_for(what, lambda: condition() or None, seconds)


@pytest.fixture(scope="module")
def site():
    with home_lab("home", with_name_service, gateways=3) as lab:
        exposed(lab, "443/tcp", "--to", ECHO)
        exposed(lab, "80/tcp", "--to", "gateway:8081")
        yield lab


@pytest.fixture
def lab(site):
    site.wait_until_ok()
    return site


class Conversations:
    """Twenty busy connections."""

    def __init__(self, lab, port=443):
        argv = [sys.executable, "-I", "-S", "-c", TALK, PUBLIC, str(port)]
        command = control.enter(lab.pid("client"), argv, whole=True)
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert self._process.stdout.readline() == "connected\n"

    def survived(self):
        return self._process.communicate("\n", timeout=60)[0] == "alive\n"


@pytest.mark.parametrize("rule", ["", "ct state established,related accept;"], ids=["stateless", "stateful"])
def test_reloading_the_servers_firewall_resets_no_connection(lab, rule):
    conversations = Conversations(lab)
    for _ in range(2):
        lab.inside(EDGE, "nft", "-f", "-", stdin=FIREWALL % rule)
        until("a new connection", lambda: lab.ask() == "hello")
    assert conversations.survived()


def test_reloading_the_owners_firewall_resets_no_download(lab):
    lab.start(SERVICE_HOST, Service("stream", (sys.executable, "-I", "-S", "-c", STREAM)))
    exposed(lab, "8443/tcp", "--to", f"{ADDRESSES[SERVICE_HOST]}:8443")
    lab.wait_until_ok()
    owner = lab.owner("expose-tcp-8443")
    download = Conversations(lab, 8443)
    lab.inside(owner, "nft", "-f", "-", stdin=FIREWALL % "")
    until("a new connection", lambda: lab.ask(8443))
    assert download.survived()
    exposed(lab, "remove", "8443/tcp")


@pytest.mark.parametrize(("old", "new", "directions"), [(2, 3, ["saddr"]), (3, 4, ["saddr", "daddr"])])
def test_tunnels_recover_from_a_dead_nat_entry(lab, old, new, directions):
    """The router gets a new address, and keeps translating old UDP flows to the one that the ISP now drops."""
    lab.inside(ROUTER, "ip", "address", "add", f"{ISP}.{new}/24", "dev", "out0")
    lab.inside(ROUTER, "nft", f"insert rule ip nat out oifname out0 snat to {ISP}.{new}")
    for direction in directions:
        hook = "prerouting priority -300" if direction == "saddr" else "postrouting priority 300"
        chain = f"chain {direction}_{old} {{ type filter hook {hook}; ip {direction} {ISP}.{old} drop; }}"
        lab.inside(EDGE, "nft", "-f", "-", stdin=f"table ip isp {{ {chain}; }}")
    assert lab.ask() == ""
    until("service", lambda: lab.ask() == "hello")


def test_a_pool_address_in_the_servers_own_network_is_refused(lab):
    neighbour = lab.machine("etcd-1").management
    pool = yaml.safe_load((lab.disk_folder / "manifests/expose-tcp-443.yaml").read_text())
    pool["metadata"]["name"] = "overlap"
    mapping = {"protocol": "TCP", "port": 444, "to": neighbour}
    pool["spec"] = {"gatewayRef": pool["spec"]["gatewayRef"], "addresses": [neighbour], "portMappings": [mapping]}
    manifest = lab.disk_folder / "manifests/overlap.yaml"
    manifest.write_text(yaml.safe_dump(pool))
    until("the refusal", lambda: f"{neighbour} lies in 10.99.0.0/24" in lab.bgplb("status").stdout)
    assert " dev mgmt0 " in lab.inside(EDGE, "ip", "route", "get", neighbour)
    pool["spec"]["addresses"], mapping["to"] = ["10.79.9.9"], "10.79.9.9"
    manifest.write_text(yaml.safe_dump(pool))
    lab.wait_until_ok()


def test_a_copy_of_a_gateway_is_kept_out_and_named(lab):
    owner = lab.owner()
    for folder in ("lib", "etc/bgplb"):
        shutil.copytree(lab.disk_folder / owner / folder, lab.disk_folder / COPY / folder, dirs_exist_ok=True)
    conversations = Conversations(lab)
    for service in lab.machine(owner).services:
        lab.start(COPY, service)
    named = f"gateway {owner} has a duplicate, as after cloning a disk: the host {COPY} at {ADDRESSES[COPY]}"
    until("the duplicate in status", lambda: any(named in each for each in lab.status()["verdict"]["reasons"]))
    assert "bgplb-e0" not in lab.inside(COPY, "ip", "link")
    assert conversations.survived()
    assert lab.owner() == owner
    lab.power_off(COPY)


def renumber(lab, host, address):
    lab.batch(host, ["address flush dev lan0 scope global", f"address add {address}/24 dev lan0"])
    lab.batch(host, [f"route replace default via {ROUTER_ADDRESS}"])


def test_gateways_follow_dhcp_and_never_publish_the_device_that_gets_their_old_address(lab):
    def move(old, new):
        for host, number in zip(GATEWAYS, new, strict=True):
            renumber(lab, host, f"{NETWORK}.{number}")
        lab.batch(SERVICE_HOST, [f"address add {NETWORK}.{number}/24 dev lan0" for number in old])

    answers = set()
    move((11, 12), (31, 32))
    until("a gateway's answer", lambda: answers.add(lab.ask(80)) or answers & set(GATEWAYS))
    assert SERVICE_HOST not in answers
    until("the preconditions", lambda: all(set(g["not_ready"]) <= {UNSETTLED} for g in lab.status()["gateways"]))
    assert f"now has {NETWORK}.31" in lab.bgplb("doctor", on="gw-a").stdout

    for host in GATEWAYS:  # the kernel alone must keep that promise too
        lab.command(host, {"cmd": "kill", "name": "node-agent", "hold": True})
    move((31, 32), (41, 42))
    until("the tunnels", lambda: lab.ask() == "hello")
    assert lab.ask(80) == ""
    for host in GATEWAYS:
        lab.command(host, {"cmd": "start", "name": "node-agent"})
    until("a gateway's answer", lambda: lab.ask(80) in GATEWAYS)
