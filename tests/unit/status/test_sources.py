"""Views without etcd: local daemons answer, and unknown values are not shown as "none"."""

import json
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest

from fsm.records import (
    GatewayObservation,
    NodePoolReport,
    NodeReport,
    Precondition,
)
from orchestrator.client import status as client_status
from orchestrator.monitor import local_status
from orchestrator.status import view
from orchestrator.status.verdict import verdict
from orchestrator.store.port import Refused
from tests.support.cli.admin_sockets import (
    DEAD,
    ETCD_UNREACHABLE,
    edge,
    orchestrator,
    replying,
    serving,
    with_local_orchestrator,
)
from tests.support.cli.fakes import KEYS, POOL, FakeSite
from tests.support.cli.fixtures import Run


def test_status_without_etcd_on_an_edge_comes_from_its_agent(bgplb: Run, cli_site: FakeSite) -> None:
    cli_site.store.reachable = False
    socket = cli_site.environment.run / "edge-1.agent.sock"
    with serving(socket, replying(edge())):
        result = bgplb("status")
        assert result.exit_code == 1
        shown = result.stdout.splitlines()
        assert shown[0] == "DEGRADED: etcd has not answered for 63 s; 1 of 1 pools served."
        assert shown[1:3] == [f"  etcd does not answer; source: {socket}", f"  {ETCD_UNREACHABLE}"]
        assert f"{POOL}  installed  gw-b   gw-a     by the edge's plan, outage ~151 ms" in shown
        assert "session down, probe failing, seen by edge-1" in bgplb("status", "-o", "wide").stdout
        dumped = bgplb("fsm", "dump")
        assert (dumped.exit_code, str(socket) in dumped.stdout, "gw-b" in dumped.stdout) == (0, True, True)
    with serving(socket, replying(edge(owner=DEAD, standby=DEAD))):
        assert bgplb("status").stdout.startswith(
            "OUTAGE: edge-1 reaches no gateway: their line or power is out, or the server's network; "
            f"0 of 1 pools served, nobody serves {POOL}."
        )


def test_an_edge_does_not_count_a_pool_as_served_without_a_passing_tcp_probe() -> None:
    blocked = GatewayObservation("up", "passing", settled=True)
    found = verdict({**edge(blocked, blocked), "problems": []})
    assert found["word"] == "UNKNOWN" and "; 1 of 1 pools unconfirmed" in found["text"]


def test_status_without_etcd_on_a_gateway_comes_from_its_agent(bgplb: Run, cli_site: FakeSite) -> None:
    cli_site.store.reachable = False
    seen = NodeReport("i", False, (Precondition("forwarding", False, "net.ipv4.ip_forward is 0"),))
    status = local_status.gateway_status("gw-a", seen, {POOL: NodePoolReport(4, True, True)}, [])
    with serving(cli_site.environment.run / "gw-a.agent.sock", replying(status)):
        shown = bgplb("status").stdout.splitlines()
    assert shown[0] == "DEGRADED: gateway gw-a is not ready; gw-a announces 1 of 1 pool."
    assert next(line for line in shown if line.startswith(POOL)).split()[3] == "?", "it does not know the standby"
    assert next(line for line in shown if line.startswith("gw-a")).split()[3:5] == ["-", "-"], "only edges measure them"
    assert shown[2] == "  gateway gw-a is not ready: forwarding: net.ipv4.ip_forward is 0"


def test_verify_failover_on_a_gateway_says_where_to_run_it(bgplb: Run, cli_site: FakeSite) -> None:
    cli_site.store.reachable = False
    status = local_status.gateway_status("gw-a", NodeReport("i", True), {POOL: NodePoolReport(4, True, True)}, [])
    with serving(cli_site.environment.run / "gw-a.agent.sock", replying(status)):
        result = bgplb("verify", "failover")
    assert result.exit_code == 6 and "run it on the server" in result.stderr


def test_status_with_restricted_etcd_access_uses_the_local_agent(
    bgplb: Run, cli_site: FakeSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refused(prefix: str) -> None:
        raise Refused("list: permission denied")

    monkeypatch.setattr(cli_site.store, "list", refused)
    with serving(cli_site.environment.run / "edge-1.agent.sock", replying({**edge(), "problems": []})):
        result = bgplb("status")
    assert result.exit_code == 0
    assert "this host may read only its own data in etcd; source: " in result.stdout


def test_orchestrator_without_data_reports_an_error_not_an_empty_site(bgplb: Run, cli_site: FakeSite) -> None:
    cli_site.store.reachable = False
    socket = cli_site.environment.run / "orch-1.sock"
    with serving(
        socket, replying(view.status({}, KEYS, view.cache_from_snapshots({}, {}, KEYS), revision=0, age_ms=-1))
    ):
        for words in (["status"], ["status", "-o", "json"], ["status", "--socket", str(socket)]):
            result = bgplb(*words)
            assert (result.exit_code, result.stdout) == (5, "")
            assert f"{socket}: no data yet: the daemon has not read etcd since startup" in result.stderr


def test_status_prefers_the_freshest_source_and_stale_data_is_not_ok(bgplb: Run, cli_site: FakeSite) -> None:
    cli_site.store.reachable = False
    run = cli_site.environment.run
    with serving(run / "orch-1.sock", replying(orchestrator(cli_site, 63_000))):
        assert bgplb("status").stdout.startswith("UNKNOWN: As of 1 min 3 s ago: etcd fake does not answer; 1 of 1")
        with serving(run / "edge-1.agent.sock", replying(edge())):
            assert json.loads(bgplb("status", "-o", "json").stdout)["machine"] == {"role": "edge", "name": "edge-1"}
            with serving(run / "orch-2.sock", replying(orchestrator(cli_site, 900))):
                assert "machine" not in json.loads(bgplb("status", "-o", "json").stdout)


def test_status_names_a_full_etcd_although_reads_still_work(bgplb, cli_site):
    with with_local_orchestrator(cli_site, 9000, refusal="database space exceeded"):
        verdict = json.loads(bgplb("status", "-o", "json").stdout)["verdict"]
    assert verdict["reasons"][0] == "etcd refuses the orchestrator: database space exceeded"


def test_status_from_the_local_orchestrator_equals_status_from_etcd(bgplb: Run, cli_site: FakeSite) -> None:
    by_etcd = json.loads(bgplb("status", "-o", "json").stdout)
    with with_local_orchestrator(cli_site):
        cli_site.store.reachable = False
        by_orchestrator = json.loads(bgplb("status", "-o", "json").stdout)
    assert by_orchestrator.pop("store")["age_ms"] == 900
    assert by_etcd.pop("store")["age_ms"] < 900
    assert by_orchestrator == by_etcd


@pytest.mark.parametrize(
    "how",
    [
        pytest.param({"endpoint": "http://127.0.0.1:2"}, id="of another store"),
        pytest.param({"age_ms": 1500}, id="not up to date"),
        pytest.param({"age_ms": -1}, id="just started"),
        pytest.param({"without": "etcd"}, id="from before an upgrade"),
    ],
)
def test_status_queries_etcd_if_the_local_orchestrator_is_stale_old_or_foreign(
    bgplb: Run, cli_site: FakeSite, how: dict[str, Any]
) -> None:
    with with_local_orchestrator(cli_site, **how):
        found = json.loads(bgplb("status", "-o", "json").stdout)
    assert (found["store"]["revision"] != 42, "instead" in found) == (True, False)


def send_slowly(link: socket.socket) -> None:
    """Send one byte every 100 ms, so that the reply neither stalls nor completes in time."""
    for _ in range(50):
        link.sendall(b" ")
        time.sleep(0.1)


BAD_RESPONDERS = {
    "by drops": send_slowly,
    "no end": lambda link: [link.sendall(bytes(2**20)) for _ in range(2**10)],
    "the question": lambda link: link.sendall(b'{"cmd": "status"}\n'),
    "another version's": lambda link: link.sendall(b'{"schema": 2, "store": {"age_ms": 5}}\n'),
    "no store": lambda link: link.sendall(b'{"schema": 1, "store": 5}\n'),
    "nested": lambda link: link.sendall(b"[" * 100_000 + b"\n"),
}


@pytest.mark.parametrize("answer", BAD_RESPONDERS.values(), ids=BAD_RESPONDERS)
def test_status_queries_etcd_when_the_local_socket_misbehaves(
    bgplb: Run, cli_site: FakeSite, answer: Callable[[socket.socket], object], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The socket sends the same reply to every query, including the one for etcd's members."""
    monkeypatch.setattr(client_status, "LOCAL_TIMEOUT_S", 0.5)
    (cli_site.folder / "orchestrator.yaml").write_text("name: orch-1\netcd: {endpoints: ['http://127.0.0.1:1']}\n")

    heard_out = []

    def serve(server: socket.socket) -> None:
        with suppress(OSError):  # closed at teardown, or by a client that gave up
            while True:
                link, _ = server.accept()
                with link, suppress(OSError):
                    link.recv(4096)
                    answer(link)
                    heard_out.append(answer is send_slowly)

    cli_site.environment.run.mkdir(exist_ok=True)
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(cli_site.environment.run / "orch-1.sock"))
        server.listen()
        threading.Thread(target=serve, args=(server,), daemon=True).start()
        found = json.loads(bgplb("status", "-o", "json").stdout)
        server.shutdown(socket.SHUT_RDWR)
    assert (found["verdict"]["word"], "instead" in found) == ("OK", False)
    assert not any(heard_out), "nobody waits for the last drop"
