"""What gateway pods and containers lock, protect and delete on a node, and when they refuse to start."""

import fcntl
import os
import shutil
from contextlib import contextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest
import trustme
from structlog.testing import capture_logs

from fsm.records import TunnelConfig
from orchestrator.client.errors import ExitCode
from orchestrator.config.pod import CERTIFICATES, NodeFiles
from orchestrator.daemons import container, pod, pod_cleanup, pod_prepare, succession
from orchestrator.gateway.state import NODE_STATE, NodeState
from orchestrator.process import state_file
from orchestrator.process.instance import Instance, InstanceError
from tests.unit.destructive.host import refused, write


@pytest.fixture
def node(host):
    """A node with the folders and the lock file as the kubelet creates them."""
    node = NodeFiles(host.root)
    write(node.network_lock).chmod(0o644)
    node.state.mkdir()
    node.state.chmod(0o755)
    return node


def mode(path):
    return path.stat().st_mode & 0o7777


def issue(node, user):
    for name in CERTIFICATES:
        write(node.certificates / name, name)
    trustme.CA().issue_cert("gateway.test", common_name=user).cert_chain_pems[0].write_to_path(
        node.certificates / "etcd.pem"
    )


def test_a_login_is_copied_into_a_private_locked_folder_with_its_key_last_and_only_once(host, node):
    def check():
        other = os.open(node.pod_certificates, os.O_RDONLY)
        with pytest.raises(BlockingIOError):
            fcntl.flock(other, fcntl.LOCK_SH | fcntl.LOCK_NB)
        os.close(other)
        assert mode(node.pod_certificates) == 0o700

    issue(node, "bgplb-node-gw")
    node.state.rmdir()
    host.before("write", check)
    with capture_logs() as logs:
        for _ in range(2):
            pod_prepare.prepare(node)
    assert [each["source"] for each in logs] == [str(node.certificates)]
    assert host.events == ["write ca.pem", "write etcd.pem", "write etcd.key"]
    for name in CERTIFICATES:
        copy = node.pod_certificates / name
        assert (copy.read_bytes(), mode(copy)) == ((node.certificates / name).read_bytes(), 0o600)


@pytest.mark.parametrize("login", ["root", "absent", "damaged"])
def test_only_a_gateways_login_is_copied(host, node, login):
    if login != "absent":
        issue(node, login)
    if login == "damaged":
        write(node.certificates / "etcd.pem")
    pod_prepare.prepare(node)
    assert host.events == []


@pytest.fixture
def run(host, node, monkeypatch):
    """Runs the agent's container. `host.stopped_at` is when it gets SIGTERM."""

    @contextmanager
    def namespace(name, descriptor):
        host.record(f"enter {name}")
        yield

    def supervise(command, has_successor):
        assert command == [*pod.BGPLB, "node-agent", "--config", str(file)]
        assert file.read_text() == node.saved_config.read_text() == "settings"
        host.record("supervise")
        return 3, host.stopped_at

    file, host.stopped_at = host.root / "agent.json", None
    monkeypatch.setenv(pod.POD_VARIABLE, "")
    monkeypatch.chdir(host.root)
    for name in ("SOCKET", "ENDING", "ARRIVING"):
        host.patch(succession, name, Path(name))
    host.patch(succession, "lock_network", host.step("lock", node.network_lock))
    host.patch(succession, "anonymous_namespace", lambda: nullcontext(0))
    host.patch(succession, "named_namespace", namespace)
    host.patch(pod, "Bird", lambda: SimpleNamespace(socket=host.root / "run/bgplb/bird.ctl"))
    host.patch(pod, "supervise", supervise)
    host.patch(pod_cleanup, "remove_all", host.step("clean", node, result=0))
    return lambda: pod.run_agent(SimpleNamespace(state_dir=node.state), b"settings", file, node)


def test_a_pod_locks_the_node_and_hides_its_files_before_it_writes_any(host, node, run):
    modes = []
    for step in ("lock", "write"):
        host.before(step, lambda: modes.append((mode(node.network_lock), mode(node.state))))
    assert run() == 3 and modes == [(0o644, 0o755), (0o600, 0o700)]
    entered = (f"enter {each.name}" for each in (pod.ProbeNamespace(), pod.tenant.NAMESPACE))
    assert host.events == ["lock", "write pod.json", "write agent.json", *entered, "supervise", "delete SOCKET"]


@pytest.mark.parametrize("is_installed", [False, True])
def test_a_pod_changes_nothing_beside_another_agent(host, node, run, is_installed):
    other = Instance(node.state, lambda: "other")
    if is_installed:
        write(node.certificates / "node-agent.yaml")
        with pytest.raises(InstanceError, match="agent on the host"):
            pod_prepare.prepare(node)
    with pytest.raises(InstanceError, match="agent on the host" if is_installed else "in use"):
        run()
    other.close()
    assert (mode(node.state), host.files("var"), host.only("write")) == (0o755, {"lib/bgplb/instance"}, [])


@pytest.mark.parametrize(
    ("state", "age_s", "cleans"),
    [
        ("left", 15, True),
        ("left", 16, False),
        ("left", None, False),
        *((x, 0, False) for x in ("member", "damaged", "")),
    ],
)
def test_a_pod_cleans_its_node_only_if_it_is_stopped_just_after_leaving_its_group(
    host, node, run, state, age_s, cleans
):
    if state:
        base = TunnelConfig(accept=("192.0.2.0/24",) * (state == "member"))
        state_file.save(file := node.state / NODE_STATE, NodeState(base=base))
        os.utime(write(file, "{") if state == "damaged" else file, (100, 100))
    host.stopped_at = None if age_s is None else 100 + age_s
    announced = write(host.root / "run/bgplb/bird.conf")
    assert (run(), "clean" in host.events) == (0 if cleans else 3, cleans)
    assert announced.exists() == (age_s is None), "the pod's own BIRD outlives a crash of its other container"


@pytest.mark.parametrize("case", ["new", "killed", "option", "container", "agent"])
def test_a_container_deletes_birds_folder_only_as_the_hosts_only_agent(host, monkeypatch, case):
    def others_run():
        assert container.MARKER.is_socket(), "two that start at once must see each other"
        return case == "container"

    monkeypatch.chdir(host.root)
    announced = write(host.root / "run/bgplb/bird.conf")
    host.patch(container, "MARKER", Path("marker"))
    host.patch(container, "Bird", lambda: SimpleNamespace(socket=announced.with_name("bird.ctl")))
    host.patch(container, "_missing_options", {host.root: ["add --user 0"] * (case == "option")}.get)
    host.patch(container, "other_container_runs", others_run)
    host.patch(container, "unix_listeners", lambda: ["/run/bgplb/bird.ctl" if case == "agent" else "/run/other"])
    host.patch(pod, "prepare_agent", host.step("drop privileges"))
    shutil.rmtree(announced.parent) if case == "new" else container.MARKER.touch()
    host.events.clear()
    taken = ExitCode.REFUSED, "only one: stop its container"
    refusal = {"option": (ExitCode.PREREQUISITE, "--user 0\nnothing"), "container": taken, "agent": taken}.get(case)
    with refused(*refusal) if refusal else nullcontext(), container.own_host(host.root):
        assert host.events[0] == "drop privileges" and not announced.parent.exists()
    assert announced.exists() is bool(refusal) and bool(host.events) is (case != "option")
