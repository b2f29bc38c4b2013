"""The translation log of real sync processes, with the kernel's own translations and events."""

import os
import signal
import socket
import struct
import time
from contextlib import contextmanager
from ipaddress import ip_address

import pytest
from bgplb_lab import control

from dataplane.sync.control import TranslationLogConfig
from dataplane.sync.log_lookup import Query, lookup
from dataplane.sync.log_recorder import STALLED
from tests.contract.kernel.sync_gateways import PORT, PUBLIC, PUBLIC_IPV6, SERVER, SERVER_IPV6, two_gateways
from tests.support.kernel.namespaces import inside, socket_in
from tests.support.waiting import until

pytestmark = pytest.mark.root
TENANT = "team-a/internet vpc-1/lan node-1"
CLOSED_PORT = PORT + 1


def now_ms():
    return time.time_ns() // 1_000_000


def with_log(gateways, name):
    holders = {"10.0.0.10/32": TENANT, "fd00::10/128": TENANT}
    log = TranslationLogConfig(str(gateways.folders[name] / "log"), 1 << 20, 3600, (PUBLIC, PUBLIC_IPV6), holders)
    gateways.configure(name, log=log, active=log.addresses if name == gateways.names[0] else ())


@pytest.fixture
def gateways(make_namespace, tmp_path):
    """Both keep a log, and the first one serves."""
    with contextmanager(two_gateways)(make_namespace, tmp_path, with_log) as made:
        for name in made.names:
            made.wait_in_sync(name)
        yield made


def ask(gateways, name, start_ms, end_ms=None, address=PUBLIC, **options):
    query = Query(ip_address(address), start_ms, end_ms or now_ms(), **options)
    return lookup(gateways.folders[name] / "log", query)


def wait_for_matches(gateways, name, start_ms, accept=bool, **options):
    def matches():
        answer = ask(gateways, name, start_ms, **options)
        return answer.matches if answer is not None and accept(answer.matches) else None

    return control.wait_for(f"the log of {name} to have {options}", matches, 20.0)


def client_socket(gateways, *kind):
    made = socket_in(gateways.client, *kind)
    made.settimeout(10)
    return made


def test_standby_answers_for_a_dead_owner(gateways):
    one, other = gateways.names
    start_ms = now_ms()
    with client_socket(gateways) as ipv4, client_socket(gateways, socket.AF_INET6) as ipv6:
        ipv4.connect((SERVER, PORT))
        ipv6.connect((SERVER_IPV6, PORT))
        until(gateways.tables_match, "the replicas", 20.0)
        ports = {ip_address(reply[2]): int.from_bytes(reply[3]) for reply, _ in gateways.table(one).values()}
        gateways.power_off(one)
        gateways.serve(other)
        moved_ms = now_ms()
        for address, port in ports.items():
            (match,) = wait_for_matches(gateways, other, moved_ms, address=address, port=port)
            own = ipv4 if address.version == 4 else ipv6
            assert (match.translation.inner, match.translation.inner_port) == own.getsockname()[:2]
            assert (match.holders, match.translation.end_ms) == ((TENANT,), 0)
            assert start_ms <= match.translation.start_ms <= moved_ms
        assert len(ports) == 2
        assert inside(other, "conntrack", "-F").returncode == 0
        wait_for_matches(gateways, other, start_ms, lambda found: found and found[0].translation.end_ms)


@pytest.mark.slow
def test_refused_connections_reach_both_logs_although_their_events_are_merged(gateways):
    start_ms, process, ports = now_ms(), gateways.process(gateways.names[0]), set()
    os.kill(process, signal.SIGSTOP)
    try:
        for port in range(30_000, 30_020):
            with client_socket(gateways) as scanner, pytest.raises(ConnectionRefusedError):
                scanner.bind(("10.0.0.10", port))
                ports.add(port)
                scanner.connect((SERVER, CLOSED_PORT))
    finally:
        os.kill(process, signal.SIGCONT)
    for name in gateways.names:
        matches = wait_for_matches(gateways, name, start_ms, lambda found: len(found) >= len(ports))
        assert sorted(each.translation.inner_port for each in matches) == sorted(ports)
        assert all(each.translation.start_ms == each.translation.end_ms for each in matches)


@pytest.mark.slow
def test_owner_logs_icmp_and_protocols_without_ports_and_finds_them_again_after_a_restart(gateways):
    one, _ = gateways.names
    for rule in (f"meta l4proto icmp snat ip to {PUBLIC}:7", f"snat ip to {PUBLIC}"):
        assert inside(one, "nft", f"add rule inet t out ip saddr 10.0.0.0/24 {rule}").returncode == 0
    start_ms, experimental = now_ms(), 253
    for protocol in (socket.IPPROTO_ICMP, experimental):
        with client_socket(gateways, socket.AF_INET, socket.SOCK_RAW, protocol) as raw:
            raw.sendto(struct.pack("!BBHHH", 8, 0, 0xFFFF - 0x0800 - 99, 99, 0), (SERVER, 0))

    def logged(since_ms):
        matches = wait_for_matches(gateways, one, since_ms, lambda found: len(found) == 2)
        return {(m.translation.protocol, m.translation.port, m.translation.inner_port, *m.holders) for m in matches}

    expected = {(socket.IPPROTO_ICMP, 7, 99, TENANT), (experimental, 0, 0, TENANT)}
    assert logged(start_ms) == expected
    gateways.kill(one)
    restarted_ms = now_ms()
    gateways.start(one)
    assert logged(restarted_ms) == expected


@pytest.mark.slow
def test_stall_is_a_gap_and_the_scan_finds_what_began_in_it(gateways):
    one, _ = gateways.names
    process = gateways.process(one)
    with client_socket(gateways) as link:
        os.kill(process, signal.SIGSTOP)
        try:
            start_ms = now_ms()
            link.connect((SERVER, PORT))
            time.sleep(3.5)  # the stall
        finally:
            os.kill(process, signal.SIGCONT)
        assert [each.holders for each in wait_for_matches(gateways, one, start_ms)] == [(TENANT,)]
    assert [gap.reason for gap in ask(gateways, one, start_ms + 3000, start_ms + 3100).gaps] == [STALLED]


@pytest.mark.slow
async def test_sync_goes_on_while_the_log_cannot_be_written(gateways):
    one, other = gateways.names
    for name in gateways.names:
        folder = gateways.folders[name] / "log"
        until(lambda name=name: gateways.status(name)["log_oldest_ms"], "the first file", 20.0)
        folder.rename(folder.with_name("moved"))
        folder.touch()
    found = await gateways.run_workload(10, lambda: gateways.serve(other))
    assert (found["connections"], found["reset"], found["hung"]) == (20, 0, 0)
    assert "/log: " in until(lambda: gateways.status(one)["log_error"], "the error", 20.0)
