"""An edge whose operator has a flowtable, with two links to a service. The guest's own namespace is the edge."""

import socket
import subprocess
import time
from contextlib import suppress
from ipaddress import ip_address

from dataplane.conntrack import query, wire
from dataplane.host.namespace import in_namespace
from dataplane.nft import inventory
from dataplane.sync import liveness
from tests.contract.old_kernel.checks import expect, run_all

CLIENT, PUBLIC, POOL, OTHER_POOL, PORT, MARK = "203.0.113.2", "203.0.113.1", "10.79.0.1", "10.79.0.2", 7000, 0x200_0000
MODULES = "veth nft_chain_nat nft_ct nft_nat nft_flow_offload nf_flow_table_inet nf_conntrack_netlink"
NETWORK = {
    "": f"""netns add client
        netns add service
        link add up0 up type veth peer up0 netns client
        link add g0 up type veth peer g0 netns service
        link add g1 up type veth peer g1 netns service
        address add {PUBLIC}/30 dev up0
        address add 10.77.0.0/31 dev g0
        address add 10.77.1.0/31 dev g1
        route add 10.79.0.0/24 via 10.77.0.1""",
    "client": f"""link set up0 up
        address add {CLIENT}/30 dev up0
        route add default via {PUBLIC}""",
    "service": f"""link set lo up
        link set g0 up
        link set g1 up
        address add 10.77.0.1/31 dev g0
        address add 10.77.1.1/31 dev g1
        address add {POOL} dev lo
        address add {OTHER_POOL} dev lo
        route add default via 10.77.0.0
        route add default via 10.77.1.0 metric 1""",
}
NAT = f"""table ip nat {{
    chain in {{ type nat hook prerouting priority -100; ip daddr {PUBLIC} ct mark set {MARK} dnat to {POOL}; }}
    chain out {{ type nat hook postrouting priority 100; ip saddr {POOL} snat to {PUBLIC} fully-random; }}
}}"""
FLOWTABLE = """table inet operator {
    flowtable fast { hook ingress priority 0; devices = { up0, g0, g1 }; }
    chain forward { type filter hook forward priority 0; flow add @fast; }
}"""
flows = {}
"""By name, the socket of the client and that of the service."""


def run(*argv, text=""):
    subprocess.run(argv, input=text + "\n", text=True, check=True)


def ip(host, text):
    run("ip", *(("-netns", host) if host else ()), "-batch", "-", text=text)


def bound(host, kind, address, port=0):
    with in_namespace(host):
        sock = socket.socket(type=kind)
    sock.settimeout(5)
    sock.bind((address, port))
    return sock


def open_flow(kind, source, target, public):
    near, far = bound(source[0], kind, source[1]), bound(target[0], kind, target[1], PORT)
    if kind == socket.SOCK_STREAM:
        far.listen()
        near.connect((public, PORT))
        return near, far.accept()[0]
    near.connect((public, PORT))
    near.send(b"x")
    far.connect(far.recvfrom(1)[1])  # so a datagram with another translation is refused
    return near, far


def delivers(sender, receiver, timeout_s):
    receiver.settimeout(timeout_s)
    sender.send(b"x")
    with suppress(TimeoutError):
        return bool(receiver.recv(99))
    return False


def entries():
    found = query.entries(wire.CONFIRMED, wire.CONFIRMED)
    return {(flow.key, flow.translated, flow.mark): flow for flow in found}


def is_of_the_pool(flow):
    return ip_address(POOL).packed in (flow.source, flow.answering)


def check_only_a_flowtable_is_found():
    run("modprobe", "--all", *MODULES.split())
    for host, commands in NETWORK.items():
        ip(host, commands)
    run("sysctl", "-q", "net.ipv4.ip_forward=1")
    run("nft", "-f", "-", text=NAT)
    expect(inventory.has_flowtable(), False)
    run("nft", "-f", "-", text=FLOWTABLE)
    expect(inventory.has_flowtable(), True)


def check_offloaded_flows_count_as_open():
    client, pool = ("client", CLIENT), ("service", POOL)
    flows["UDP"] = open_flow(socket.SOCK_DGRAM, client, pool, PUBLIC)
    flows["TCP"] = open_flow(socket.SOCK_STREAM, client, pool, PUBLIC)
    flows["outbound"] = open_flow(socket.SOCK_DGRAM, pool, client, CLIENT)[::-1]
    flows["other pool"] = open_flow(socket.SOCK_DGRAM, client, ("service", OTHER_POOL), OTHER_POOL)
    for outside, inside in list(flows.values()) * 3:
        assert delivers(outside, inside, 1) and delivers(inside, outside, 1)
    is_open = liveness.open_test()
    expect([bool(flow.status & wire.OFFLOADED) and is_open(flow) for flow in entries().values()], [True] * len(flows))


def check_the_kernel_keeps_them_on_a_dead_link():
    ip("service", "link set g0 down")
    ip("", "route replace 10.79.0.0/24 via 10.77.1.1")
    time.sleep(1.5)
    expect([name for name, flow in flows.items() if delivers(*flow, 0.1)], [])


def check_released_flows_take_the_new_route_and_keep_their_translation_and_mark():
    before = entries().keys()
    expect(liveness.end_offload(is_of_the_pool), 3)
    expect(entries().keys(), before)
    time.sleep(1.2)
    working = [name for name, (a, b) in flows.items() if delivers(a, b, 5 if name == "TCP" else 0.1)]
    expect(working, ["UDP", "TCP", "outbound"])
    assert all(delivers(*flows[name][::-1], 1) for name in working)


def check_they_are_offloaded_again():
    expect([bool(flow.status & wire.OFFLOADED) for flow in entries().values() if is_of_the_pool(flow)], [True] * 3)


if __name__ == "__main__":
    run_all(globals())
