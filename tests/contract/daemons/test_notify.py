"""`bgplb notify` and `bgplb page` with an orchestrator process, a real etcd and a receiver on loopback."""

import asyncio
import socket
import stat
import subprocess
import time
from contextlib import ExitStack
from http.client import HTTPConnection

import pytest

from orchestrator.client.errors import ExitCode
from orchestrator.config.files import load
from orchestrator.config.orchestrator import OrchestratorConfig
from orchestrator.doctor.notifications import check_notifications
from orchestrator.process.admin_client import query_admin
from orchestrator.status.verdict import with_verdict
from tests.contract.daemons.notifying_server import SECRET, Server
from tests.support.etcd.cluster import running
from tests.support.notify.mail_server import SmtpReceiver
from tests.support.notify.receivers import HttpReceiver
from tests.support.waiting import until

pytestmark = pytest.mark.slow


def get(port, path="/", host="localhost"):
    connection = HTTPConnection("127.0.0.1", port, timeout=10)
    connection.request("GET", path, headers={"Host": host})
    with connection.getresponse() as response:
        return response.status, response.read().decode()


@pytest.fixture
def server(tmp_path, monkeypatch):
    monkeypatch.delenv("BGPLB_CONFIG", raising=False)
    with running(1) as etcd, HttpReceiver() as web:
        made = Server(tmp_path, etcd, web)
        try:
            made.start()
            yield made
        finally:
            made.daemon.process.kill()
            made.daemon.end()


@pytest.mark.timeout(240)
def test_etcd_loss_and_return_send_one_notification_each(server):
    web, dead = server.web, f"http://127.0.0.1:{server.other_port}/{SECRET}"
    assert "JSON webhook" in server.bgplb("notify", "add", "-", stdin=f"{web.url}/hook/{SECRET}\n")
    server.bgplb("notify", "add", "--heartbeat", f"{web.url}/ping/{SECRET}")
    server.bgplb("notify", "add", "--name", "dead", dead)
    assert stat.S_IMODE((server.folder / "notifications.yaml").stat().st_mode) == 0o600
    assert server.bgplb("notify", "test", "webhook") == "webhook: delivered\n"
    assert "FAILED: Connection refused" in server.bgplb("notify", "test", "dead", code=ExitCode.CHECK_FAILED)
    until(lambda: web.at("/ping"), "a heartbeat", 90, 0.2)

    server.etcd.kill(0)
    until(lambda: server.receivers()["dead"]["error"] and len(web.events()) == 2, "the message", 90, 0.2)
    (finding,) = asyncio.run(check_notifications(load(server.config, OrchestratorConfig)))
    assert finding.text == "receiver dead: Connection refused (1 queued, 0 dropped)"
    assert server.daemon.terminate()[0] == 0
    server.start()
    server.etcd.start(0)
    until(lambda: len(web.events()) >= 3, "the recovery", 90, 0.2)
    assert [(each["kind"], each["verdict"]) for each in web.events()] == [
        ("test", ""),
        ("change", "UNKNOWN"),
        ("change", "OK"),
    ]
    assert "etcd does not answer" in web.events()[1]["reasons"][0]
    assert server.receivers()["dead"]["queued"] == 2
    assert [each["level"] for each in server.daemon.events("status changed")] == ["warning", "info"]
    stored = subprocess.check_output(["etcdctl", "--endpoints", server.etcd.endpoints[0], "get", "--prefix", "/"])
    assert web.events()[2]["id"] in stored.decode()
    assert SECRET not in stored.decode() + server.daemon.log.read_text()

    server.bgplb("notify", "remove", dead)
    assert list(server.receivers()) == ["webhook", "heartbeat"]


@pytest.mark.timeout(240)
def test_one_of_two_mail_addresses_is_refused_and_the_other_gets_each_message_once(server):
    with SmtpReceiver(refusals={"bad@example.net": 550}) as smtp:
        url = f"mailto://127.0.0.1:{smtp.port}?from=vps@example.net&to=bad@example.net,good@example.net"
        assert "E-Mail, 2 recipients" in server.bgplb("notify", "add", url)
        assert "recipient 1 of 2: SMTP status 550" in server.bgplb("notify", "test", code=ExitCode.CHECK_FAILED)

        def verdict():
            status = query_admin(server.folder / "run/vps.sock", {"cmd": "status"})
            return with_verdict(status)["verdict"]["word"]

        for step, word in ((server.etcd.kill, "UNKNOWN"), (server.etcd.start, "OK")):
            step(0)
            until(lambda word=word: verdict() == word, "the verdict", 90, 0.2)
            began_s = time.monotonic()
            until(lambda word=word: word in smtp.mails[-1]["Subject"], "the mail", 90, 0.2)
            print(f"from the verdict {word} to the mail: {time.monotonic() - began_s:.1f} s")
        until(
            lambda: server.receivers()["mailto"].items() >= {"queued": 0, "dropped": 2}.items(),
            "an empty queue",
            90,
            0.2,
        )
    subjects = [mail["Subject"].split(":")[0] for mail in smtp.to("good@example.net")]
    assert subjects == ["bgplb test", "bgplb UNKNOWN", "bgplb OK"]


@pytest.mark.timeout(240)
def test_mute_is_visible_survives_a_kill_and_its_end_reports_what_is_wrong(server):
    server.bgplb("notify", "add", f"{server.web.url}/hook")
    muted = server.bgplb("notify", "mute", "1h").splitlines()[0]
    server.daemon.process.kill()
    server.daemon.end()
    (server.folder / "run/vps.sock").unlink()
    server.start()
    server.bgplb("notify", "add", "--heartbeat", f"{server.web.url}/ping")
    until(lambda: server.web.at("/ping"), "the status OK", 90, 0.2)
    assert "muted until" in muted and muted in server.bgplb("notify", "list")
    assert f"note: {muted}" in server.bgplb("status")
    assert [each.text for each in asyncio.run(check_notifications(load(server.config, OrchestratorConfig)))] == [muted]
    server.etcd.kill(0)
    until(lambda: server.daemon.events("status changed"), "the change", 90, 0.2)
    assert not server.receivers()["webhook"]["queued"] and not server.web.events()
    assert server.bgplb("notify", "unmute") == "notifications are not muted\n"
    until(server.web.events, "the message", 90, 0.2)
    assert [each["verdict"] for each in server.web.events()] == ["UNKNOWN"]


def test_proxy_for_notifications_is_not_used_for_etcd(server, monkeypatch):
    server.daemon.terminate()
    server.daemon.log.write_text("")
    for name in ("no_proxy", "no_grpc_proxy", "grpc_proxy"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("https_proxy", server.web.url)  # it refuses CONNECT
    server.start()
    until(lambda: server.daemon.events("leadership began"), "a leader", 90, 0.2)


@pytest.mark.chaos
@pytest.mark.timeout(240)
def test_next_leader_delivers_queued_notifications_and_repeats_none(tmp_path):
    with running(3) as etcd, HttpReceiver() as web, HttpReceiver() as failing, ExitStack() as stack:
        servers, failing.status = [], 503
        for name in ("orch-1", "orch-2"):
            (tmp_path / name).mkdir()
            servers.append(server := Server(tmp_path / name, etcd, web, name))
            for receiver in (web, failing):
                server.bgplb("notify", "add", receiver.url)
            server.start()
            stack.enter_context(server.daemon.process)
            stack.callback(server.daemon.process.kill)
            until(lambda: servers[0].daemon.events("leadership began"), "a leader", 90, 0.2)
        etcd.kill((etcd.leader() + 1) % 3)
        until(lambda: web.events() and failing.events(), "the message about the member", 90, 0.2)
        assert web.events()[0]["verdict"] == "DEGRADED" and "etcd" in web.events()[0]["reasons"][0]
        servers[0].daemon.terminate()
        failing.status = 200
        until(lambda: servers[1].receivers()["webhook-2"]["last_delivered"], "the queued message", 90, 0.2)
        assert servers[1].daemon.events("notification delivered")[0]["receiver"] == "webhook-2"
        assert [failing.events()[-1]] == web.events()


def test_cli_enables_the_status_page_across_restarts_and_disables_it_again(server):
    until(lambda: server.daemon.events("started"), "the HTTP server", 90, 0.2)
    status, text = get(server.port)
    assert status == 404 and "bgplb page on" in text
    assert f"http://127.0.0.1:{server.port}/" in server.bgplb("page", "on")
    assert get(server.port)[0] == 200

    listen = f"127.0.0.1:{server.other_port}"
    with socket.create_server(("127.0.0.1", server.other_port)):
        assert "nothing was changed" in server.bgplb("page", "on", "--listen", listen, code=ExitCode.REFUSED)
    assert get(server.port)[0] == 200
    server.bgplb("page", "on", "--listen", listen, "--name", "status.example.net")
    server.daemon.terminate()
    server.start()
    assert [get(server.other_port, host=host)[0] for host in ("status.example.net", "other.example.net")] == [200, 421]

    server.bgplb("page", "off")
    assert get(server.port, "/status.json")[0] == 404
    with pytest.raises(ConnectionRefusedError):
        get(server.other_port)
