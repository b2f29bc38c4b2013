"""LAN hosts that see their clients and leave from the public address, in the home network with ufw."""

import json
import sys
import time
from contextlib import closing
from pathlib import Path

import pytest
from bgplb_lab.addresses import CLIENT
from bgplb_lab.demo import EDGE
from bgplb_lab.faults import catalog
from bgplb_lab.home import PUBLIC, ROUTER, ROUTER_ADDRESS, SERVICE_HOST
from bgplb_lab.topology import Service

from tests.support.host_step import printed_steps
from tests.support.internals import undo_line
from tests.support.lab.home import SERVICE
from tests.support.lab.real_services import start_nginx, start_sshd
from tests.support.lab.routed_hosts import (
    ASK,
    CLIENT_IPV6,
    POOL,
    PORT,
    PUBLIC_IPV6,
    SERVER,
    SERVICE_IPV6,
    Connections,
    expose,
    install_routes,
    other,
    routed_lab,
    seen_as,
)
from tests.support.unpacked import Podman, Unpacked
from tests.support.waiting import until

pytestmark = [pytest.mark.alone, pytest.mark.lab, pytest.mark.chaos, pytest.mark.timeout(900)]

FAMILIES = [(SERVICE, PUBLIC, CLIENT), (SERVICE_IPV6, PUBLIC_IPV6, CLIENT_IPV6)]


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with routed_lab("routed", tmp_path_factory.mktemp("ufw")) as running:
        yield running


def verdict(lab):
    found = lab.status()["verdict"]
    return f"{found['word']} {found['reasons']}"


@pytest.fixture(scope="module")
def inbound(lab):
    """Both protocols and IP versions are exposed. Without the host's step, they are closed and no pool moves."""
    for service, _, _ in FAMILIES:
        printed = expose(lab, f"{PORT}/tcp+udp --to {service} --keep-client-address --share-pool", code=8)
        assert service in printed_steps(printed)
    owner = lab.owner(POOL)
    assert seen_as(lab, "client", PUBLIC) == ""
    for service, _, _ in FAMILIES:
        install_routes(lab, service)
    lab.wait_until_ok()
    assert lab.owner(POOL) == owner


@pytest.fixture(scope="module")
def outbound(lab, inbound):
    assert seen_as(lab, SERVICE_HOST, CLIENT) == "100.64.0.2", "the routes of replies must not take other traffic"
    assert "does not leave from the pool's address" in expose(lab, f"outbound {SERVICE}", code=1)
    expose(lab, f"outbound {SERVICE_IPV6} --wait 0")
    for service, _, _ in FAMILIES:
        install_routes(lab, service)
    assert f"leaves from {PUBLIC}" in expose(lab, f"outbound {SERVICE}")
    lab.wait_until_ok()


def test_a_host_with_only_a_default_route_works_in_both_directions_for_allowed_clients(lab):
    words = f"{PORT}/tcp+udp --to {SERVICE}"
    expose(lab, f"{words} --keep-client-address --share-pool --allow 198.51.100.0/24 --wait 0")
    manifest = lab.disk_folder / "manifests" / f"{POOL}.yaml"
    manifest.write_text(f"{manifest.read_text()}  outbound: {{sources: [{SERVICE}]}}\n")
    lab.run_on(SERVICE_HOST, "ip", "route", "replace", "default", "via", "192.168.1.240")
    try:
        assert "Only these clients may connect: 198.51.100.0/24" in expose(lab, words)
        lab.wait_until_ok()
        assert (seen_as(lab, "client", PUBLIC), seen_as(lab, SERVICE_HOST, CLIENT)) == (CLIENT, PUBLIC)
        with closing(Connections(lab, "client", PUBLIC, patience_s=3)) as held:
            expose(lab, f"{words} --allow {CLIENT}")
            assert held.alive() == 200
            expose(lab, f"{words} --allow 198.51.100.128/25")
            assert held.alive() == 0
        assert [seen_as(lab, "client", PUBLIC, protocol) for protocol in ("tcp", "udp")] == ["", ""]
        lab.wait_until_ok()
        expose(lab, f"remove {PORT}/tcp+udp")
        assert seen_as(lab, SERVICE_HOST, CLIENT) == PUBLIC, "closing the ports must not end the outbound traffic"
        expose(lab, f"outbound {SERVICE} --remove")
        assert not manifest.exists()
    finally:
        lab.run_on(SERVICE_HOST, "ip", "route", "replace", "default", "via", ROUTER_ADDRESS)


def test_a_lan_host_sees_its_clients_and_a_lost_route_is_an_outage(lab, inbound):
    for _, public, client in FAMILIES:
        assert [seen_as(lab, "client", public, protocol) for protocol in ("tcp", "udp")] == [client, client]
    rows = json.loads(expose(lab, "list -o json"))["exposures"]
    assert [(x["state"], x["keeps_connections"], x["keeps_client_address"]) for x in rows] == 4 * [
        ("served", True, True)
    ]
    lab.run_on(SERVICE_HOST, "sh", "-c", undo_line(SERVICE))
    for protocol in ("tcp", "udp"):
        lost = f"{SERVICE}:{PORT}/{protocol} do not reach"
        until(lambda: lost in (text := verdict(lab)) and "OUTAGE" in text, "the outage", 40)  # noqa: B023
    install_routes(lab, SERVICE)
    lab.wait_until_ok()


def test_verify_failover_passes_for_a_host_that_sees_its_clients(lab, inbound):
    done = lab.bgplb("verify", "failover", POOL, "--yes", on=EDGE)
    print(done.stdout, done.stderr)
    assert done.returncode == 0 and "PASSED" in done.stdout
    lab.wait_until_ok()


def test_expose_prints_the_rule_for_a_closed_sync_port_and_promises_no_connections(lab, inbound):
    def kept():
        return {row["keeps_connections"] for row in json.loads(lab.expose("list", "-o", "json").stdout)["exposures"]}

    closed = "table inet closed { chain input { type filter hook input priority 0; tcp dport 3780 drop; }; }"
    lab.run_on("gw-b", "nft", closed)
    until(lambda: kept() == {False}, "the loss of sync", 40)
    printed = expose(lab, f"{PORT}/tcp --to {SERVICE}")
    assert "On gw-b, run:" in printed and "3780" in printed and "connections survive" not in printed
    lab.run_on("gw-b", "nft", "delete table inet closed")
    until(lambda: kept() == {True}, "sync", 40)


JAIL = """[sshd]
enabled = true
backend = polling
logpath = {log}
datepattern = {{NONE}}
filter =
failregex = ^Invalid user \\S+ from <HOST>
maxretry = 3
action = nftables[type=allports]
"""
SECOND_CLIENT = {CLIENT: "198.51.100.77", CLIENT_IPV6: "2001:db8:51::77"}


def start_fail2ban(lab, debian, folder):
    settings = debian.root / "etc/fail2ban"
    (settings / "jail.d/defaults-debian.conf").write_text(JAIL.format(log=folder / "sshd.log"))
    (settings / "fail2ban.local").write_text(f"[DEFAULT]\ndbfile = None\nlogtarget = {folder}/fail2ban.log\n")
    server = "env", f"PYTHONPATH={debian.root}/usr/lib/python3/dist-packages", f"{debian.root}/usr/bin/fail2ban-server"
    options = "-f", "-c", str(settings), "-s", "/run/fail2ban.sock", "-p", "/run/fail2ban.pid", "start"
    lab.start(SERVICE_HOST, Service("fail2ban", (*server, *options)))
    until(lambda: "Jail 'sshd' started" in "".join(x.read_text() for x in folder.glob("fail2ban.log")), "fail2ban", 40)


def test_nginx_and_sshd_see_their_clients_and_failed_logins_lock_out_only_one(lab, inbound, tmp_path):
    debian = Unpacked(tmp_path / "debian", "openssh-server", "openssh-client", "nginx", "fail2ban")
    *ssh, _, _, _ = start_sshd(lab, debian, tmp_path)
    *get, _ = start_nginx(lab, debian, tmp_path)
    for service, _, _ in FAMILIES:
        expose(lab, f"22,80/tcp --to {service}")
    start_fail2ban(lab, debian, tmp_path)

    def login(user, public, source):
        limits = "-oConnectTimeout=5", "-oServerAliveInterval=1"  # the ban may come in mid-session
        return lab.run("client", *ssh, *limits, "-b", source, f"{user}@{public}", "echo $SSH_CLIENT")

    for _, public, client in FAMILIES:
        lab.run_on("client", *get, f"http://[{public}]/" if ":" in public else f"http://{public}/")
        assert (tmp_path / "access.log").read_text().splitlines()[-1].split()[0] == client
        guesser = SECOND_CLIENT[client]
        lab.run_on("client", "ip", "address", "add", guesser, "dev", "eth0", *["nodad"] * (":" in guesser))
        assert login("root", public, guesser).stdout.split()[0] == guesser
        for _ in range(4):
            assert login("nobody-here", public, guesser).returncode
        until(lambda: login("root", public, guesser).returncode, "the ban", 40)  # noqa: B023
        assert login("root", public, client).stdout.split()[0] == client
        lab.run_on("client", "ip", "address", "del", guesser, "dev", "eth0")
    lab.wait_until_ok()
    expose(lab, "remove 22,80/tcp")
    until(lambda: "proto-dst 22" not in lab.run_on(SERVICE_HOST, "nft", "list", "ruleset"), "the withdrawal", 40)


def test_a_listed_host_leaves_from_the_public_address(lab, outbound):
    for _, public, client in FAMILIES:
        assert [seen_as(lab, SERVICE_HOST, client, protocol) for protocol in ("tcp", "udp")] == [public, public]
        assert seen_as(lab, "client", public) == client
    assert seen_as(lab, SERVICE_HOST, PUBLIC) == PUBLIC, "a host reaches its own exposed port"
    line = f"outbound: outbound traffic of {SERVICE} leaves from the edge's address"
    assert line in lab.bgplb("status").stdout
    assert line in lab.bgplb("fsm", "dump").stdout


def test_a_container_with_another_inner_port_sees_its_clients_and_leaves_from_the_public_address(
    lab, outbound, tmp_path
):
    podman = Podman(tmp_path)
    lab.run_on(SERVICE_HOST, "sysctl", "-qw", "net.ipv4.ip_forward=1")
    lab.run_on(SERVICE_HOST, *podman.python("who", f"-p 8090:{PORT} -p 8090:{PORT}/udp", SERVER))
    words = f"8090/tcp+udp --to {SERVICE}"
    expose(lab, words)
    assert [seen_as(lab, "client", PUBLIC, protocol, 8090) for protocol in ("tcp", "udp")] == [CLIENT, CLIENT]
    inside = podman.command("exec", "who", str(Path(sys.executable).resolve()), "-I", "-S", "-c", ASK)
    assert lab.run_on(SERVICE_HOST, *inside, CLIENT, "SOCK_STREAM", str(PORT)).strip() == PUBLIC
    expose(lab, "remove 8090/tcp+udp")
    lab.run_on(SERVICE_HOST, *podman.command("rm", "--force", "--time=0", "--all"))


HEARTBEAT = """
import contextlib, socket, sys, time
sock = socket.socket(type=socket.SOCK_DGRAM)
sock.bind(("", 5000))
while True:
    with contextlib.suppress(OSError):
        sock.sendto(b"x", (sys.argv[1], 7000))
    time.sleep(0.02)
"""


def test_a_service_that_sends_first_keeps_its_public_port_whichever_gateways_own_the_pools(lab, outbound):
    at_router = count(lab, ROUTER, heartbeats=f"ip daddr {CLIENT} udp sport 5000")
    at_peer = count(lab, "client", right=f"ip saddr {PUBLIC} udp sport 27015", wrong="udp sport != 27015")
    lab.start(SERVICE_HOST, Service("heartbeat", (sys.executable, "-I", "-S", "-c", HEARTBEAT, CLIENT)))
    expose(lab, f"27015/udp --to {SERVICE}:5000 --keep-client-address --check host --wait 0")
    pools = "expose-udp-27015", "outbound"
    until(lambda: any(x["name"] == pools[0] and x["owner"] for x in lab.status()["pools"]), "the pool", 40)

    def move(pool):
        assert lab.bgplb("pool", "move", pool, "--to", other(lab.owner(pool)), "--reason", "test").returncode == 0

    def is_steady():
        before = at_peer()
        time.sleep(1)
        after = at_peer()
        return after["right"] > before["right"] and after["wrong"] == before["wrong"]

    if lab.owner(pools[0]) != lab.owner("outbound"):
        move("outbound")
    until(is_steady, "the public port", 40)
    for pool in pools:
        lab.wait_until_ok()
        move(pool)
        until(is_steady, f"the public port after {pool} has moved", 40)
    expose(lab, "remove 27015/udp")
    assert not is_steady() and at_router()["heartbeats"] == 0


def test_connections_in_both_directions_survive_a_move_and_a_power_cut(lab, outbound):
    with closing(Connections(lab, "client", PUBLIC)) as into, closing(Connections(lab, SERVICE_HOST, CLIENT)) as out:
        for _ in range(2):
            for pool in (POOL, "outbound"):
                assert (
                    lab.bgplb("pool", "move", pool, "--to", other(lab.owner(pool)), "--reason", "test").returncode == 0
                )
            time.sleep(2)  # only the servers send now
            assert (into.alive(), out.alive()) == (200, 200)
            lab.wait_until_ok()
        if (owner := lab.owner(POOL)) != lab.owner("outbound"):
            assert lab.bgplb("pool", "move", "outbound", "--to", owner, "--reason", "test").returncode == 0
            lab.wait_until_ok()
        catalog.inject(lab, "power-cut", owner)
        time.sleep(3)
        survivors = into.alive(), out.alive()
        print(f"of 200 inbound and 200 outbound connections, {survivors} survived the power cut")
        assert min(survivors) >= 198
    assert seen_as(lab, "client", PUBLIC) == CLIENT
    catalog.heal(lab, "power-cut", owner)


SEND = f"""
import contextlib, socket, time
steady = socket.socket(type=socket.SOCK_DGRAM)
while True:
    with contextlib.suppress(OSError):
        steady.sendto(b"x", ("{CLIENT}", 9))
    with contextlib.suppress(OSError), socket.socket() as new:
        new.setblocking(False)
        new.connect(("{CLIENT}", 9))
    time.sleep(0.01)
"""
OWNER = "owner"
FAULTS = [
    *((name, OWNER, None) for name in ("nft-flush", "route-flush", "rule-flush", "wireguard-down", "vpn-rules")),
    *((name, OWNER, None) for name in ("firewall", "bird-kill", "bird-freeze", "agent-kill", "agent-freeze")),
    *((name, OWNER, None) for name in ("link-cut", "power-cut")),
    ("one-way-cut", OWNER, "in"),
    ("loss", OWNER, "30"),
    *((name, EDGE, None) for name in ("route-flush", "wireguard-down")),
    *((name, EDGE, None) for name in ("edge-agent-kill", "edge-reboot")),
    ("orchestrator-kill", "orch-1", None),
    ("etcd-kill", "etcd-1", None),
    ("nat-remap", ROUTER, None),
]


def count(lab, host, **matches):
    """Count the packets that arrive at `host`; return a function that reads the counters by name."""
    rules = "".join(f'{match} counter comment "{name}";' for name, match in matches.items())
    lab.run_on(
        host, "nft", f"table ip seen {{ chain first {{ type filter hook prerouting priority -400; {rules} }}; }}"
    )

    def read():
        listed = json.loads(lab.run_on(host, "nft", "-j", "list", "table", "ip", "seen"))["nftables"]
        return {x["rule"]["comment"]: x["rule"]["expr"][-1]["counter"]["packets"] for x in listed if "rule" in x}

    return read


def test_no_packet_of_a_listed_host_leaves_with_another_address_through_faults(lab, outbound):
    ours = "th dport 9"
    at_router = count(lab, ROUTER, leaked=f"ip daddr {CLIENT} {ours}")
    outside = count(lab, "transit", good=f"{ours} ip saddr {PUBLIC}", other=f"{ours} ip saddr != {PUBLIC}")
    lab.start(SERVICE_HOST, Service("send", (sys.executable, "-I", "-S", "-c", SEND)))
    for name, where, value in FAULTS:
        host = lab.owner("outbound") if where == OWNER else where
        catalog.inject(lab, name, host, value)
        time.sleep(2.5)
        if catalog.FAULTS[name].is_persistent:
            catalog.heal(lab, name, host, value)
        before = outside()["good"]
        until(lambda: outside()["good"] > before + 100, f"traffic after {name}", 90)  # noqa: B023
        print(name, host, at_router(), outside(), flush=True)
        assert (at_router()["leaked"], outside()["other"]) == (0, 0), name
