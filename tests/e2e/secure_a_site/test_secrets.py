"""Every fault and every command of the lab, with all the lab's secrets looked for in all that comes out of it."""

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from bgplb_lab import cluster, observe, usermode
from bgplb_lab.demo import MOVE_TIMEOUT_S
from bgplb_lab.errors import MissingPrerequisite, NotFound
from bgplb_lab.etcdctl import etcdctl
from bgplb_lab.faults import catalog as faults
from bgplb_lab.lab import Lab
from bgplb_lab.topology import Auth

from tests.support.every_command import LAB_COMMANDS
from tests.support.lab.leak_scanner import LeakScanner
from tests.support.lab.lifecycle import need_prerequisites
from tests.support.pinned import pinned, unavailable

FAULTS = {
    "power-cut": "--on standby",
    "link-cut": "--on standby",
    "cluster-link-cut": "--on active",
    "one-way-cut": "in --on active",
    "edge-link-cut": "edge-1 --on active",
    "loss": "5 --on active",
    "nat-remap": "--on nat-a",
    "wireguard-down": "--on active",
    "narrow-path": "--on standby",
    "route-flush": "--on edge-1",
    "rule-flush": "--on active",
    "nft-flush": "--on active",
    "firewall": "--on standby",
    "bird-kill": "--on standby",
    "bird-freeze": "--on active",
    "agent-kill": "--on active",
    "agent-freeze": "--on standby",
    "edge-agent-kill": "--on edge-1",
    "edge-bird-kill": "--on edge-1",
    "edge-reboot": "--on edge-1",
    "orchestrator-kill": "--on leader",
    "orchestrator-term": "--on leader",
    "orchestrator-freeze": "--on leader",
    "orchestrators-stop": "--on all",
    "etcd-kill": "--on etcd-leader",
    "etcd-freeze": "--on etcd-leader",
    "etcd-stop": "--on all",
    "api-kill": "--on kube-1",
    "api-freeze": "--on kube-1",
    "api-slow": "--on kube-1",
    "clock-jump": "+1h --on leader",
    "disk": "slow --on leader",
    "partition": "etcd --on leader",
    "uplink-cut": "--on nat-a",
    "saturate": "up",
    "transit-cut": "--on edge-1",
    "forward-drop": "--on edge-1",
    "vpn-rules": "--on active",
    "dnat-missing": "--on active",
    "overlay-cut": "--on active",
    "service-kill": "--on worker-1",
}
"""How each fault strikes."""
IN_A_LAB = {
    "lab up": ("--id {lab} --auth {auth} --kubernetes", "--id {lab}"),
    "lab status": ("--id {lab}", "--id {lab} --json"),
    "lab shell": ("orch-1 --id {lab}",),
    "lab exec": (
        "orch-1 --id {lab} -- bgplb verify failover external-ip-pool-1 --unplanned --yes",
        "gw-z --id {lab} -- true",
    ),
    "lab logs": ("orch-1 --id {lab} -n 1000", "gw-z --id {lab}"),
    "lab fault": tuple(f"{name} {how} --id {{lab}}" for name, how in FAULTS.items()),
    "lab heal": ("--all --id {lab}", "power-cut --on gw-a --id {lab}"),
    "verify failover": ("no-such-pool",),
    "lab down": ("--id {lab}", "--id {lab}"),
}
"""Arguments of the commands that need a lab. A second entry is rejected, or is another form."""
LAB_CREATING_COMMANDS = {
    "lab demo": "--auth password --keep --json {folder}/record.json --picture {folder}/demo.svg",
    "lab scenario": "leader-killed-at-the-cut --keep --json {folder}/record.json",
    "lab bench failover": "--runs 1 --auth certificate --keep --json {folder}/record.json",
    "lab bench leader": "--runs 1 --auth password --keep --json {folder}/record.json",
    "lab bench idle": "--pools 1 --seconds 1 --keep --json {folder}/record.json",
    "lab bench steady": "--seconds 1 --keep --json {folder}/record.json",
    "lab bench saturated": "--seconds 1 --keep --json {folder}/record.json",
    "lab bench blips": "--runs 1 --keep --json {folder}/record.json",
    "lab bench tenants": "--runs 1 --json {folder}/record.json",
    "lab bench pods": "--runs 1 --json {folder}/record.json",
    "lab bench rivals": "--runs 1 --json {folder}/record.json",
    "lab bench throughput": "--pools 1 --runs 1 --keep --json {folder}/record.json",
    "lab bench instructions": "--runs 1 --json {folder}/record.json",
    "lab bench loaded": "--runs 1 --flow-rate 100 --bulk 10 --keep --json {folder}/record.json",
    "lab bench conntrack": "--seconds 1 --timeout 15 --entries 1000 --json {folder}/record.json",
    "lab bench soak": "--moves 2 --warm-after 1 --json {folder}/record.json",
    "verify datapath": "--keep --json {folder}/record.json",
}
"""Arguments of the commands that create their own lab."""
IN_FORCE_S = 1.5
MEASURED = (0, 1)
"""Done, or done with a check that failed: what is measured is not judged here."""

pytestmark = [pytest.mark.alone, pytest.mark.root, pytest.mark.lab]


@pytest.fixture
def scanner() -> Iterator[LeakScanner]:
    """At a lab that does not stand yet; it is gone afterwards."""
    need_prerequisites()
    lab = Lab(f"s{os.getpid()}", print)
    try:
        yield LeakScanner(lab)
    finally:
        if lab.exists():
            lab.down()


@pytest.mark.quick
def test_secret_leak_tests_cover_every_lab_fault_and_command() -> None:
    """A new one has to be put into the tables above."""
    assert FAULTS.keys() == faults.FAULTS.keys()
    assert IN_A_LAB.keys() | LAB_CREATING_COMMANDS.keys() == LAB_COMMANDS


def run(look: LeakScanner, name: str, line: str, auth: Auth = Auth.NONE) -> int:
    """One of the commands above."""
    return look.run(*name.split(), *line.format(lab=look.lab.lab_id, auth=auth).split())


def run_each(look: LeakScanner, *names: str) -> None:
    """These commands of IN_A_LAB: the first of each in vain only if it has to be."""
    for name in names:
        codes = [run(look, name, line) for line in IN_A_LAB[name]]
        assert codes[0] == 0, (name, codes)
        assert 2 not in codes, (name, codes)


def assert_planted_secrets_are_found(lab: Lab) -> None:
    """Plant a secret in a log, the store, a command line and an environment, find each, and remove it."""
    look = LeakScanner(lab)
    look.scan_host()
    word = next(word for name, word in look.secrets.items() if name.startswith("gw-a/etc/bgplb/etcd."))
    log = lab.log_folder("orch-1") / "planted.log"
    log.write_text(f'{{"event": "log-in", "password": "{word}"}}\n')
    etcdctl(lab, "put", "/planted", word)
    sleeping = [sys.executable, "-c", "import time; time.sleep(60)"]
    with subprocess.Popen([*sleeping, word]) as result, subprocess.Popen(sleeping, env={"PLANTED": word}) as given:
        look.scan_host()
        result.kill()
        given.kill()
    look.scan_lab()
    log.unlink()
    etcdctl(lab, "del", "/planted")
    program = Path(sys.executable).name
    wanted = {"orch-1/planted.log", "the store", f"command line of {program}", f"environment of {program}"}
    assert {found.partition(" in ")[2] for found in look.leaks()} == wanted


@pytest.mark.chaos
@pytest.mark.timeout(30 * len(FAULTS))
@pytest.mark.parametrize("auth", [Auth.CERTIFICATE, Auth.PASSWORD])
def test_lab_leaks_no_secret_under_any_fault_or_command(scanner: LeakScanner, auth: Auth) -> None:
    for name in cluster.PINNED:
        pinned(name)
    assert [run(scanner, "lab up", line, auth) for line in IN_A_LAB["lab up"]] == [0, 6]
    scanner.lab = Lab(scanner.lab.lab_id, print)
    settled = observe.wait_settled(scanner.lab, 2 * MOVE_TIMEOUT_S)
    run_each(scanner, "lab status", "lab shell", "lab exec")
    for line in IN_A_LAB["lab fault"]:
        possible = faults.FAULTS[line.split()[0]].is_supported_by(scanner.lab.topology)
        # The previous fault may be detected only after it was healed, which leaves the role vacant for a moment.
        named = line.replace("--on standby", f"--on {settled['standby']}")
        assert run(scanner, "lab fault", named) == (0 if possible else NotFound.exit_code), scanner.printed
        time.sleep(IN_FORCE_S)
        scanner.scan_host()
        run(scanner, "lab exec", "orch-1 --id {lab} -- bgplb status")
        assert run(scanner, "lab heal", IN_A_LAB["lab heal"][0]) == 0, scanner.printed
        settled = observe.wait_settled(scanner.lab, 2 * MOVE_TIMEOUT_S)
    run_each(scanner, "lab logs", "lab heal")
    scanner.scan_host()
    scanner.scan_lab()
    assert scanner.leaks() == set()
    assert_planted_secrets_are_found(scanner.lab)
    assert [run(scanner, "lab down", line) for line in IN_A_LAB["lab down"]] == [0, 4]
    assert scanner.leaks() == set()


@pytest.mark.chaos
@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", LAB_CREATING_COMMANDS)
def test_commands_that_create_a_lab_leak_no_secret(scanner: LeakScanner, tmp_path: Path, name: str) -> None:
    if name == "lab bench tenants" and not usermode.has_srv6():
        pytest.skip("needs a kernel with SRv6: in a guest kernel, the lab's files and processes cannot be inspected")
    line = LAB_CREATING_COMMANDS[name].format(folder=tmp_path)
    code = run(scanner, name, f"{line} --id {{lab}}")
    if code == MissingPrerequisite.exit_code:
        unavailable(f"needs what is missing here: {scanner.printed.strip()}")
    assert code in MEASURED, scanner.printed
    if scanner.lab.exists():
        scanner.lab = Lab(scanner.lab.lab_id, print)
        scanner.scan_host()
        scanner.scan_lab()
    for path in tmp_path.iterdir():
        scanner.record(path.name, path.read_text())
    assert "record.json" in scanner.outputs
    assert (scanner.leaks(("conntrackd",)) if name == "lab bench conntrack" else scanner.leaks()) == set()
