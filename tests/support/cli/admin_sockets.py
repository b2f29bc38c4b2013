"""Local daemons that answer a command on their admin sockets."""

import asyncio
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from fsm.fence import AcceptedCommand
from fsm.records import EdgePool, EdgePoolReport, EdgeReport, GatewayObservation, Plan
from fsm.types import PROBE_UNFIT_AFTER
from orchestrator.monitor import local_status
from orchestrator.process.admin import AdminServer, Command
from tests.support.cli.fakes import POOL, FakeSite
from tests.support.cli.stored_site import status

UP = GatewayObservation("up", "passing", settled=True, new_connections="passing")
DEAD = GatewayObservation("down", "failing", PROBE_UNFIT_AFTER)
ETCD_UNREACHABLE = "etcd has not answered for 63 s"


def replying(status: Any) -> dict[str, Command]:
    """A fake daemon that sends this reply."""

    async def tell(request: Mapping[str, Any]) -> object:
        return status if request["cmd"] == "status" else local_status.dump(status)

    return {"status": tell, "dump": tell}


def edge(owner: GatewayObservation = UP, standby: GatewayObservation = UP) -> dict[str, Any]:
    """What edge-1 shows. It has moved the pool from gw-a to gw-b by itself."""
    command = EdgePool(("192.0.2.0/26",), "gw-b", 4, plan=(Plan("gw-a", 5, 4),))
    held = {POOL: AcceptedCommand(command, 7, True, (Plan("gw-b", 4, 3),), DEAD)}
    report = EdgePoolReport(4, "gw-b", True, True, executed_plan=4, outage_estimate_ms=151.4)
    seen = EdgeReport("i", {"gw-a": standby, "gw-b": owner}, "up", 4)
    return local_status.edge_status("edge-1", seen, {POOL: report}, held, [ETCD_UNREACHABLE])


def orchestrator(on_stage: FakeSite, age_ms: int) -> dict[str, Any]:
    return status(on_stage, age_ms=age_ms)


@contextmanager
def with_local_orchestrator(
    on_stage: FakeSite, age_ms: int = 900, endpoint: str = "http://127.0.0.1:1", without: str = "", **store
) -> Iterator[None]:
    """Make the fake site look like the host of orch-1, which uses the store at `endpoint`."""

    async def etcd(_request: Mapping[str, Any]) -> object:
        return {"members": 1, "silent": []}

    (on_stage.folder / "orchestrator.yaml").write_text(f"name: orch-1\netcd: {{endpoints: ['{endpoint}']}}\n")
    document = orchestrator(on_stage, age_ms)
    document["store"] |= store
    commands = {**replying(document), "etcd": etcd}
    commands.pop(without, None)
    with serving(on_stage.environment.run / "orch-1.sock", commands):
        yield


@contextmanager
def serving(path: Path, commands: Mapping[str, Command]) -> Iterator[None]:
    """Serve an admin socket from another thread."""
    started, loop = threading.Event(), asyncio.new_event_loop()
    server = AdminServer(path, commands)

    def run() -> None:
        loop.run_until_complete(server.start())
        started.set()
        loop.run_forever()
        loop.run_until_complete(server.close())
        loop.close()

    thread = threading.Thread(target=run)
    thread.start()
    try:
        assert started.wait(10)
        yield
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join(10)
