"""Loads the site of site.py with no module loaded, and sends packets through it."""

import re
import socket
import threading
from contextlib import ExitStack, suppress

from bgplb_lab.old_kernel.network import CLIENT, SERVER, SERVICE, Network

from dataplane.nft.owned import OwnedTable
from fsm.numbers import NftTable
from tests.contract.old_kernel.checks import SHARED, expect, loaded_modules, run_all

PUBLIC, PUBLIC_IPV6 = "203.0.113.1", "2001:db8:113::1"
SOURCE, SOURCE_IPV6 = "198.51.100.10", "2001:db8:51::10"
GATEWAYS, GATEWAYS_IPV6 = {"192.168.1.11", "192.168.1.12"}, {"fd00::11", "fd00::12"}
TCP, UDP = socket.SOCK_STREAM, socket.SOCK_DGRAM
SERVED = {
    CLIENT: (7000,),
    SERVICE: (7000, 8000, 8020, 8021, 8022, 8030, 8031, 8040, 9010, 9012),
    "gateway-1": (9051,),
    "gateway-2": (9051,),
}
site = Network(SHARED / "site")
owned: list[tuple[str, OwnedTable]] = []


def in_background(function, *arguments):
    threading.Thread(target=function, args=arguments, daemon=True).start()


def answer(sock, peer, request):
    """Return the peer's address and the own port, padded to the length that the request asks for."""
    return f"{peer[0].removeprefix('::ffff:')} {sock.getsockname()[1]}".encode().ljust(int(request))


def serve_tcp(listener):
    def serve(sock, peer):
        with sock, suppress(OSError):
            while request := sock.recv(99):
                sock.sendall(answer(sock, peer, request))

    while True:
        in_background(serve, *listener.accept())


def serve_udp(sock):
    while True:
        request, peer = sock.recvfrom(9999)
        sock.sendto(answer(sock, peer, request), peer)


def connect(port, kind=TCP, source=SOURCE, target=PUBLIC, host=CLIENT):
    """Return a connected socket, or None. The guest's clock is steady, so a short timeout is safe."""
    with site.on(host):
        sock = socket.socket(socket.AF_INET6 if ":" in target else socket.AF_INET, kind)
    sock.settimeout(2.5)
    sock.bind((source, 0))
    try:
        sock.connect((target, port))
    except OSError:
        return sock.close()
    return sock


def ask(port, kind=TCP, source=SOURCE, target=PUBLIC, host=CLIENT, size=64):
    """Return the address and the port that the service saw, or None without a whole answer."""
    if sock := connect(port, kind, source, target, host):
        with sock, suppress(OSError):
            sock.send(str(size).encode().ljust(size if kind == UDP else 0))
            reply = sock.recv(size) if kind == UDP else sock.makefile("rb").read(size)
            address, seen_port = reply.decode().split()
            return (address, int(seen_port)) if len(reply) == size else None
    return None


def expect_masqueraded(found, port, gateways=GATEWAYS):
    assert found in {(address, port) for address in gateways}, found


def check_the_rules_load_and_bring_their_modules():
    expect({name for name in loaded_modules() if re.match("nf|wireguard", name)}, set())
    site.build()
    expect({"wireguard", "nft_hash", "nft_connlimit", "nft_fib_inet"} - loaded_modules(), set())
    lines = [f"address add {each} dev lo" for each in ("198.51.100.1/24", "172.16.0.1/16", f"{SOURCE_IPV6}/128")]
    site.run(CLIENT, "ip", "-batch", "-", stdin="\n".join([*lines, "route add ::/0 via 2001:db8:113::1"]))
    for host, ports in SERVED.items():
        for port in ports:
            with site.on(host):
                listener = socket.create_server(("::", port), family=socket.AF_INET6, dualstack_ipv6=True)
                datagrams = socket.socket(socket.AF_INET6, UDP)
            datagrams.bind(("::", port))
            in_background(serve_tcp, listener)
            in_background(serve_udp, datagrams)


def check_the_owner_reads_every_table():
    for host in (SERVER, *site.gateways):
        for name in re.findall(r"table (.+)", site.run(host, "nft", "list", "tables")):
            table = OwnedTable(name, site.namespace(host).name, large_sets=name.endswith(NftTable.LISTS))
            table.adopt(content := table.content())
            assert content.chains and content.rules, (host, name)
            owned.append((host, table))
    expect({host for host, _ in owned}, {SERVER, *site.gateways})


def check_tcp_and_udp():
    expect_masqueraded(ask(8000, TCP, size=200_000), 8000)
    expect_masqueraded(ask(8000, UDP), 8000)
    expect(ask(8001), None)


def check_ipv6():
    expect_masqueraded(ask(8000, TCP, SOURCE_IPV6, PUBLIC_IPV6, size=200_000), 8000, GATEWAYS_IPV6)
    expect_masqueraded(ask(8000, UDP, SOURCE_IPV6, PUBLIC_IPV6), 8000, GATEWAYS_IPV6)


def check_datagrams_above_the_tunnels_mtu():
    """The first request and the first reply only teach their senders the path's MTU."""
    expect_masqueraded(next(filter(None, (ask(8000, UDP, size=3000) for _ in range(3))), None), 8000)


def check_a_shifted_range():
    for kind in (TCP, UDP):
        expect_masqueraded(ask(8010, kind), 9010)
        expect_masqueraded(ask(8012, kind), 9012)


def check_allow_and_deny():
    for port in (8020, 8021):
        expect_masqueraded(ask(port), port)
        expect(ask(port, source="198.51.100.7"), None)


def check_a_long_list():
    for denied, between in (("172.16.0.1", "172.16.0.5"), ("172.16.156.59", "172.16.156.60")):
        expect(ask(8022, source=denied), None)
        expect_masqueraded(ask(8022, source=between), 8022)


def check_a_limit_of_open_connections():
    with ExitStack() as stack:
        held = [sock and stack.enter_context(sock) for sock in (connect(8030) for _ in range(6))]
        expect([bool(sock) for sock in held], 5 * [True] + [False])
        expect_masqueraded(ask(8030, source="198.51.100.11"), 8030)


def check_a_limit_of_new_connections():
    admitted = next((count for count in range(20) if not ask(8031)), None)
    assert admitted and admitted >= 3, admitted
    expect_masqueraded(ask(8031, source="198.51.100.11"), 8031)


def check_spread():
    first, again = ([ask(8040, source=f"198.51.100.{number}") for number in range(20, 44)] for _ in range(2))
    expect(set(first), {(address, 8040) for address in GATEWAYS})
    expect(again, first)


def check_a_chosen_gateway():
    expect(ask(8070), ("192.168.1.12", 8000))


def check_a_backup_backend():
    expect_masqueraded(ask(8060), 7000)


def check_a_service_on_the_gateway():
    expect([ask(8051, kind) for kind in (TCP, UDP)], 2 * [(SOURCE, 9051)])


def check_the_clients_address_is_kept():
    for source, target in ((SOURCE, PUBLIC), (SOURCE_IPV6, PUBLIC_IPV6)):
        expect([ask(7000, kind, source, target) for kind in (TCP, UDP)], 2 * [(source, 7000)])


def check_outbound():
    expect([ask(7000, kind, "192.168.1.20", "203.0.113.2", SERVICE) for kind in (TCP, UDP)], 2 * [(PUBLIC, 7000)])


def check_the_traffic_counters_count():
    def counted(hosts):
        tables = [(host, table.name) for host, table in owned if host in hosts and NftTable.LISTS not in table.name]
        listings = (site.run(host, "nft", f"list table {name}") for host, name in tables)
        return sum(map(int, re.findall(r"packets (\d+) bytes", "".join(listings))))

    before = counted([SERVER]), counted(site.gateways)
    assert ask(8000, UDP)
    assert counted([SERVER]) > before[0] and counted(site.gateways) > before[1]


async def check_traffic_is_no_drift():
    assert owned
    expect([(host, table.name) for host, table in owned if not await table.is_applied()], [])


async def check_the_owner_sees_a_flush_of_each_table():
    assert owned
    for host, table in owned:
        site.run(host, "nft", f"flush table {table.name}")
        assert await table.has_drifted(), (host, table.name)


if __name__ == "__main__":
    run_all(globals())
