"""A gateway pod's first process, with the pod's capabilities and a read-only /proc/sys, and the clean-up after it."""

import json
import os
import signal
from pathlib import Path

import pytest

from fsm.records import TunnelConfig
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.config.pod import NodeFiles
from orchestrator.daemons.pod import run_agent
from orchestrator.daemons.pod_cleanup import CERTIFICATES, purge
from orchestrator.gateway.state import NodeState
from orchestrator.process.backup_state import SHELF
from orchestrator.process.instance import InstanceError
from orchestrator.process.state_file import save
from orchestrator.store.known_members import KnownMembers
from tests.contract.daemons.kernel_objects import owned_objects, sysctls
from tests.contract.daemons.pod_node import SHARED, container, enrol, files, node, node_in
from tests.support.daemons.box import Box, Daemon

__all__ = ["node"]

pytestmark = [pytest.mark.root]


def gateway(box: Box, node: NodeFiles) -> Daemon:
    (shared := box.folder / "shared.yaml").write_text(json.dumps(SHARED))
    words = ("run", str(shared), "--node=gw-a", "--address=10.10.0.11")
    return container(box, node, "+net_admin,+net_raw,+sys_admin,+sys_nice", *words)


def agent_of(pod: Daemon) -> int:
    children = Path(f"/proc/{pod.process.pid}/task/{pod.process.pid}/children").read_text().split()
    (child,) = (pid for pid in children if "--config" in Path(f"/proc/{pid}/cmdline").read_text())  # it adopts daemons
    return int(child)


@pytest.mark.slow
def test_gateway_pod_starts_and_purge_restores_the_host(box: Box, node: NodeFiles) -> None:
    before, pod = sysctls(box), gateway(box, node)
    try:
        box.wait(lambda: pod.events("waiting for the certificate"), "the wait")
        enrol(node)
        box.wait(
            lambda: {"rule 10077", "link bgplb-e0", "link bgplb-p0"} <= owned_objects(box).keys(), "the agent's work"
        )
        assert json.loads(node.saved_config.read_text())["lan"]["targets"] == ["10.10.0.1"]
        assert os.getpriority(os.PRIO_PROCESS, agent_of(pod)) == -15
        tunnel, responder = (box.run("cat", f"/sys/class/net/bgplb-{name}/ifindex").stdout for name in ("e0", "p0"))

        os.kill(agent_of(pod), signal.SIGKILL)
        refused = container(box, node, "+net_admin", "purge")
        box.wait(lambda: len(pod.events("started")) == 2, "a restart")
        assert box.run("cat", *(f"/sys/class/net/bgplb-{n}/ifindex" for n in ("e0", "p0"))).stdout == tunnel + responder
        assert refused.end() == 6, "the node's network lock is held even between two agents"
    finally:
        code, took_s = pod.terminate()
    assert code == 0, pod.log.read_text()
    assert took_s > 1, "it lingers"
    assert files(node) >= {"wireguard.key", *CERTIFICATES}, "an update keeps them"
    assert sysctls(box) != before

    keys = [(node.state / "wireguard.key").read_text().strip(), (node.certificates / "etcd.key").read_text().split()[4]]
    KnownMembers(frozenset({"https://203.0.113.11:2379"}), frozenset({"https://203.0.113.10:2379"})).save(node.state)
    (node.state / SHELF).mkdir()
    (node.state / SHELF / "server.backup").touch()
    (node.pod_run / "bgplb").mkdir(parents=True)  # the chart mounts it as /run
    cleanup = container(box, node, "+net_admin", "purge")
    assert cleanup.end() == 0
    assert not [key for key in keys if key in pod.log.read_text() + cleanup.log.read_text()]
    assert (owned_objects(box), files(node), sysctls(box)) == ({}, set(), before)


@pytest.mark.slow
def test_gateway_pod_stopped_just_after_its_gateway_was_removed_cleans_up_the_node(box: Box, node: NodeFiles) -> None:
    pod = gateway(box, node)
    try:
        box.wait(lambda: pod.events("waiting for the certificate"), "the agent")
        (node.certificates / "etcd.key").touch()
        save(node.state / "node.json", NodeState(TunnelConfig()))
    finally:
        code, _ = pod.terminate()
    assert (code, files(node)) == (0, {node.network_lock.name}), pod.log.read_text()


def test_gateway_pod_refuses_to_start_if_an_agent_is_installed_on_the_host(tmp_path: Path) -> None:
    node = node_in(tmp_path)
    (node.certificates / "node-agent.yaml").touch()
    config = NodeAgentConfig.model_validate({"name": "gw-a", "lan": {"address": "10.10.0.11"}, **SHARED})
    with pytest.raises(InstanceError, match=r"an agent on the host \(/etc/bgplb/node-agent.yaml\)"):
        run_agent(config, b"", tmp_path / "missing" / "node-agent.yaml", node)
    assert files(node) == {"bgplb", "node-agent.yaml"}


@pytest.mark.parametrize("sign", ["etc/bgplb/node-agent.yaml", "etc/bgplb/edge-agent.yaml", "var/lib/bgplb/instance"])
def test_pod_purge_leaves_the_files_of_a_host_installed_agent_untouched(tmp_path: Path, sign: str) -> None:
    node = node_in(tmp_path)
    for path in (node.root / sign, node.certificates / "etcd.key", node.state / "wireguard.key", node.network_lock):
        path.touch()
    before = files(node)
    assert purge(node) == 0
    assert files(node) == before
