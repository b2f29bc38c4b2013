"""docs/design/watchdog.md with the chart on real nodes. The tests share one cluster and run in order."""

import os
import signal
import time
from contextlib import suppress

import pytest
from bgplb_lab import kubectl
from bgplb_lab.pods import events
from bgplb_lab.topology import ProxyMode

from tests.support.internals import procfs
from tests.support.lab.rented_server import RentedServerLab

pytestmark = [pytest.mark.alone, pytest.mark.root, pytest.mark.lab, pytest.mark.chaos, pytest.mark.timeout(900)]

WITHIN_S = 60


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with RentedServerLab.running("hung", tmp_path_factory.mktemp("hung"), ProxyMode.IPTABLES) as lab:
        lab.wait_ok()
        events.enable_session_addresses(lab)
        yield lab


def find(lab, node, words):
    """The processes with `words` in their command line, in the pods of `node` or, for None, of any node."""
    inits, found = {lab.pid(node)} if node else set(lab.pids().values()), set()
    for pid in procfs.processes():
        with suppress(OSError):
            ancestor = pid if words in " ".join(procfs.command(pid)) else 0
            while ancestor and ancestor not in inits:
                ancestor = procfs.stat(ancestor).parent
            if ancestor and len(procfs.read(f"/proc/{pid}/status").split("NSpid:")[1].split("\n")[0].split()) > 2:
                found.add(pid)
    return found


def freeze(lab, *kinds):
    """Stop one process of each (node, words), and wait until it is replaced and the site is OK."""
    began, before = time.monotonic(), {kind: find(lab, *kind) for kind in kinds}
    assert all(before.values()), before
    for pids in before.values():
        os.kill(min(pids), signal.SIGSTOP)
    while left := [kind for kind, pids in before.items() if len(find(lab, *kind) - {min(pids)}) < len(pids)]:
        assert time.monotonic() - began < WITHIN_S, left
        time.sleep(1)
    lab.wait_ok(60)
    print(f"recovered from the freeze of {kinds} in {time.monotonic() - began:.0f} s")
    assert time.monotonic() - began < WITHIN_S


def restarts(lab):
    pods = [each["status"] for each in kubectl.get(lab, "pods", "--all-namespaces")["items"]]
    kinds = "containerStatuses", "initContainerStatuses"
    return sum(each["restartCount"] for pod in pods for kind in kinds for each in pod.get(kind, ()))


def test_frozen_daemons_are_restarted_and_a_supervisor_is_resumed(lab):
    (owner, standby), before = events.wait_settled(lab), restarts(lab)
    (supervisor,) = find(lab, standby, "node-agent pod run")
    os.kill(supervisor, signal.SIGSTOP)
    own_pods = (None, "orchestrator --config"), (None, "cluster enroller"), (owner, "node-agent enrol")
    freeze(lab, (owner, "process.sharing"), *own_pods)
    assert procfs.stat(supervisor).state != "T"
    lab.server.wait(lambda: restarts(lab) == before + len(own_pods), "the containers' restarts")
    assert events.wait_settled(lab) == (owner, standby)


def test_a_frozen_agent_bird_and_tunnel_are_restarted(lab):
    (owner, standby), before = events.wait_settled(lab), restarts(lab)
    freeze(lab, (owner, "node-agent --config"), (standby, "bird -f"), (standby, "wireguard-go"))
    assert restarts(lab) == before + 1, "only BIRD has a container of its own"
