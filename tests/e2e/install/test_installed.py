"""The packages on a bare Debian with systemd: installed, upgraded under a running agent, removed and purged."""

import json
import re
import ssl
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.daemons.box import need
from tests.support.repository.sources import REPOSITORY
from tests.support.sites.built import debian, packages
from tests.support.sites.systemd_machine import SystemdMachine

pytestmark = [pytest.mark.early("packages"), pytest.mark.root, pytest.mark.timeout(600)]

OLDER = "0~older"
NOT_OURS = ("/dev", "/proc", "/run", "/sys", "/tmp", "/root", "/var/cache", "/var/lib/apt", "/var/lib/dpkg", "/var/log")
"""Where others keep account of what was installed."""
NEEDED = ("etcd-server", "netbase", "nftables")
"""The packages' dependency, the agent's etcd, and the tool of `system_snapshot`."""
CONFIG = 'name: edge-1\netcd: {endpoints: ["http://127.0.0.1:2379"]}\n'
COMPLETE = """\
. /usr/share/bash-completion/completions/bgplb
COMP_LINE='bgplb gateway dr' COMP_POINT=16
_bgplb_completion bgplb
echo "${COMPREPLY[@]}"
"""


def repack_as_older_version(package: Path, folder: Path) -> Path:
    """The same package as one that was built before."""
    root = folder / package.name.partition("_")[0]
    subprocess.run(["dpkg-deb", "--raw-extract", str(package), str(root)], check=True)
    control = root / "DEBIAN" / "control"
    version = re.findall(r"^Version: (.*)$", control.read_text(), re.MULTILINE)[0]
    control.write_text(control.read_text().replace(version, OLDER))
    subprocess.run(["dpkg-deb", "--root-owner-group", "-Znone", "--build", str(root)], check=True, capture_output=True)
    return root.with_name(f"{root.name}.deb")


def system_snapshot(machine: SystemdMachine) -> set[str]:
    """The machine's files, users, groups, rules, links and nftables ruleset."""
    left_out = [word for path in NOT_OURS for word in ("-path", path, "-prune", "-o")]
    files = machine.run("find", "/", "-xdev", *left_out, "-print").splitlines()
    kernel = machine.run("ip", "rule") + machine.run("ip", "link") + machine.run("nft", "list", "ruleset")
    return {*files, *machine.read("/etc/passwd").splitlines(), *machine.read("/etc/group").splitlines(), kernel}


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SystemdMachine]:
    """A host with our packages' dependencies, but without our packages."""
    need("dpkg-deb")
    folder = tmp_path_factory.mktemp("installed")
    made = SystemdMachine(folder, "edge-1", debian())
    try:
        made.run("ip", "link", "set", "lo", "up")
        made.run("apt-get", "install", *NEEDED)
        made.receive([repack_as_older_version(package, folder) for package in packages()], "/root/older")
        made.receive(packages(), "/root/newer")
        yield made
    finally:
        made.close()


@pytest.fixture(scope="module")
def before(machine: SystemdMachine) -> set[str]:
    return system_snapshot(machine)


def test_installing_the_debian_packages_starts_and_enables_no_bgplb_unit(
    machine: SystemdMachine, before: set[str]
) -> None:
    machine.type("apt-get install ./*.deb", "/root/older")
    units = machine.run("systemctl", "list-unit-files", "--no-legend", "bgplb*").split("\n")[:-1]
    assert {line.split()[0] for line in units} == {each.name for each in REPOSITORY.glob("deploy/systemd/bgplb-*")}
    assert {line.split()[1] for line in units} == {"disabled", "static"}
    assert machine.run("systemctl", "list-units", "--all", "--no-legend", "bgplb*") == ""
    machine.run("systemd-analyze", "verify", "--man=no", *(line.split()[0] for line in units))


def test_packaged_bgplb_command_runs_with_its_own_python(machine: SystemdMachine) -> None:
    assert re.match(r"bgplb \S+, Python 3\.15\.", machine.run("bgplb", "version"))
    assert "no bgplb configuration" in machine.ask("bgplb", "doctor").stdout
    assert machine.run("bash", "-c", COMPLETE) == "drain\n"
    for package, role in (("orchestrator", "orchestrator"), ("edge", "edge-agent"), ("gateway", "node-agent")):
        machine.run("bgplb", "config", "check", role, f"/usr/share/doc/bgplb-{package}/examples/{role}.yaml")


def test_the_packaged_python_keeps_its_strict_certificate_checks(machine: SystemdMachine) -> None:
    program = "import ssl; print(int(ssl.create_default_context().verify_flags))"
    assert int(machine.run("/usr/lib/bgplb/bin/python3", "-c", program)) & ssl.VERIFY_X509_STRICT


def test_the_sbom_names_the_parts_that_the_build_changes(machine: SystemdMachine) -> None:
    components = json.loads(machine.read("/usr/share/doc/bgplb/sbom.cdx.json"))["components"]
    changed = {each["name"]: json.dumps(each["pedigree"]) for each in components if "pedigree" in each}
    debian = {"bird2", "iproute2", "nftables", "libxtables12"}
    assert changed.keys() == {
        *debian,
        "python",
        "uvloop",
        "kubernetes",
        "golang.zx2c4.com/wireguard",
        "go.etcd.io/etcd/server/v3",
    }
    assert "/usr/lib/bgplb/package/xtables" in changed["libxtables12"]


def test_the_kubernetes_client_loads_without_its_generated_models(machine: SystemdMachine) -> None:
    assert machine.run("find", "/usr/lib/bgplb", "-name", "v1_pod.*", "-o", "-name", "core_v1_api.*") == ""
    machine.run("/usr/lib/bgplb/bin/python3", "-c", "from orchestrator.kube.api import client")


def test_the_pages_that_messages_cite_are_installed(machine: SystemdMachine) -> None:
    cited = set(
        machine.run("sh", "-c", r"grep -rIoh 'docs/[-a-z/]*\.md' /usr/lib/bgplb/package/lib/*/*/orchestrator").split()
    )
    assert "docs/guides/firewall.md" in cited
    machine.run("ls", *(f"/usr/share/doc/bgplb/{page}" for page in cited))


def test_bird_idles_until_it_is_configured_and_a_restart_keeps_its_configuration(machine: SystemdMachine) -> None:
    def restart(router_id: str) -> None:
        machine.run("systemctl", "restart", "bgplb-bird")
        status = "birdc", "-s", "/run/bgplb/bird.ctl", "show", "status"
        machine.wait(lambda: f"Router ID is {router_id}" in machine.ask(*status).stdout, "BIRD")
        assert machine.property("bgplb-bird", "NRestarts") == "0"

    restart("127.0.0.1")
    machine.write("/run/bgplb/bird/bird.conf", "router id 192.0.2.1; protocol device {}", 0o640)
    restart("192.0.2.1")
    assert machine.run("stat", "--format=%a", "/run/bgplb/bird", "/run/bgplb/bird/bird.conf").split() == ["755", "640"]


def test_package_upgrade_does_not_restart_a_running_agent_and_prints_the_restart_command(
    machine: SystemdMachine,
) -> None:
    machine.write("/etc/bgplb/edge-agent.yaml", CONFIG)
    machine.run("systemctl", "enable", "--now", "bgplb-bird", "bgplb-edge-agent")
    machine.wait(lambda: '"registered"' in machine.journal("bgplb-edge-agent"), "the agent in etcd")
    process = machine.main_pid("bgplb-edge-agent")
    said = machine.type("apt-get install ./*.deb", "/root/newer")
    assert "bgplb upgrade" in said
    assert machine.main_pid("bgplb-edge-agent") == process
    assert OLDER not in machine.run("dpkg-query", "--show", "bgplb*")
    machine.run("systemctl", "restart", "bgplb-edge-agent")


def test_package_removal_disables_the_units_and_keeps_the_configuration(machine: SystemdMachine) -> None:
    machine.run("systemctl", "enable", "--now", "bgplb-join.socket")
    machine.run("systemctl", "enable", "bgplb-renew.timer")
    machine.run("apt-get", "remove", "bgplb*")
    assert machine.run("systemctl", "list-units", "--all", "--no-legend", "bgplb*") == ""
    assert machine.read("/etc/bgplb/edge-agent.yaml") == CONFIG
    assert machine.ask("test", "-e", "/var/lib/bgplb").returncode == 0


def test_purging_leaves_what_the_operator_wrote_and_nothing_else(machine: SystemdMachine, before: set[str]) -> None:
    machine.write("/etc/bgplb/etcd.key", "a key\n", 0o600)
    machine.run("systemd-sysusers", "--inline", "u bgplb-join - bgplb")
    machine.write("/etc/systemd/system/bgplb-join.socket.d/bgplb-site.conf", "[Socket]\n")
    machine.run("chown", "bgplb:bgplb-join", "/etc/bgplb/etcd.key")
    machine.run("install", "--directory", "--owner=bgplb", "/var/lib/bgplb-orchestrator")
    unit = "[Service]\nExecStart=true\n[Install]\nWantedBy=multi-user.target\n"
    machine.write("/etc/systemd/system/bgplb-firewall.service", unit)
    machine.run("systemctl", "enable", "bgplb-firewall")
    machine.run("apt-get", "purge", "bgplb*")
    assert machine.run("stat", "--format=%U:%G", "/etc/bgplb/etcd.key") == "root:root\n"
    assert system_snapshot(machine) - before == {"/etc/bgplb", "/etc/bgplb/edge-agent.yaml", "/etc/bgplb/etcd.key"}
    assert before - system_snapshot(machine) == set()
