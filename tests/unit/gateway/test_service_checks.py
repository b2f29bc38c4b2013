"""Health checks against real sockets, and how their attempts become a result."""

import asyncio
import os
import socket
import ssl
from dataclasses import replace
from datetime import UTC, datetime
from itertools import pairwise

import pytest
from cryptography.x509 import DNSName

from dataplane.probe import kube_proxy, service
from dataplane.probe.forwards import ForwardProbe
from dataplane.probe.service import CheckResult, attempt, path_error
from fsm.records import HealthCheck, NodePool
from fsm.records.forwarding import Forward, digest
from orchestrator.agent.validation import check_pool
from orchestrator.gateway import service_checks
from orchestrator.gateway.service_checks import ForwardCheck, ServiceChecks
from orchestrator.pki.authority import Authority
from tests.support.etcd.clocks import VirtualClock

HINTS = b"HTTP/1.1 103 Early Hints\r\nLink: </style.css>; rel=preload\r\n\r\n"


@pytest.mark.parametrize(
    ("response", "error"),
    [
        (b"HTTP/1.1 200 OK\r\n\r\n", ""),
        (b"HTTP/1.0 302 Found\r\n\r\n", ""),
        (b"HTTP/1.1 503 \x1b[31m\r\n\r\n", "HTTP status 503"),
        (HINTS * 2 + b"HTTP/1.1 200 OK\r\n\r\n", ""),
        (HINTS + b"HTTP/1.1 500 Oops\r\n\r\n", "HTTP status 500"),
        (HINTS * 50, "HTTP status 103"),
        (b"SSH-2.0-server\r\n", "the response is not HTTP"),
        (b"x" * 100_000, "the response is not HTTP"),
        (b"", "closed without a response"),
        (None, "no HTTP response in time"),
    ],
    ids=["200", "302", "503", "hints, 200", "hints, 500", "only hints", "ssh", "endless", "closed", "silent"],
)
async def test_http_check_sends_the_request_and_judges_the_response(response, error):
    requests, done = [], asyncio.Event()

    async def serve(reader, writer):
        requests.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(await reader.read() if response is None else response)
        writer.close()
        done.set()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        check = HealthCheck("127.0.0.1", port, "/healthz?a=1", "www.example.com")
        assert await attempt(check, None, 1 if response is None else 20) == (error and f"127.0.0.1:{port}: {error}")
        await done.wait()
    assert requests[0].startswith(b"GET /healthz?a=1 HTTP/1.1\r\nHost: www.example.com\r\n")


@pytest.mark.parametrize(
    ("host", "verify", "trusted", "error"),
    [
        ("www.example.com:8443", False, False, ""),
        ("", False, False, ""),
        ("www.example.com", True, True, ""),
        ("www.example.com", True, False, "invalid certificate: unable to get local issuer certificate"),
        ("other.example.com", True, True, "invalid certificate: Hostname mismatch"),
        ("www..example.com", False, False, "the host is not a valid TLS server name"),
    ],
)
async def test_https_check_sends_sni_and_verifies_the_certificate(tmp_path, monkeypatch, host, verify, trusted, error):
    authority, names, requests = Authority("site", datetime.now(UTC), 1), [], []
    for name, text in authority.issue("web", "server", [DNSName("www.example.com")]).items():
        (tmp_path / name).write_text(text)
    (tmp_path / "ca.crt").write_text(authority.pem)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.crt") if trusted else os.devnull)
    monkeypatch.setattr(service, "_tls_context", service._tls_context.__wrapped__)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server.pem", tmp_path / "server.key")
    context.sni_callback = lambda _socket, name, _context: names.append(name)

    async def serve(reader, writer):
        requests.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0, ssl=context) as server:
        port = server.sockets[0].getsockname()[1]
        check = HealthCheck("127.0.0.1", port, "/", host, tls=True, verify_certificate=verify)
        found = (await attempt(check, None, 20)).partition(": ")[2]
    assert found.startswith(error) and bool(found) == bool(error)
    if not error:
        assert names == [host.partition(":")[0] or None]
        assert f"Host: {host or f'127.0.0.1:{port}'}".encode() in requests[0]


@pytest.mark.parametrize(
    ("reply", "error"),
    [
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "TLS failed"),
        (b"", "connection reset"),
        (None, "no TLS handshake in time"),
    ],
)
async def test_https_check_fails_on_a_port_without_tls(reply, error):
    closed = asyncio.Event()

    async def serve(reader, writer):
        await reader.read(4096)
        writer.write(await reader.read() if reply is None else reply)
        writer.close()
        closed.set()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        check = HealthCheck("127.0.0.1", server.sockets[0].getsockname()[1], "/", tls=True)
        assert error in await attempt(check, None, 1 if reply is None else 20)
        await closed.wait()


async def test_tcp_check_passes_only_on_a_listening_port():
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0) as server:
        check = HealthCheck("127.0.0.1", server.sockets[0].getsockname()[1])
        assert await attempt(check, None, 20) == ""
        assert "no-such-namespace" in await attempt(check, "no-such-namespace", 20)
    assert (await attempt(check, None, 20)).endswith("connection refused")


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
async def test_tcp_checks_are_never_accepted_by_the_server_application(address):
    with socket.create_server((address, 0), family=socket.AF_INET6 if ":" in address else socket.AF_INET) as server:
        port = server.getsockname()[1]
        assert await attempt(HealthCheck(address, port), None, 20) == ""
        assert await path_error(address, port, address, None, 20) == 0
        for check in ("EveryPort", "Host"):
            forward = Forward(address, "tcp", port, port, address, port, check=check)
            assert await ForwardProbe(forward, None, asyncio.Semaphore()).attempt(20) == ""
        with socket.create_connection((address, port)) as client:
            first, peer = server.accept()
            first.close()
            assert peer == client.getsockname()


class NoWait:
    def now(self):
        return 0.0

    async def sleep(self, seconds):
        await asyncio.sleep(0)


async def test_health_check_needs_three_equal_results_and_resets_when_removed(monkeypatch):
    script, before, done = iter(["", "", "", "x", "x", "x", "", "", "", "x", *[""] * 26]), [], asyncio.Event()

    async def scripted(*_):
        before.append(checks.result("web")[0][0])
        if (error := next(script, None)) is None:
            done.set()
            await asyncio.Event().wait()
        return CheckResult(error)

    monkeypatch.setattr(service_checks, "run_check", scripted)
    checks = ServiceChecks(NoWait(), None, lambda _: None)
    checks.configure({"web": HealthCheck("192.0.2.10", 80)})
    await done.wait()
    await checks.close()
    assert "".join(before) == "uuupddfddp" + "d" * 26 + "p", "after a second breakdown, until the first is forgotten"
    assert checks.result("web") == ("unknown", "")


@pytest.mark.parametrize(
    "check",
    [
        HealthCheck("10.0.0.1", 80),
        HealthCheck("www.example.com", 80),
        HealthCheck("192.0.2.1", 0),
        HealthCheck("192.0.2.1", 80, "/\r\nX: y"),
        HealthCheck("192.0.2.1", 80, interval_s=0),
    ],
)
def test_agent_rejects_an_invalid_health_check(check):
    with pytest.raises(ValueError):
        check_pool(NodePool(("192.0.2.0/26",), False, 1, health_check=check))


async def test_port_range_health_check_finds_a_closed_port_and_fails_until_it_reopens(monkeypatch):
    closed, tried = {1090}, []

    async def port(_self, number, _timeout_s, _handover):
        tried.append(number)
        return CheckResult("refused" if number in closed else "")

    monkeypatch.setattr(ForwardProbe, "_check_port", port)
    probe = ForwardProbe(Forward("10.79.0.1", "tcp", 1000, 1099, "192.0.2.1", 2000), None, asyncio.Semaphore())
    assert [await probe.attempt(1) for _ in range(3)] == 3 * ["192.0.2.1:2090/tcp: refused"]
    closed.clear()
    tried.clear()
    assert (await probe.attempt(1), set(tried)) == ("", set(range(1000, 1100)))
    closed.add(1099)
    assert [bool(await probe.attempt(1)) for _ in range(6)] == 3 * [False] + 3 * [True]


async def test_a_silent_udp_port_passes_only_if_no_reply_is_required():
    async def error(timeout_s, **settings):
        forward = Forward("127.0.0.1", "udp", port, port, "127.0.0.1", port, **settings)
        return (await ForwardProbe(forward, None, asyncio.Semaphore()).attempt(timeout_s)).partition(": ")[2]

    with socket.socket(type=socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        port = silent.getsockname()[1]
        assert (await error(3), await error(0.1, udp_request="00")) == ("", "no reply")
    assert (await error(30), await error(30, check="Host")) == ("port unreachable", "")


@pytest.mark.parametrize(
    "wrong", [{"address": "10.0.0.1"}, {"protocol": "sctp"}, {"end_port": 79}, {"to": "fd00::1"}, {"to_port": 65535}]
)
def test_agent_rejects_a_pool_with_an_invalid_port_forward(wrong):
    good = Forward("192.0.2.1", "tcp", 80, 81, "", 80)
    check_pool(NodePool(("192.0.2.0/26",), False, 1, forwards=(good,)))
    with pytest.raises(ValueError):
        check_pool(NodePool(("192.0.2.0/26",), False, 1, forwards=(replace(good, **wrong),)))


@pytest.mark.parametrize(
    ("bound", "address"), [("127.0.0.1", "127.0.0.1"), ("::ffff:127.0.0.1", "127.0.0.1"), ("::1", "::1")]
)
async def test_local_socket_check_fails_while_the_accept_queue_is_stuck(bound, address):
    async def failures(count):
        return [bool(await probe.attempt(20)) for _ in range(count)]

    with socket.socket(socket.AF_INET6 if ":" in bound else socket.AF_INET) as server:
        server.bind((bound, 0))
        server.listen()
        port = server.getsockname()[1]
        probe = ForwardProbe(Forward(address, "tcp", port, port, address, port), None, asyncio.Semaphore(), local=True)
        assert await failures(5) == 5 * [False]
        with socket.create_connection((address, port)), socket.create_connection((address, port)):
            assert await failures(4) == [False, False, True, True]
            with server.accept()[0]:
                assert await failures(5) == 5 * [False], "it serves one client at a time"


async def test_health_check_types_host_and_none_send_no_packet_to_a_udp_service():
    with socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as server:
        server.bind(("127.0.0.1", 0))
        port = server.getsockname()[1]
        for check in ("Host", "None"):
            forward = Forward("127.0.0.1", "udp", port, port, "127.0.0.1", port, check=check)
            assert await ForwardProbe(forward, None, asyncio.Semaphore()).attempt(3) == ""
        with pytest.raises(BlockingIOError):
            server.recv(1)


async def test_port_forward_health_checks_start_fast_and_then_use_their_own_intervals(monkeypatch):
    clock, times = VirtualClock(), {80: [], 22: []}

    async def port(_self, number, _timeout_s, _handover):
        times[number].append(clock.now())
        return CheckResult("refused" if number == 22 and len(times[22]) > 3 else "")

    monkeypatch.setattr(ForwardProbe, "_check_port", port)
    changes = []
    checks = ServiceChecks(clock, None, lambda pool: changes.append((checks.result(pool)[0], clock.now())))
    forwards = [Forward("10.79.0.1", "tcp", n, n, "192.0.2.1", n, check_interval_s=s) for n, s in ((80, 2), (22, 30))]
    checks.configure({"web": ForwardCheck(tuple(forwards), "")})
    await clock.advance(100)
    await checks.close()
    start = times[22][0]
    assert [round(at - start) for at in times[22]] == [0, 2, 4, 34, 64, 94]
    assert len(times[80]) == 50
    assert [(state, round(at - start)) for state, at in changes] == [("passing", 4), ("doubtful", 34), ("failing", 94)]


@pytest.mark.parametrize(
    ("earlier", "pools", "error", "took_s"),
    [
        ({}, 1, "", 0.2),
        ({"digest": "old"}, 1, "", 0.2),
        ({}, 1, "refused", 4),
        ({"unresolved": frozenset({(None, "")})}, 1, "", 4),
        ({}, service_checks.MAX_QUICK + 1, "", 4),
    ],
    ids=["new", "changed", "failing", "new only here", "many"],
)
async def test_only_a_working_forward_that_is_new_to_all_gateways_passes_at_once(
    monkeypatch, earlier, pools, error, took_s
):
    clock, times, results = VirtualClock(), [], []

    async def port(_self, number, _timeout_s, _handover):
        times.extend([clock.now()] * (number == 22))
        return CheckResult(error)

    def check(number):
        return ForwardCheck((Forward("10.79.0.1", "tcp", number, number, "192.0.2.1", number),), "new")

    monkeypatch.setattr(ForwardProbe, "_check_port", port)
    checks = ServiceChecks(clock, None, lambda pool: results.extend([clock.now()] * (pool == "22")))
    checks.configure({"22": replace(check(22), **earlier)} if earlier else {})
    checks.configure({str(number): check(number) for number in range(22, 22 + pools)})
    await clock.advance(9)
    await checks.close()
    assert results[0] - times[0] == pytest.approx(took_s)
    assert times[3] - times[2] > 1.99


async def test_many_checks_run_in_batches_and_keep_their_interval(monkeypatch):
    clock, times = VirtualClock(), {}

    async def port(_self, number, _timeout_s, _handover):
        times.setdefault(number, []).append(clock.now())
        return CheckResult("")

    monkeypatch.setattr(ForwardProbe, "_check_port", port)
    checks = ServiceChecks(clock, None, lambda _: None)
    forwards = [Forward("10.79.0.1", "tcp", number, number, "192.0.2.1", number) for number in range(2000, 2200)]
    checks.configure({str(each.port): ForwardCheck((each,), "digest") for each in forwards})
    await clock.advance(11)
    await checks.close()
    assert len(times) == 200
    assert len({round(each[2], 6) for each in times.values()}) == 16
    assert all(later - earlier == pytest.approx(2) for each in times.values() for earlier, later in pairwise(each))


def test_port_forward_digest_equals_that_of_earlier_releases():
    forward = Forward("10.79.0.1", "tcp", 443, 443, "192.168.1.20", 443)
    assert digest((forward,)) == "3fdc28959e762d9f"
    assert digest((replace(forward, check_interval_s=30),)) != digest((forward,))


@pytest.mark.parametrize(
    ("behaviour", "error"), [("greets", ""), ("waits", ""), ("closes", "closed at once, without a response")]
)
async def test_tcp_connect_health_check_fails_if_the_server_accepts_and_closes_at_once(behaviour, error):
    async def serve(reader, writer):
        if behaviour == "greets":
            writer.write(b"220 ready\r\n")
        elif behaviour == "waits":
            await reader.read()
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        forward = Forward("127.0.0.1", "tcp", port, port, "127.0.0.1", port, check="Connect")
        found = await ForwardProbe(forward, None, asyncio.Semaphore()).attempt(20 if error else 1.5)
    assert found == (error and f"127.0.0.1:{port}/tcp: {error}")


@pytest.mark.parametrize(("response", "current"), [(b"200", True), (b"503", False), (b"500", None), (b"none", None)])
async def test_kube_proxy_is_stale_only_if_it_answers_503(monkeypatch, response, current):
    async def serve(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 %s\r\n\r\n" % response)
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        monkeypatch.setattr(
            kube_proxy, "LIVENESS", replace(kube_proxy.LIVENESS, port=server.sockets[0].getsockname()[1])
        )
        assert await kube_proxy.KubeProxy().is_current() is current


def test_certificates_can_be_verified_on_a_host_without_cas(monkeypatch, tmp_path):
    for name in ("SSL_CERT_FILE", "SSL_CERT_DIR"):
        monkeypatch.setenv(name, str(tmp_path / "missing"))
    monkeypatch.setattr(service, "DEBIAN_BUNDLE", tmp_path / "missing")
    assert service._tls_context.__wrapped__(verify=True).get_ca_certs()
