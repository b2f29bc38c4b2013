"""An orchestrator process and a real etcd: a daemon that died while the orchestrator could not see it is never OK."""

import signal
import time
from contextlib import ExitStack

import pytest
from bgplb_lab.control import wait_for

from orchestrator.process.admin_client import query_admin
from orchestrator.status.verdict import verdict
from tests.contract.daemons.notifying_server import Server
from tests.support.etcd.cluster import running

pytestmark = pytest.mark.slow

STALL_S = 2


@pytest.mark.timeout(240)
@pytest.mark.parametrize("stalled", ["orchestrator", "etcd"])
def test_status_is_never_ok_if_a_daemon_died_during_a_stall(tmp_path, stalled):
    with running(1) as etcd, ExitStack() as stack:
        processes, words = [], set()
        for name in ("orch-1", "orch-2"):
            (tmp_path / name).mkdir()
            server = Server(tmp_path / name, etcd, None, name)
            server.start()
            processes.append(stack.enter_context(server.daemon.process))
            stack.callback(server.daemon.process.kill)
        observer, peer = processes

        def shows(word):
            status = query_admin(tmp_path / "orch-1/run/orch-1.sock", {"cmd": "status"})
            words.add(current := verdict(status)["word"])
            return (current == word and len(status["orchestrators"]) == 2) or None

        wait_for("OK", lambda: shows("OK"), 60, 0.1)
        etcd.freeze(0) if stalled == "etcd" else observer.send_signal(signal.SIGSTOP)
        time.sleep(STALL_S)  # the peer's last heartbeats wait in a socket buffer
        peer.kill()
        etcd.thaw(0) if stalled == "etcd" else observer.send_signal(signal.SIGCONT)
        words.clear()
        wait_for("DEGRADED", lambda: shows("DEGRADED"), 60, 0.02)
        assert "OK" not in words
