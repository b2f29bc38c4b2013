"""The daemons as real processes: which errors are fatal, and their exit codes and messages."""

import json
import signal
import subprocess
from dataclasses import replace

import pytest

from orchestrator.gateway.state import NodeState
from orchestrator.process.state_file import load, save
from tests.support.agents.fakes import WEB
from tests.support.daemons.box import BGPLB, REPOSITORY, Box, Daemon, need
from tests.support.daemons.saved_state import write_saved_state

pytestmark = [pytest.mark.slow, pytest.mark.root]

PROMPTLY_S = 8.0
"""Two store timeouts, plus a margin for a busy host."""


def assert_exits(daemon: Daemon, code: int, *words: str) -> None:
    """Check that the daemon exits with this code and one line that gives the reason."""
    assert daemon.end() == code, daemon.log.read_text()
    ended = daemon.events("ended")
    assert len(ended) == 1, daemon.log.read_text()
    for word in words:
        assert word in ended[0]["error"]


@pytest.mark.parametrize("role", ["orchestrator", "edge-agent", "node-agent"])
def test_daemon_without_etcd_logs_once_and_stops_promptly(box: Box, role: str) -> None:
    daemon = box.bgplb(role, box.config(role))
    box.wait(lambda: daemon.events("the store does not answer"), "the sentence")
    code, took_s = daemon.terminate()
    assert code == 0, daemon.log.read_text()
    assert took_s < PROMPTLY_S
    assert len(daemon.events("the store does not answer")) == 1


def test_status_without_etcd_distinguishes_unknown_from_empty(box: Box) -> None:
    need("wireguard-go")
    config = box.config("orchestrator")
    box.bgplb("orchestrator", config)
    box.wait(lambda: "orchestrator.sock" in box.run("ls", "/run/bgplb", check=False).stdout, "its socket")
    unknown = box.run(*BGPLB, "status", "--config", str(config), check=False)
    assert (unknown.returncode, unknown.stdout) == (5, "") and "no data yet" in unknown.stderr
    write_saved_state(box, "edge-agent")
    box.bgplb("edge-agent", box.config("edge-agent"))
    box.wait(lambda: {"bgplb-g0", "bgplb-g1"} <= set(box.links()), "the tunnels")
    socket = "/run/bgplb/edge-agent.agent.sock"
    assert box.run("stat", "-c", "%a", socket).stdout == "660\n"
    known = box.run(*BGPLB, "status", "-o", "json", "--config", str(config), check=False)
    found = json.loads(known.stdout)
    assert (known.returncode, found["machine"]["role"], socket in found["instead"]) == (1, "edge", True)
    assert [(pool["name"], pool["owner"], pool["epoch"]) for pool in found["pools"]] == [("web", "gw-a", 3)]
    assert "etcd has not answered since this agent was started" in found["problems"]


@pytest.mark.parametrize("role", ["orchestrator", "edge-agent", "node-agent"])
def test_second_process_on_one_state_dir_is_refused(box: Box, role: str) -> None:
    config = box.config(role)
    box.bgplb(role, config)
    assert_exits(box.bgplb(role, config), 6, "instance", "another process")


@pytest.mark.parametrize("role", ["edge-agent", "node-agent"])
def test_agent_refuses_a_world_readable_key_file(box: Box, role: str) -> None:
    key = box.folder / "wireguard.key"
    key.write_text("A" * 43 + "=\n")
    key.chmod(0o644)
    config = box.config(role, wireguard={"private_key_file": str(key)})
    assert_exits(box.bgplb(role, config), 3, str(key), "0644", "chmod 600")


@pytest.mark.parametrize("role", ["edge-agent", "node-agent"])
def test_agent_starts_despite_a_corrupt_state_file(box: Box, role: str) -> None:
    """The agent keeps the kernel's forwarding state, and rebuilds its own from the store."""
    need("wireguard-go")
    write_saved_state(box, role)
    config = box.config(role)

    def there() -> set[str]:
        routes = box.run("ip", "route", "show", "table", "all", "proto", "77").stdout.splitlines()
        return {*box.links(), *routes} if routes else set()

    former = box.bgplb(role, config)
    box.wait(there, "its tunnels and routes")
    former.terminate()
    before = there()
    name = "edge.json" if role == "edge-agent" else "node.json"
    damaged = box.folder / f"state-{role}" / name
    damaged.write_text("{half")
    daemon = box.bgplb(role, config)
    box.wait(lambda: daemon.events("started"), "its start")
    (result,) = [line["lost"] for line in daemon.lines() if "lost" in line]
    assert str(damaged) in result and damaged.with_name(f"{name}.damaged").read_text() == "{half"
    box.wait(lambda: daemon.events("the store does not answer"), "its work")
    assert before <= there()


@pytest.mark.parametrize("role", ["orchestrator", "edge-agent", "node-agent"])
def test_daemon_refuses_a_corrupt_store_identity_file(box: Box, role: str) -> None:
    """Without that file, the daemon would trust any store."""
    state_dir = box.folder / f"state-{role}"
    state_dir.mkdir()
    (state_dir / "store.json").write_text("{half")
    assert_exits(box.bgplb(role, box.config(role)), 3, str(state_dir), "move the file away")


@pytest.mark.parametrize("command", [("edge-agent",), ("node-agent",), ("edge-agent", "cleanup")])
def test_agent_refuses_to_run_without_root(command: tuple[str, ...]) -> None:
    need("unshare")
    # A user namespace changes the user ID, while the interpreter stays readable wherever it is installed.
    other = ["unshare", "--user", "--map-user=1000", "--map-group=1000"]
    if subprocess.run([*other, "true"], capture_output=True, timeout=60, check=False).returncode:
        pytest.skip("needs user namespaces")
    done = subprocess.run(
        [*other, *BGPLB, *command], cwd=REPOSITORY, capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 8, done.stderr
    assert "needs root" in done.stderr
    assert "Traceback" not in done.stderr


def test_daemon_exits_on_a_missing_certificate(box: Box) -> None:
    etcd = {"endpoints": ["https://127.0.0.1:2379"], "ca": "/nowhere/ca.pem"}
    assert_exits(
        box.start(*BGPLB, "orchestrator", "--config", str(box.config("orchestrator", etcd=etcd))), 3, "/nowhere/ca.pem"
    )


def test_daemon_exits_when_its_http_port_is_taken(box: Box) -> None:
    box.bgplb("orchestrator", box.config("orchestrator", http={"listen": "127.0.0.1:9177"}))
    other = box.config(
        "orchestrator", http={"listen": "127.0.0.1:9177"}, state_dir=str(box.folder / "b"), run_dir="/run/other"
    )
    assert_exits(box.start(*BGPLB, "orchestrator", "--config", str(other)), 6, "127.0.0.1:9177")


@pytest.mark.parametrize("role", ["edge-agent", "node-agent"])
def test_second_agent_in_one_network_namespace_is_refused(box: Box, role: str) -> None:
    need("wireguard-go")
    write_saved_state(box, "edge-agent")
    first = box.bgplb("edge-agent", box.config("edge-agent"))
    box.wait(lambda: {"bgplb-g0", "bgplb-g1"} <= set(box.links()), "the first one's tunnels")
    config = box.config(role, name="other", state_dir=str(box.folder / "b"), run_dir="/run/b")
    assert_exits(box.bgplb(role, config), 6, "another agent", "a host runs only one agent")
    assert box.run(*BGPLB, role, "--config", str(config), "cleanup", check=False).returncode == 6
    assert first.process.poll() is None
    assert {"bgplb-g0", "bgplb-g1"} <= set(box.links()), "what is another's is no leftover"
    first.terminate()
    box.bgplb(role, config).terminate()


def test_unprivileged_user_cannot_block_the_agents_network_lock(box: Box) -> None:
    """The user tries both unprotected names and the lock file itself."""
    box.bgplb("edge-agent", box.config("edge-agent")).terminate()
    squat = (
        "import socket, time, fcntl\n"
        "taken = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)\n"
        "taken.bind(b'\\0bgplb-agent')\n"
        "try:\n fcntl.flock(open('/run/bgplb-network.lock'), fcntl.LOCK_EX)\n"
        'except PermissionError:\n print(\'{"event": "refused"}\', flush=True)\n'
        "time.sleep(60)"
    )
    nobody = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", "--no-new-privs", "/usr/bin/python3")
    squatter = box.start(*nobody, "-c", squat, name="squatter")
    box.wait(lambda: squatter.events("refused"), "the lock's file to be closed to him")
    again = box.bgplb("edge-agent", box.config("edge-agent"))
    assert again.events("started"), again.log.read_text()


def test_second_agent_with_a_registered_name_exits(box: Box, other: Box) -> None:
    need("wireguard-go")
    box.wire(other, "10.99.0.1/24", "10.99.0.2/24")
    box.etcd("10.99.0.1")
    write_saved_state(box, "edge-agent")
    first = box.bgplb("edge-agent", box.config("edge-agent"))
    box.wait(lambda: "bgplb-g0" in box.links(), "the first one's tunnels")
    key = "/bgplb/v1/agents/edge/edge-agent"
    box.wait(lambda: key in box.stored(), "the registration")
    before = json.loads(box.stored()[key])["instance"]
    etcd = {"endpoints": ["http://10.99.0.1:2379"]}
    config = box.config("edge-agent", etcd=etcd, state_dir=str(box.folder / "b"), run_dir="/run/b")
    assert_exits(other.bgplb("edge-agent", config), 6, "edge edge-agent: another installation", before)
    assert first.process.poll() is None
    assert json.loads(box.stored()[key])["instance"] == before


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_leader_releases_its_keys_on_a_stop_signal(box: Box, number: int) -> None:
    box.etcd()
    daemon = box.bgplb("orchestrator", box.config("orchestrator", manifests=str(box.folder)))
    box.wait(lambda: "/bgplb/v1/leader" in box.stored(), "leadership")
    box.wait(lambda: daemon.events("leadership began"), "its first turn")
    code, took_s = daemon.terminate(number=number)
    assert (code, took_s < PROMPTLY_S) == (0, True), daemon.log.read_text()
    its_own = ("/bgplb/v1/leader", "/bgplb/v1/agents/", "/bgplb/v1/heartbeats/")
    left = [key for key in box.stored() if key.startswith(its_own)]
    assert left == []


def test_edge_agent_starts_from_disk_and_keeps_routes_on_exit(box: Box) -> None:
    need("wireguard-go")
    write_saved_state(box, "edge-agent")
    daemon = box.bgplb("edge-agent", box.config("edge-agent"))
    box.wait(
        lambda: WEB[0] in box.run("ip", "route", "show", "proto", "77").stdout, "the route: " + daemon.log.read_text()
    )
    code, took_s = daemon.terminate()
    assert (code, took_s < PROMPTLY_S) == (0, True), daemon.log.read_text()
    assert "dev bgplb-g0" in box.run("ip", "route", "show", WEB[0]).stdout
    assert {"bgplb-g0", "bgplb-g1"} <= set(box.links())


def test_edge_agent_reports_a_busy_wireguard_port_and_keeps_serving(box: Box) -> None:
    need("wireguard-go")
    write_saved_state(box, "edge-agent")
    hold = "import socket, time; s = socket.socket(2, 2); s.bind(('', 51821)); time.sleep(600)"
    box.start("python3", "-c", hold, name="holder")
    daemon = box.bgplb("edge-agent", box.config("edge-agent"))
    box.wait(lambda: [line for line in daemon.events("problem") if "51821" in line["what"]], "the problem")
    box.wait(lambda: WEB[0] in box.run("ip", "route", "show", "proto", "77").stdout, "gw-a is served all the same")
    assert daemon.process.poll() is None
    assert len([line for line in daemon.events("problem") if "51821" in line["what"]]) == 1


def test_edge_agent_reports_a_foreign_interface_and_keeps_serving(box: Box) -> None:
    need("wireguard-go")
    write_saved_state(box, "edge-agent")
    box.run("ip", "link", "add", "bgplb-g1", "type", "veth", "peer", "name", "other")
    daemon = box.bgplb("edge-agent", box.config("edge-agent"))
    box.wait(
        lambda: [line for line in daemon.events("problem") if "not managed by bgplb" in line["what"]], "the problem"
    )
    box.wait(lambda: WEB[0] in box.run("ip", "route", "show", "proto", "77").stdout, "gw-a is served all the same")
    assert "bgplb-g1" in box.links()


@pytest.mark.parametrize(("on_store_loss", "hands_over"), [("hold", False), ("withdraw", True)])
def test_node_agent_skips_the_handover_in_a_restart(box: Box, on_store_loss: str, hands_over: bool) -> None:
    need("wireguard-go")
    write_saved_state(box, "node-agent")
    path = box.folder / "state-node-agent" / "node.json"
    state = load(path, NodeState, NodeState())
    save(path, replace(state, base=replace(state.base, on_store_loss=on_store_loss)))
    daemon = box.bgplb("node-agent", box.config("node-agent", lease={"ttl_ms": 6000}, linger_ms=2000))
    box.wait(lambda: "bgplb-e0" in box.links(), "the tunnel: " + daemon.log.read_text())
    code, took_s = daemon.terminate(number=signal.SIGHUP)
    assert (code, took_s > 2.5) == (0, hands_over), daemon.log.read_text()
    assert "bgplb-e0" in box.links()


def test_node_agent_without_bird_exits_promptly_on_a_second_signal(box: Box) -> None:
    need("wireguard-go")
    write_saved_state(box, "node-agent")
    box.run("ip", "link", "add", "lan0", "type", "veth", "peer", "name", "lan1")
    box.run("ip", "address", "add", "10.10.0.11/24", "dev", "lan0")
    daemon = box.bgplb("node-agent", box.config("node-agent"))
    box.wait(lambda: "bgplb-e0" in box.links(), "the tunnel: " + daemon.log.read_text())
    box.wait(lambda: [line for line in daemon.events("problem") if line["where"] == "bird"], "BIRD is missed")
    daemon.process.send_signal(signal.SIGTERM)
    code, took_s = daemon.terminate()
    assert (code, took_s < PROMPTLY_S) == (0, True), daemon.log.read_text()
    assert "bgplb-e0" in box.links()


@pytest.mark.parametrize("role", ["orchestrator", "edge-agent", "node-agent"])
def test_daemon_survives_losing_etcd_and_stops_promptly(box: Box, role: str) -> None:
    etcd = box.etcd()
    fields = {"manifests": str(box.folder)} if role == "orchestrator" else {}
    daemon = box.bgplb(role, box.config(role, **fields))
    box.wait(lambda: any("/agents/" in key for key in box.stored()), "the registration")
    if role == "orchestrator":
        box.wait(lambda: daemon.events("leadership began"), "its first turn")
    etcd.process.kill()
    etcd.process.wait(10)
    said = "leadership ended" if role == "orchestrator" else "the store does not answer"
    box.wait(lambda: daemon.events(said), f"{said}: {daemon.log.read_text()}", 20)
    assert daemon.process.poll() is None
    code, took_s = daemon.terminate()
    assert (code, took_s < PROMPTLY_S) == (0, True), daemon.log.read_text()
    assert len(daemon.events(said)) == 1
