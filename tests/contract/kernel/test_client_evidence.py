"""What counts as an answer to a client, as a firewall's rejection, and as a live host, with real packets."""

import asyncio
import socket
from contextlib import ExitStack, suppress
from math import inf

import pytest

from dataplane.host.namespace import in_namespace
from dataplane.nft.path_table import answered_addresses
from dataplane.probe.connect import handshake
from dataplane.probe.forwards import ForwardProbe
from dataplane.probe.service import Reach, run_check
from fsm.records import HealthCheck
from fsm.records.forwarding import Forward
from orchestrator.gateway.client_evidence import read_activity, read_closed_ports, read_waiting
from orchestrator.gateway.session_audit import SessionAudit
from tests.contract.kernel.forward_path import SERVICES, forward_path
from tests.support.etcd.clocks import VirtualClock

PODS = "10.10.0.2", "fd10::2"
pytestmark = [
    pytest.mark.slow,
    pytest.mark.parametrize(("public", "pod"), list(zip(SERVICES, PODS, strict=True)), ids=["ipv4", "ipv6"]),
]


@pytest.fixture
async def site(make_namespace, public, pod):
    """Port 80 of the public address leads to port 8080 of the pod."""
    async with forward_path(make_namespace) as made:
        ip, to = ("ip6", f"[{pod}]") if ":" in pod else ("ip", pod)
        for protocol in ("tcp", "udp"):
            rule = f"{ip} daddr {public} {protocol} dport 80 dnat {ip} to {to}:8080"
            made.run("gateway", f"nft 'add rule inet service c {rule}'")
        yield made


def socket_on(site, host, address, protocol):
    with in_namespace(site.hosts[host]):
        kind = socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM
        sock = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind)
    sock.settimeout(20)
    return sock


@pytest.mark.parametrize("protocol", ["tcp", "udp"])
async def test_only_a_reply_of_the_service_to_a_client_is_recorded(site, public, pod, protocol):
    async def recorded():
        found = (await read_activity(site.hosts["gateway"])).get((public, protocol), {}).get(80)
        assert not found or all(age_s == inf or 0 <= age_s < 100 for age_s in found)
        return {name for name, age_s in found._asdict().items() if age_s < inf} if found else set()

    def exchange(host, server, reply=b"!"):
        with socket_on(site, host, public, protocol) as client:
            client.connect((public, 80))
            client.send(b"?")
            if server and protocol == "udp":
                server.sendto(reply, server.recvfrom(9)[1])
            elif server:
                with server.accept()[0] as accepted:
                    accepted.recv(9)
                    accepted.send(reply)
            assert client.recv(9) == reply

    with pytest.raises(ConnectionRefusedError):
        exchange("client", None)
    with socket_on(site, "pod", pod, protocol) as server:
        server.bind((pod, 8080))
        with suppress(OSError):  # UDP
            server.listen()
        exchange("probe", server)
        assert await recorded() == set(), "a reset or ICMP error, and our own check"
        exchange("client", server, b"")
        assert await recorded() == {"answered_s"}
        exchange("client", server)
        assert await recorded() == {"answered_s", "requested_s", *(["sent_data_s"] if protocol == "tcp" else [])}
    site.run("gateway", "nft flush ruleset")
    assert await recorded() == set()


@pytest.mark.parametrize("timestamps", [0, 1])
async def test_replies_that_begin_like_http_or_tls_are_recorded(site, public, pod, timestamps):
    site.run("client", f"sysctl -q net.ipv4.tcp_timestamps={timestamps}")
    seen = []
    with socket_on(site, "pod", pod, "tcp") as server, socket_on(site, "client", public, "tcp") as client:
        server.bind((pod, 8080))
        server.listen()
        client.connect((public, 80))
        client.send(b"HTTP")
        with server.accept()[0] as accepted:
            for reply in (b"220 HTTP", b"HTTP/1.1 502", b"\x16\x03\x03\0"):
                accepted.send(reply)
                client.recv(99)
                found = (await read_activity(site.hosts["gateway"]))[public, "tcp"][80]
                seen.append((found.sent_http_s < inf, found.sent_tls_s < inf))
    assert seen == [(False, False), (True, False), (True, True)]


async def test_clients_count_as_waiting_but_scans_checks_and_idle_sessions_do_not(site, public, pod):
    async def waiting(silent_s=60):
        return len((await read_waiting(public, 80, silent_s, site.hosts["gateway"])).clients)

    site.listen("pod", 8080)
    with ExitStack() as stack:
        check, patient, gone = (
            stack.enter_context(socket_on(site, host, public, "tcp")) for host in ("probe", "client", "client")
        )
        check.connect((public, 80))
        await handshake(public, 80, 20, namespace=site.hosts["client"])
        stack.enter_context(socket_on(site, "client", public, "tcp")).connect((public, 443))
        assert await waiting() == 0
        patient.connect((public, 80))
        assert (await waiting(), await waiting(silent_s=1)) == (1, 0)
        gone.connect((public, 80))
        gone.close()
        assert (await waiting(), await waiting(silent_s=1)) == (2, 0)


@pytest.mark.parametrize(("masqueraded", "holds_one"), [(True, False), (True, True), (False, False)])
async def test_clients_that_are_closed_at_once_count_too(site, public, pod, masqueraded, holds_one):
    if masqueraded:
        site.run("gateway", "nft 'table inet out { chain c { type nat hook postrouting priority 0; masquerade; }; }'")
    with socket_on(site, "pod", pod, "tcp") as server, socket_on(site, "client", public, "tcp") as held:
        server.bind((pod, 8080))
        server.listen()
        with socket_on(site, "client", public, "tcp") as client:
            client.connect((public, 80))
            server.accept()[0].close()
            assert client.recv(9) == b""
        if holds_one:
            held.connect((public, 80))
        found = await read_waiting(public, 80, 60, site.hosts["gateway"])
    assert (len(found.clients), found.may_be_selective) == (1 + holds_one, holds_one or not masqueraded)


@pytest.mark.parametrize("case", ["masqueraded", "seen by the host", "banned on the gateway"])
async def test_a_closed_udp_port_is_recorded_only_if_the_check_shares_its_clients_errors(site, public, pod, case):
    if case != "seen by the host":
        site.run("gateway", "nft 'table inet out { chain c { type nat hook postrouting priority 0; masquerade; }; }'")
    with socket_on(site, "client", public, "udp") as client:
        client.connect((public, 80))
        with socket_on(site, "pod", pod, "udp") as server:
            server.bind((pod, 8080))
            client.send(b"?")
            server.recv(9)
        if case == "banned on the gateway":
            site.filter("gateway", "udp dport 8080 reject")
            site.run("gateway", "ip route replace default via 10.77.0.1; ip route replace ::/0 via fd77::1")
        assert await read_closed_ports(site.hosts["gateway"]) == {}
        client.send(b"?")
        with pytest.raises(ConnectionRefusedError):
            client.recv(9)
    recorded = {pod: {8080: pytest.approx(0, abs=9)}} if case == "masqueraded" else {}
    assert await read_closed_ports(site.hosts["gateway"]) == recorded


async def test_checks_tell_a_firewalls_rejection_from_a_closed_port(site, public, pod):
    async def reaches():
        forwards = (Forward(public, "tcp", 80, 80, pod, 8080, check=check) for check in ("EveryPort", "Connect"))
        checks = [ForwardProbe(each, site.hosts["probe"], asyncio.Semaphore()).run(20) for each in forwards]
        checks.append(run_check(HealthCheck(public, 80, "/"), site.hosts["probe"], 20))
        return {each.reach for each in await asyncio.gather(*checks)}

    assert await reaches() == {Reach.RESET}
    site.filter("pod", "tcp dport 8080 reject", "input")
    assert await reaches() == {Reach.REJECTED}


async def test_a_host_that_drops_ping_is_checked_without_a_packet_to_its_ports(site, public, pod):
    async def reach(address, protocol="tcp"):
        forward = Forward(public, protocol, 80, 80, address, 8080, check="Host")
        with in_namespace(site.hosts["gateway"]):
            return (await ForwardProbe(forward, site.hosts["probe"], asyncio.Semaphore()).run(0.9)).reach

    rules = (
        "icmp type echo-request drop; icmpv6 type echo-request drop; meta l4proto { tcp, udp } th dport 8080 counter"
    )
    site.filter("pod", rules, "input")
    assert await reach(pod) is await reach(pod, "udp") is Reach.HOST
    assert "packets 0 " in site.run("pod", "nft list table inet fw")
    routed = "fd11::9" if ":" in pod else "10.11.0.9"
    site.run("gateway", f"ip route add {routed} via {pod}")
    assert await reach(routed) is Reach.UNKNOWN
    site.run("pod", "ip address flush dev eth0")
    assert [await reach(pod) for _ in range(3)][-1] is Reach.NOTHING, "the neighbour cache still has it"


async def test_the_session_audit_does_not_keep_asking_a_backend_that_rejects(site, public, pod, monkeypatch):
    monkeypatch.setattr("orchestrator.gateway.session_audit.PROBE_TIMEOUT_S", 20)
    site.run("gateway", "nft 'table inet out { chain c { type nat hook postrouting priority 0; masquerade; }; }'")
    site.filter("pod", "tcp sport 65535 counter; tcp dport 8080 reject", "input")
    assert site.connect([public], [80]) == 0
    clock, seen = VirtualClock(), set()
    audit = SessionAudit(None, clock, 0, site.hosts["gateway"])
    for _ in range(3):
        await audit.test_unanswered({f"{pod[:-1]}1": 0.0})
        seen.add(site.run("pod", "nft list table inet fw"))
        await clock.advance(30)
    assert len(seen) == 1 and "packets 0 " not in seen.pop()


async def test_an_edge_counts_answers_to_clients_but_not_to_its_own_probe(site, public, pod):
    site.run("edge", "nft 'flush set inet bgplb_path known4; flush set inet bgplb_path known6'")
    with socket_on(site, "pod", pod, "tcp") as server:
        server.bind((pod, 8080))
        server.listen()
        await handshake(public, 80, 20, namespace=site.hosts["edge"], device="bgplb-g0")
        assert answered_addresses(site.hosts["edge"]) == {}
        await handshake(public, 80, 20, namespace=site.hosts["client"])
    assert answered_addresses(site.hosts["edge"]) == {public: pytest.approx(0, abs=100)}
