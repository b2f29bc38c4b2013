"""`bgplb verify failover`: when it starts, whom it blames for loss, and what counts as the application's answer."""

import asyncio
import socket
import ssl
import struct
import subprocess
import threading
from contextlib import contextmanager, nullcontext
from random import Random
from types import SimpleNamespace

import pytest

from dataplane.probe.application import Speaks
from orchestrator.cli.verify import command
from orchestrator.client.errors import BgplbError
from orchestrator.verify import application, drill, failover
from orchestrator.verify.application import Reply, Result
from orchestrator.verify.drill import open_connection
from orchestrator.verify.picture import Point
from orchestrator.verify.protocols import Protocol
from tests.support.waiting import until

UDP = {"address": "10.79.0.1", "protocol": "udp", "port": 53, "end_port": 53, "to_port": 53, "check": "EveryPort"}
GATEWAY = {"name": "gw-b", "group": "g", "agent": "fresh", "judgement": "none", "drained": False, "leaving": False}


def pool(name="dns", condition=None, **fields):
    conditions = [{"type": condition, "message": "details"}] if condition else []
    found = {"name": name, "group": "g", "state": "ActiveHealthy", "owner": "gw-a", "forwards": [UDP]}
    return found | {"standby": None if condition else "gw-b", "conditions": conditions} | fields


@pytest.fixture
def site(monkeypatch):
    """A status that the test sets. `tested` lists the pools whose drill ran, and `polls` counts status requests."""
    site = SimpleNamespace(pools=lambda: [pool()], gateway=GATEWAY, polls=0, tested=[])

    def status_now(_env, name, *_):
        site.polls += 1
        pools = [each for each in site.pools() if name in (None, each["name"])]
        return {"pools": pools, "edges": [], "gateways": [site.gateway]}

    monkeypatch.setattr(command, "REFRESH_INTERVAL_S", 0)
    monkeypatch.setattr(command, "fetch_status", status_now)
    monkeypatch.setattr(drill.Drill, "run", lambda run, **_: site.tested.append(run.pool))
    return site


def test_verify_failover_waits_for_a_starting_gateway(bgplb, site):
    site.pools = lambda: [pool(name, "NoStandby" if site.polls < 4 else None) for name in ("dns", "game")]
    assert "PARTLY TESTED (no connections to dns; no connections to game)" in bgplb("verify", "failover").stdout
    assert site.tested == ["dns", "game"]


@pytest.mark.parametrize(
    ("found", "gateway", "message"),
    [
        (pool(condition="SingleGateway"), {}, "gw-a is the only gateway"),
        (pool(condition="ServiceAbsent"), {}, "has no standby (details)"),
        (pool(condition="ServiceDown", standby="gw-b"), {}, "is not served (details)"),
        (pool(condition="NoStandby"), {"judgement": "dead"}, "has no standby"),
        (pool(condition="NoStandby"), {"drained": True}, "has no standby"),
        (pool(condition="NoStandby", service_lost_on=["gw-b"]), {}, "has no standby"),
    ],
)
def test_verify_failover_refuses_at_once_if_waiting_cannot_help(bgplb, site, found, gateway, message):
    site.pools, site.gateway = lambda: [found], GATEWAY | gateway
    result = bgplb("verify", "failover")
    assert (result.exit_code, site.polls, site.tested) == (command.ExitCode.REFUSED, 1, [])
    assert message in result.stderr


def test_verify_failover_skips_a_pool_set_up_without_a_standby(bgplb, site):
    site.pools = lambda: [pool(condition="ServiceAbsent"), pool("game")]
    result = bgplb("verify", "failover")
    assert (result.exit_code, site.tested) == (0, ["game"])
    assert "PARTLY TESTED (no failover of dns; " in result.stdout


def test_verify_failover_moves_each_shard_unless_one_has_a_fault(bgplb, site):
    site.pools = lambda: [pool(shards=[pool("dns.0"), pool("dns.1", "ServiceDown")])]
    assert bgplb("verify", "failover", "dns").exit_code == command.ExitCode.REFUSED
    site.pools = lambda: [pool(shards=[pool("dns.0"), pool("dns.1")])]
    bgplb("verify", "failover", "dns")
    assert site.tested == ["dns.0", "dns.1"]


def test_verify_failover_warns_and_asks_only_before_a_power_cut(bgplb, site):
    assert "warning" not in bgplb("verify", "failover").stderr and site.tested == ["dns"]
    result = bgplb("verify", "failover", "--unplanned")
    assert "power cut of gw-b resets" in result.stderr and "Continue?" in result.stdout and site.tested == ["dns"]


class Path:
    """A pool, a clock and a client on virtual time. `loses(seconds since the last move, owner)` fails an attempt."""

    log_file, service, namespace, restricted = "file", ("192.0.2.10", 443), None, False

    def __init__(self, monkeypatch, loses):
        self.loses, self.now_s, self.moved_s, self.owner, self.attempts = loses, 0.0, -100.0, "gw-a", []
        monkeypatch.setattr(drill, "send_request", self.move)
        monkeypatch.setattr(drill, "fetch_status", self.status)
        monkeypatch.setattr("orchestrator.client.status.fetch_status", self.status)

    def now(self):
        return self.now_s

    async def sleep(self, seconds):
        for _ in range(round(seconds * 100)):
            self.now_s += 0.01
            self.attempts.append((self.now_s, self.loses(self.now_s - self.moved_s, self.owner)))

    def points(self, since_s):
        return [Point((at - since_s) * 1000, None if lost else 1.0) for at, lost in self.attempts if at > since_s]

    def standby(self):
        return "gw-b" if self.owner == "gw-a" else "gw-a"

    def move(self, _env, _config, verb, *_):
        self.owner, self.moved_s = self.standby(), self.now_s
        if verb == "gateway-silence":
            asyncio.run(self.sleep(6))

    def status(self, *_):
        return {"pools": [pool(owner=self.owner, standby=self.standby(), last_move=None)]}

    def drill(self, ask=None, unplanned=False, **options):
        run = drill.Drill(SimpleNamespace(clock=self), None, "dns", self, print, probe_application=ask, **options)
        run.run(unplanned=unplanned)
        assert self.owner == "gw-a"
        return [step.name for step in run.steps if not step.ok], run.gaps


@pytest.mark.parametrize(("restricted", "hint"), [(False, "bgplb doctor"), (True, "the port has an allow-list")])
def test_verify_failover_names_the_allow_list_if_this_host_cannot_connect(monkeypatch, restricted, hint):
    path = Path(monkeypatch, lambda *_: True)
    path.restricted = restricted
    with pytest.raises(BgplbError, match=hint):
        path.drill()
    assert path.moved_s < 0


@pytest.mark.parametrize("rate", [0.005, 0.03])
@pytest.mark.parametrize("seed", range(5))
def test_verify_failover_passes_despite_random_background_packet_loss(monkeypatch, rate, seed):
    random = Random(seed)
    failed, _ = Path(monkeypatch, lambda *_: random.random() < rate).drill(unplanned=True)
    assert failed == []


@pytest.mark.parametrize(("rate", "outage_s"), [(0, 0.015), (0.03, 0.3)])
def test_verify_failover_fails_on_loss_above_the_background(monkeypatch, rate, outage_s):
    random = Random(1)
    failed, _ = Path(monkeypatch, lambda since_s, _: since_s < outage_s or random.random() < rate).drill()
    assert failed == ["planned", "planned"]


@pytest.mark.parametrize(
    ("is_lost", "failed"),
    [
        (lambda since_s: since_s < 0.015, []),
        (lambda since_s: since_s < 0.1, ["planned", "planned"]),
        (lambda since_s: since_s < 0.015 or 1 < since_s < 1.015, ["planned", "planned"]),
    ],
)
def test_verify_failover_allows_a_service_that_sees_its_clients_one_brief_gap(monkeypatch, is_lost, failed):
    path = Path(monkeypatch, lambda since_s, _: is_lost(since_s))
    assert path.drill(replies_via_session_address=True)[0] == failed


def test_verify_failover_does_not_mistake_total_loss_on_the_standby_for_background_loss(monkeypatch):
    assert Path(monkeypatch, lambda _, owner: owner == "gw-b").drill()[0] == ["planned"]


def test_verify_failover_fails_a_slow_failover_even_with_background_packet_loss(monkeypatch):
    random = Random(1)
    path = Path(monkeypatch, lambda since_s, owner: (owner == "gw-a" and since_s < 4) or random.random() < 0.03)
    assert path.drill(unplanned=True)[0] == ["unplanned"]


@pytest.mark.parametrize(
    ("results", "failed", "partly"),
    [
        ((Result.ANSWERED, Result.ANSWERED), [], False),
        ((Result.ANSWERED, Result.UNPROVEN), ["service"], True),
        ((Result.UNPROVEN, Result.UNPROVEN), [], True),
    ],
)
def test_verify_failover_probes_the_application_once_through_each_gateway(monkeypatch, results, failed, partly):
    path = Path(monkeypatch, lambda *_: False)
    replies = dict(zip(("gw-a", "gw-b"), results, strict=True))
    found, gaps = path.drill(lambda: Reply(replies.pop(path.owner), ""))
    assert (found, bool(gaps), replies) == (failed, partly, {})


@pytest.mark.parametrize(
    ("is_web", "restricted", "failed"), [(True, False, ["open", "open"]), (False, False, []), (True, True, [])]
)
def test_verify_failover_keeps_a_connection_open_where_that_is_harmless(monkeypatch, is_web, restricted, failed):
    def open_until_a_move(*_):
        owner = path.owner
        return nullcontext(lambda: "" if path.owner == owner else "was reset")

    path = Path(monkeypatch, lambda *_: False)
    path.restricted = restricted
    monkeypatch.setattr(drill, "open_connection", open_until_a_move)
    assert path.drill(lambda: Reply(Result.ANSWERED, "", is_web=is_web)) == (failed, [])


@pytest.mark.parametrize(("fate", "failure"), [("idle", ""), ("closed", ""), ("reset", "was reset")])
def test_an_open_connection_fails_only_if_its_peer_has_lost_it(fate, failure):
    with socket.create_server(("127.0.0.1", 0)) as service, open_connection(*service.getsockname(), None) as test:
        accepted = service.accept()[0]
        if fate == "reset":
            accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        if fate != "idle":
            accepted.close()
        with accepted:
            assert test() == failure


def test_verify_failover_moves_nothing_if_the_application_is_already_down(monkeypatch):
    path = Path(monkeypatch, lambda *_: False)
    with pytest.raises(BgplbError, match="test not started"):
        path.drill(lambda: Reply(Result.FAILED, "no application answers"))
    assert path.moved_s < 0


def test_verify_failover_loss_probes_never_reach_the_services_accept_queue():
    with socket.create_server(("127.0.0.1", 0)) as service:
        with drill.connect_attempts(*service.getsockname()) as attempts:
            points = until(lambda: len(found := attempts.points(0)) >= 20 and found, "20 attempts", 30, 0.02)
        assert all(point.rtt_ms is not None for point in points)
        service.setblocking(False)
        with pytest.raises(BlockingIOError):
            service.accept()


@contextmanager
def serving(handle):
    """A port whose first connection `handle` serves. If that is None, nobody accepts it."""

    def serve():
        with listener.accept()[0] as connection:
            handle(connection)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=serve if handle else None, daemon=True)
        thread.start()
        yield listener.getsockname()
        thread.join(10)


def ssh(connection):
    connection.sendall(b"SSH-2.0-OpenSSH_9.2 \x1b[2J\r\n")


def http(connection):
    status = b"503 Busy" if b"/busy" in connection.recv(4096) else b"200 OK"
    connection.sendall(b"HTTP/1.1 " + status + b"\r\n\r\n")


def answering(status):
    def handle(connection):
        connection.recv(4096)
        connection.sendall(b"HTTP/1.1 %d X\r\n\r\n" % status)

    return handle


def hang_up(_connection):
    pass


@pytest.mark.parametrize(
    ("handle", "protocol", "result", "text"),
    [
        (ssh, Protocol.AUTO, Result.ANSWERED, "with SSH-2.0-OpenSSH_9.2"),
        (http, Protocol.HTTP, Result.ANSWERED, "with HTTP/1.1 200"),
        (answering(404), Protocol.HTTP, Result.ANSWERED, "with HTTP/1.1 404"),
        (answering(503), Protocol.HTTP, Result.UNPROVEN, "with HTTP/1.1 503"),
        (answering(502), Protocol.HTTP, Result.FAILED, "with HTTP/1.1 502, so the backend behind that proxy fails"),
        (http, Protocol.TLS, Result.FAILED, "which is not TLS"),
        (hang_up, Protocol.BANNER, Result.FAILED, "closed without an answer"),
        (hang_up, Protocol.AUTO, Result.UNPROVEN, "closed without an answer"),
    ],
)
def test_application_probe_classifies_each_kind_of_reply(monkeypatch, handle, protocol, result, text):
    if handle not in (ssh, hang_up):
        monkeypatch.setattr("dataplane.probe.application.LISTEN_S", 0)
    with serving(handle) as service:
        reply = application.probe(*service, protocol)
    assert reply.result is result and reply.text.endswith(text)
    assert reply.is_web == (text.startswith("with HTTP") and result is not Result.FAILED)


@pytest.mark.parametrize(("guess", "result"), [(Speaks.UNKNOWN, Result.UNPROVEN), (Speaks.HTTPS, Result.FAILED)])
def test_application_probe_counts_an_unaccepted_connection_as_no_answer(monkeypatch, guess, result):
    """Podman reserves a published port with such a socket."""
    monkeypatch.setattr(application, "TIMEOUT_S", 0.2)
    with serving(None) as service:
        assert application.probe(*service, Protocol.AUTO, guess=guess).result is result


def test_application_probe_sends_no_data_for_an_unknown_protocol():
    received = []
    with serving(lambda connection: received.append(connection.recv(99))) as service:
        assert application.probe(*service, Protocol.AUTO).result is Result.ANSWERED
    assert received == [b""]


def test_application_probe_completes_the_tls_handshake(tmp_path):
    key, certificate, versions = tmp_path / "key", tmp_path / "certificate", []
    request = ["openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-subj", "/CN=test"]
    subprocess.run([*request, "-keyout", key, "-out", certificate], check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    context.num_tickets = 0

    def tls(connection):
        with context.wrap_socket(connection, server_side=True) as session:
            versions.append(session.version())

    with serving(tls) as service:
        assert application.probe(*service, Protocol.TLS) == Reply(Result.ANSWERED, "the application answers with TLS")
    assert versions == ["TLSv1.3"]


@pytest.mark.parametrize(("path", "result"), [("/healthz", Result.ANSWERED), ("/busy", Result.FAILED)])
def test_application_probe_runs_the_pools_http_health_check_against_the_public_address(path, result):
    with serving(http) as (address, port):
        forward = UDP | {"protocol": "tcp", "port": port, "end_port": port}
        check = {"address": UDP["address"], "port": port, "path": path, "of_a_later_version": 1}
        found = pool(forwards=[forward], health_check_spec=check)
        assert (
            failover.application_probe(found, drill.ConnectAttempts(None, (address, port)), Protocol.AUTO)().result
            is result
        )


@pytest.mark.parametrize(
    ("port", "target", "protocol"),
    [(443, 22, Speaks.OTHER), (443, 7443, Speaks.HTTPS), (8443, 80, Speaks.HTTP), (8080, 9100, Speaks.UNKNOWN)],
)
def test_application_protocol_is_guessed_from_the_ports(port, target, protocol):
    found = pool(forwards=[UDP | {"protocol": "tcp", "port": port, "end_port": port, "to_port": target}])
    assert (
        protocol
        in failover.application_probe(found, drill.ConnectAttempts(None, ("192.0.2.1", port)), Protocol.AUTO).args
    )


def test_a_delivered_syn_counts_with_its_delay_beyond_the_usual_round_trip():
    points = [Point(0, 40), Point(10, 240), Point(20, None), Point(30, 41), Point(40, 40)]
    assert (drill.longest_delay_ms(points), drill.longest_delay_ms([Point(0, None)])) == (200, 0)
