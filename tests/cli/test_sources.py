"""Views without etcd: the daemons of this machine answer, and nobody says "none" where he does not know."""

import json
import socket
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

import pytest

from fsm.fence import Accepted
from fsm.records import (
    EdgePool,
    EdgePoolReport,
    EdgeReport,
    GatewayWitness,
    NodePoolReport,
    NodeReport,
    Plan,
    Precondition,
)
from fsm.types import PROBE_UNFIT_AFTER
from orchestrator.agents import local_status
from orchestrator.client import sources
from orchestrator.daemon.admin import Command
from orchestrator.status import view
from orchestrator.status.verdict import verdict
from orchestrator.store.port import Refused
from tests.cli.conftest import Run
from tests.cli.stand_ins import KEYS, POOL, Stage
from tests.cli.test_commands import serving
from tests.cli.test_view import status

UP = GatewayWitness("up", "passing", settled=True, new_connections="passing")
DEAD = GatewayWitness("down", "failing", PROBE_UNFIT_AFTER)
ETCD_IS_AWAY = "etcd has not answered for 63 s"


def says(status: Any) -> dict[str, Command]:
    """A daemon that answers so."""

    async def tell(request: Mapping[str, Any]) -> object:
        return status if request["cmd"] == "status" else local_status.dump(status)

    return {"status": tell, "dump": tell}


def edge(owner: GatewayWitness = UP, standby: GatewayWitness = UP) -> dict[str, Any]:
    """What edge-1 shows. It has moved the pool from gw-a to gw-b by itself."""
    command = EdgePool(("192.0.2.0/26",), "gw-b", 4, plan=(Plan("gw-a", 5, 4),))
    held = {POOL: Accepted(command, 7, True, (Plan("gw-b", 4, 3),), DEAD)}
    report = EdgePoolReport(4, "gw-b", True, True, executed_plan=4, outage_estimate_ms=151.4)
    seen = EdgeReport("i", {"gw-a": standby, "gw-b": owner}, "up", 4)
    return local_status.edge_status("edge-1", seen, {POOL: report}, held, [ETCD_IS_AWAY])


def test_on_the_edge_its_agent_tells_how_packets_go_now(bgplb: Run, on_stage: Stage) -> None:
    on_stage.store.reachable = False
    socket = on_stage.environment.run / "edge-1.agent.sock"
    with serving(socket, says(edge())):
        result = bgplb("status")
        assert result.exit_code == 1
        shown = result.stdout.splitlines()
        assert shown[0] == "DEGRADED: etcd has not answered for 63 s; 1 of 1 pools served."
        assert shown[1:3] == [f"  etcd does not answer; source: {socket}", f"  {ETCD_IS_AWAY}"]
        assert f"{POOL}  installed  gw-b   gw-a     by the edge's plan, outage ~151 ms" in shown
        assert "session down, probe failing, seen by edge-1" in bgplb("status", "-o", "wide").stdout
        dumped = bgplb("fsm", "dump")
        assert (dumped.exit_code, str(socket) in dumped.stdout, "gw-b" in dumped.stdout) == (0, True, True)
    with serving(socket, says(edge(owner=DEAD, standby=DEAD))):
        assert bgplb("status").stdout.startswith(
            f"OUTAGE: gateway gw-b is dead; 0 of 1 pools served, nobody serves {POOL}."
        )


def test_an_edge_does_not_count_a_pool_as_served_without_a_passing_tcp_probe() -> None:
    blocked = GatewayWitness("up", "passing", settled=True)
    found = verdict({**edge(blocked, blocked), "problems": []})
    assert found["word"] == "UNKNOWN" and "; 0 of 1 pools served" in found["text"]


def test_on_a_gateway_its_agent_tells_what_it_announces_and_lacks(bgplb: Run, on_stage: Stage) -> None:
    on_stage.store.reachable = False
    seen = NodeReport("i", False, (Precondition("forwarding", False, "net.ipv4.ip_forward is 0"),))
    status = local_status.gateway_status("gw-a", seen, {POOL: NodePoolReport(4, True, True)}, [])
    with serving(on_stage.environment.run / "gw-a.agent.sock", says(status)):
        shown = bgplb("status").stdout.splitlines()
    assert shown[0] == "DEGRADED: gateway gw-a is not ready; gw-a announces 1 of 1 pool."
    assert next(line for line in shown if line.startswith(POOL)).split()[3] == "?", "it does not know the standby"
    assert shown[2] == "  gateway gw-a is not ready: forwarding: net.ipv4.ip_forward is 0"


def test_a_user_who_may_read_only_his_own_is_told_so_and_all_can_be_well(
    bgplb: Run, on_stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refused(prefix: str) -> None:
        raise Refused("list: permission denied")

    monkeypatch.setattr(on_stage.store, "list", refused)
    with serving(on_stage.environment.run / "edge-1.agent.sock", says({**edge(), "problems": []})):
        result = bgplb("status")
    assert result.exit_code == 0
    assert "this host may read only its own data in etcd; source: " in result.stdout


def orchestrator(on_stage: Stage, age_ms: int) -> dict[str, Any]:
    return status(on_stage, age_ms=age_ms)


def test_an_orchestrator_that_has_read_nothing_yet_does_not_say_that_there_is_nothing(
    bgplb: Run, on_stage: Stage
) -> None:
    on_stage.store.reachable = False
    socket = on_stage.environment.run / "orch-1.sock"
    with serving(socket, says(view.status({}, KEYS, view.known_from({}, {}, KEYS), revision=0, age_ms=-1))):
        for words in (["status"], ["status", "-o", "json"], ["status", "--socket", str(socket)]):
            result = bgplb(*words)
            assert (result.exit_code, result.stdout) == (5, "")
            assert f"{socket}: no data yet: the daemon has not read etcd since startup" in result.stderr


def test_who_knows_best_is_believed_and_an_old_copy_is_not_called_well(bgplb: Run, on_stage: Stage) -> None:
    on_stage.store.reachable = False
    run = on_stage.environment.run
    with serving(run / "orch-1.sock", says(orchestrator(on_stage, 63_000))):
        assert bgplb("status").stdout.startswith("UNKNOWN: As of 1 min 3 s ago: etcd fake does not answer; 1 of 1")
        with serving(run / "edge-1.agent.sock", says(edge())):
            assert json.loads(bgplb("status", "-o", "json").stdout)["machine"] == {"role": "edge", "name": "edge-1"}
            with serving(run / "orch-2.sock", says(orchestrator(on_stage, 900))):
                assert "machine" not in json.loads(bgplb("status", "-o", "json").stdout)


@contextmanager
def beside_an_orchestrator(
    on_stage: Stage, age_ms: int = 900, endpoint: str = "http://127.0.0.1:1", without: str = ""
) -> Iterator[None]:
    """The stage as the machine of orch-1, which follows the store at `endpoint`."""

    async def etcd(_request: Mapping[str, Any]) -> object:
        return {"members": 1, "silent": []}

    (on_stage.folder / "orchestrator.yaml").write_text(f"name: orch-1\netcd: {{endpoints: ['{endpoint}']}}\n")
    commands = {**says(orchestrator(on_stage, age_ms)), "etcd": etcd}
    commands.pop(without, None)
    with serving(on_stage.environment.run / "orch-1.sock", commands):
        yield


def test_the_orchestrator_of_this_machine_says_what_etcd_says(bgplb: Run, on_stage: Stage) -> None:
    by_etcd = json.loads(bgplb("status", "-o", "json").stdout)
    with beside_an_orchestrator(on_stage):
        on_stage.store.reachable = False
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
def test_etcd_is_asked_beside_an_orchestrator_that_is(bgplb: Run, on_stage: Stage, how: dict[str, Any]) -> None:
    with beside_an_orchestrator(on_stage, **how):
        found = json.loads(bgplb("status", "-o", "json").stdout)
    assert (found["store"]["revision"] != 42, "instead" in found) == (True, False)


def by_drops(link: socket.socket) -> None:
    """Answers a byte every tenth of a second, which is never silent and not done for long."""
    for _ in range(50):
        link.sendall(b" ")
        time.sleep(0.1)


ODD = {
    "by drops": by_drops,
    "no end": lambda link: [link.sendall(bytes(2**20)) for _ in range(2**10)],
    "the question": lambda link: link.sendall(b'{"cmd": "status"}\n'),
    "another version's": lambda link: link.sendall(b'{"schema": 2, "store": {"age_ms": 5}}\n'),
    "no store": lambda link: link.sendall(b'{"schema": 1, "store": 5}\n'),
    "nested": lambda link: link.sendall(b"[" * 100_000 + b"\n"),
}


@pytest.mark.parametrize("answer", ODD.values(), ids=ODD)
def test_etcd_is_asked_beside_a_socket_that_answers_oddly(
    bgplb: Run, on_stage: Stage, answer: Callable[[socket.socket], object], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each question gets the answer, also the one for etcd's members."""
    monkeypatch.setattr(sources, "PATIENCE_S", 0.5)
    (on_stage.folder / "orchestrator.yaml").write_text("name: orch-1\netcd: {endpoints: ['http://127.0.0.1:1']}\n")

    heard_out = []

    def serve(server: socket.socket) -> None:
        with suppress(OSError):  # closed at the end, or by who has had enough
            while True:
                link, _ = server.accept()
                with link, suppress(OSError):
                    link.recv(4096)
                    answer(link)
                    heard_out.append(answer is by_drops)

    on_stage.environment.run.mkdir(exist_ok=True)
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(on_stage.environment.run / "orch-1.sock"))
        server.listen()
        threading.Thread(target=serve, args=(server,), daemon=True).start()
        found = json.loads(bgplb("status", "-o", "json").stdout)
        server.shutdown(socket.SHUT_RDWR)
    assert (found["verdict"]["word"], "instead" in found) == ("OK", False)
    assert not any(heard_out), "nobody waits for the last drop"
