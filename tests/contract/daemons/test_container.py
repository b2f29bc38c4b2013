"""A gateway container's parts that need no engine.

tests/e2e/run_in_containers/test_container.py runs it under Podman.
"""

import subprocess

import pytest

from orchestrator.client.errors import ExitCode
from tests.support.daemons.box import BGPLB, PYTHON, Box

pytestmark = pytest.mark.slow

SUPERVISOR = """
import signal, sys
from orchestrator.daemons.supervisor import SIGNALS, Child, supervise
signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
agent, *sidecars = (("/bin/sh", "-c", script) for script in sys.argv[1:])
sys.exit(supervise(agent, [Child(each, repeat_s=600, retry_s=0.01) for each in sidecars])[0])
"""
IDLE = "while :; do sleep 0.01; done"
LISTEN = """
import signal, socket
from orchestrator.process.container import MARKER
marker = socket.socket(socket.AF_UNIX)
marker.bind(str(MARKER))
marker.listen()
print("{}", flush=True)
signal.pause()
"""


def test_sidecars_are_retried_until_they_succeed_and_outlive_the_handover(tmp_path):
    ready = "until test -e renewed -a -e bird; do sleep 0.01; done"
    agent = f"trap 'sleep 0.2; echo handed over; exit' TERM; {ready}; kill $PPID; {IDLE}"
    bird = f"trap 'echo bird ends; exit' TERM; touch bird; {IDLE}"
    renew = "echo renewing; test -e failed && exec touch renewed; touch failed; exit 5"
    command = [PYTHON, "-c", SUPERVISOR, *(f"cd {tmp_path}; {script}" for script in (agent, bird, renew))]
    lines = subprocess.check_output(command, text=True, timeout=60).splitlines()
    assert lines == ["renewing", "renewing", "handed over", "bird ends"]


def test_sighup_restarts_only_the_agent(tmp_path):
    again = "if test -e started; then echo again; kill $PPID; else touch started; kill -HUP $PPID; fi"
    agent = f"trap 'echo restarts; exit' HUP; trap exit TERM; until test -e bird; do sleep 0.01; done; {again}; {IDLE}"
    bird = f"trap 'echo bird ends; exit' TERM; touch bird; {IDLE}"
    command = [PYTHON, "-c", SUPERVISOR, *(f"cd {tmp_path}; {script}" for script in (agent, bird))]
    first, _logged, *rest = subprocess.check_output(command, text=True, timeout=60).splitlines()
    assert [first, *rest] == ["restarts", "again", "bird ends"]


@pytest.mark.root
def test_a_rootless_container_is_refused(box: Box):
    rootless = "unshare", "--user", "--map-root-user"
    if box.run(*rootless, "true", check=False).returncode:
        pytest.skip("needs user namespaces")
    done = box.run(*rootless, *BGPLB, "container", "127.0.0.1", check=False)
    assert done.returncode == ExitCode.PREREQUISITE
    assert "rootless" in done.stderr


@pytest.mark.root
def test_a_hosts_agent_refuses_to_start_only_while_a_container_runs(box: Box):
    own_run = "unshare", "--mount", "sh", "-ec", 'mount -t tmpfs none /run; exec "$@"', "sh"
    container = box.start(*own_run, PYTHON, "-c", LISTEN)
    box.wait(container.lines, "the container's socket")
    agent = box.bgplb("node-agent", config := box.config("node-agent"))
    assert agent.end() == ExitCode.REFUSED
    assert "a gateway container" in agent.log.read_text()
    container.terminate()
    assert box.bgplb("node-agent", config).events("started")
