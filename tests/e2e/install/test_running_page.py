"""A site installed on systemd hosts by docs/guides/install-hosts.md behaves as that guide says."""

import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from orchestrator.api import ExitCode
from tests.support.lab import flows
from tests.support.repository.pages import read_page
from tests.support.sites.installation import ARRIVED, EDGE, GATEWAYS, ORCHESTRATORS, Installation
from tests.support.sites.installed_site import installed, no_packet_lost
from tests.support.sites.small_internet import NetworkNamespace

__all__ = ["installed"]

pytestmark = [pytest.mark.root, pytest.mark.timeout(600)]

UNITS = {"orch-1": ["orchestrator"], EDGE: ["bird", "edge-agent"], "gw-a": ["bird", "node-agent"]}
MAX_COMMANDS = 15
"""The limit on the guide's commands across all hosts, from the first package to the failover."""
SESSION_ADDRESS, PROXIED, BACKEND, BACKEND_PORT = "10.10.0.200", "192.0.2.20", "10.10.0.21", 9000
SERVICE_NFT = f"""table ip service {{
  chain in {{ type nat hook prerouting priority -100; ip daddr {PROXIED} dnat to {BACKEND}; }}
  chain out {{ type nat hook postrouting priority 100; ip daddr {BACKEND} masquerade; }}
}}"""


@pytest.fixture
def owner(installed: Installation) -> str:
    """Wait until the pool is healthy, and return its owner."""
    installed.wait(installed.settled, "a healthy pool with a ready standby", 60)
    return str(installed.pool()["owner"])


@pytest.mark.chaos
def test_install_guide_reaches_a_verified_failover_in_at_most_fifteen_commands(installed: Installation) -> None:
    report = installed.verify()
    assert "PASSED" in report
    assert "unplanned" in report
    assert len(installed.typed) <= MAX_COMMANDS, "\n".join(installed.typed)


def other(gateway: str) -> str:
    return next(name for name in GATEWAYS if name != gateway)


@pytest.mark.chaos
def test_installed_systemd_units_all_run_without_unexpected_restarts_or_errors(
    installed: Installation, owner: str
) -> None:
    for name, units in UNITS.items():
        for unit in units:
            service = f"bgplb-{unit}"
            assert installed[name].property(service, "SubState") == "running"
            # As the guide says, BIRD starts too early, and restarts until the agent has written its configuration.
            assert unit == "bird" or installed[name].property(service, "NRestarts") == "0"
        text = "".join(installed[name].journal(f"bgplb-{unit}") for unit in units if unit != "bird")
        assert "Traceback" not in text
        errors = [line for line in text.splitlines() if '"level": "error"' in line]
        assert all('"status changed"' in line for line in errors), "only the outage before the gateways joined"


@pytest.mark.chaos
def test_repeating_site_join_does_not_restart_the_agent(installed: Installation, owner: str) -> None:
    node = installed[owner]
    process = node.main_pid("bgplb-node-agent")
    with no_packet_lost(installed):
        said = node.run("bgplb", "site", "join", f"{ARRIVED}/{owner}.yaml")
    assert "all files are in place" in said
    assert node.main_pid("bgplb-node-agent") == process


@pytest.mark.chaos
def test_host_refuses_the_bundle_of_another_host(installed: Installation, owner: str) -> None:
    machines = {name: installed["orch-1"].read(f"/root/machines/{name}.yaml") for name in (EDGE, other(owner))}
    node, before = installed[owner], installed[owner].run("ls", "-l", "/etc/bgplb")
    for name, why in ((EDGE, "packages are missing here: bgplb-edge"), (other(owner), "no interface here has it")):
        node.write("/root/wrong.yaml", machines[name], 0o600)
        done = node.ask("bgplb", "site", "join", "/root/wrong.yaml")
        assert why in done.stderr, done.stderr
        assert done.returncode in (ExitCode.PREREQUISITE, ExitCode.REFUSED)
    assert node.run("ls", "-l", "/etc/bgplb") == before


@pytest.mark.chaos
def test_gateway_drain_under_systemd_loses_no_packet(installed: Installation, owner: str) -> None:
    with no_packet_lost(installed):
        installed["orch-1"].run("bgplb", "gateway", "drain", owner, "--reason", "first test")
        installed.wait(lambda: installed.pool()["owner"] == other(owner), "the drain")
    installed["orch-1"].run("bgplb", "gateway", "undrain", owner, "--reason", "done")


@pytest.mark.chaos
def test_unplugged_owner_fails_over_without_any_orchestrator(installed: Installation, owner: str) -> None:
    for name in ORCHESTRATORS:
        installed[name].run("systemctl", "stop", "bgplb-orchestrator")
    installed.unplug(owner)
    installed[EDGE].wait(lambda: installed.steered(other(owner)), "the edge's own move")
    for name in ORCHESTRATORS:
        installed[name].run("systemctl", "start", "bgplb-orchestrator")
    installed.wait(lambda: installed.pool().get("owner") == other(owner), "the adoption")
    assert "PlanExecuted" in installed["orch-1"].run("bgplb", "fsm", "dump", "--history", "20")
    installed[owner].type(
        "ip link set eth0 up; ip route add default via $(ip -4 -o addr show eth0 | grep -o '10.0.[12]').1"
    )
    installed.wait(lambda: installed.settled(other(owner)), "the return")


@pytest.mark.parametrize(
    "how", [("restart",), ("kill", "--kill-whom=main", "--signal=KILL")], ids=["restarted", "killed"]
)
@pytest.mark.chaos
def test_restarted_or_killed_edge_agent_keeps_its_tunnels_and_loses_no_packet(
    installed: Installation, owner: str, how: tuple[str, ...]
) -> None:
    edge = installed[EDGE]
    tunnels = edge.run("pgrep", "-x", "wireguard-go").split()
    before = edge.main_pid("bgplb-edge-agent")
    with no_packet_lost(installed):
        edge.run("systemctl", *how, "bgplb-edge-agent")
        edge.wait(lambda: edge.main_pid("bgplb-edge-agent") not in (0, before), "the next edge agent")
        installed.wait(lambda: installed.settled(owner), "everything as it was")
    assert edge.run("pgrep", "-x", "wireguard-go").split() == tunnels
    assert len(tunnels) == len(GATEWAYS)


@pytest.mark.chaos
def test_stopping_the_owners_node_agent_unit_moves_the_pool_without_packet_loss(
    installed: Installation, owner: str
) -> None:
    with no_packet_lost(installed):
        installed[owner].run("systemctl", "stop", "bgplb-node-agent")
        installed.wait(lambda: installed.pool()["owner"] == other(owner), "the move")
    assert installed[owner].property("bgplb-node-agent", "Result") == "success"
    installed[owner].run("systemctl", "start", "bgplb-node-agent")
    installed.wait(lambda: installed.settled(other(owner)), "the return")


@pytest.mark.chaos
def test_killed_node_agent_is_restarted_without_packet_loss(installed: Installation, owner: str) -> None:
    node = installed[owner]
    before = node.main_pid("bgplb-node-agent")
    with no_packet_lost(installed):
        node.run("systemctl", "kill", "--kill-whom=main", "--signal=KILL", "bgplb-node-agent")
        node.wait(lambda: node.main_pid("bgplb-node-agent") not in (0, before), "the next node agent")
        installed.wait(lambda: installed.settled(owner), "everything as it was")


@pytest.mark.chaos
def test_stopping_the_leaders_orchestrator_unit_hands_over_leadership_without_packet_loss(
    installed: Installation, owner: str
) -> None:
    first = installed.leader()
    assert first is not None
    with no_packet_lost(installed):
        installed[first].run("systemctl", "stop", "bgplb-orchestrator")
        installed.wait(
            lambda: (installed.status().get("leader") or {}).get("name") not in (None, first), "another leader", 5
        )
    assert installed[first].property("bgplb-orchestrator", "Result") == "success"
    installed[first].run("systemctl", "start", "bgplb-orchestrator")


@pytest.mark.chaos
def test_documented_etcd_restore_procedure_works(installed: Installation, owner: str) -> None:
    page = read_page("docs/guides/etcd-snapshots.md").section("Backup and restore")
    save, stop, restore, accept = page.blocks("sh")
    first = installed["orch-1"]
    first.type(save)
    first.run("bgplb", "gateway", "drain", owner, "--reason", "after the snapshot")
    with no_packet_lost(installed):
        snapshot = Path(f"/proc/{first.pid}/root/root/etcd.snapshot")
        for name in ORCHESTRATORS[1:]:
            installed[name].receive([snapshot], "/root")
        for name in ORCHESTRATORS:
            installed[name].type(stop)
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda name: installed[name].type(restored_on(name, restore)), ORCHESTRATORS))
        installed.wait(lambda: "rejects this store" in first.ask("bgplb", "status").stdout, "the refusal", 60)
        first.type(accept)
        installed.wait(lambda: installed.settled(other(owner)), "the pool where it was when etcd was lost", 60)


def restored_on(name: str, restore: str) -> str:
    """The page's commands with a machine's own name and address; what they say of the whole cluster stays."""
    own = {
        "--name etcd-orch-1": f"--name etcd-{name}",
        "-urls https://10.99.0.11": f"-urls https://10.99.0.1{name[-1]}",
    }
    for text, instead in own.items():
        assert text in restore
        restore = restore.replace(text, instead)
    return restore


@pytest.fixture(scope="module")
def backend(installed: Installation) -> Iterator[None]:
    """A server on the gateways' LAN, behind DNAT."""
    with closing(NetworkNamespace("backend")) as host:
        installed.net.wire(host, "lan0", installed.net.provider, "backend")
        installed.net.provider.run("ip", "link", "set", "backend", "master", "lan")
        host.run("ip", "address", "add", f"{BACKEND}/24", "dev", "lan0")
        for gateway in GATEWAYS:
            installed[gateway].run("nft", SERVICE_NFT)
        serve = flows.command("serve", BACKEND_PORT, BACKEND)
        with subprocess.Popen(["nsenter", f"--target={host.pid}", "--net", *serve]) as server:
            yield
            server.kill()


@pytest.mark.usefixtures("backend", "owner")
def test_connections_survive_a_failover_with_the_daemons_running_under_systemd(installed: Installation) -> None:
    def holders() -> list[str]:
        return [name for name in GATEWAYS if SESSION_ADDRESS in installed[name].run("ip", "address")]

    def checked() -> bool:
        return all('"result": "passing"' in installed[name].journal("bgplb-node-agent") for name in GATEWAYS)

    def ok() -> bool:
        return installed["orch-1"].ask("bgplb", "status").stdout.startswith("OK")

    check = f"{{address: {PROXIED}, port: {BACKEND_PORT}, intervalSeconds: 1}}"
    installed.change_pool(f"  sessionAddresses: [{SESSION_ADDRESS}]\n  healthCheck: {check}\n")
    installed.wait(lambda: holders() and checked() and ok(), "the session address and passing health checks", 60)
    with flows.opened(installed.net.provider.pid, 20, [BACKEND_PORT], [PROXIED]) as survivors:
        (first,) = holders()
        installed.unplug(first)
        assert survivors() == {BACKEND_PORT: (20, 20)}
        assert holders() == [other(first)]
    installed.plug_in(first)


@pytest.mark.chaos
def test_package_removal_leaves_nothing_on_the_host(installed: Installation, owner: str) -> None:
    """This test must run last. Removing the package performs the guide's cleanup without errors."""
    with no_packet_lost(installed):
        said = installed[owner].run("apt-get", "remove", "bgplb-gateway")
    assert "was not removed" not in said
    node = installed[owner]
    assert "bgplb" not in node.run("ip", "-d", "link") + node.run("nft", "list", "ruleset") + node.run("ip", "netns")
    assert "10077" not in node.run("ip", "rule")
    assert node.ask("pgrep", "-x", "wireguard-go").stdout == ""
