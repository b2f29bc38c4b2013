"""The comparison benchmark, without a lab: a common network, valid configurations, fair ordering, the table."""

import shutil
import subprocess
from ipaddress import ip_interface
from pathlib import Path

import pytest
from bgplb_lab import control
from bgplb_lab.benchmarks import rivals, rivals_bench
from bgplb_lab.benchmarks.rivals_bench import RoundResult
from bgplb_lab.demo import EDGE, OWNER
from bgplb_lab.errors import MissingPrerequisite
from bgplb_lab.lab import port_name
from bgplb_lab.standard import FORWARDING_SYSCTLS
from bgplb_lab.topology import Host, Profile
from rich.console import Console

SYSTEMS = {way.name: way.topology for way in rivals.failover_systems()}
OURS = SYSTEMS["bgplb"]
RIVALS = {name: lab for name, lab in SYSTEMS.items() if name != "bgplb"}
FILES = {
    f"{name} {machine.name} {Path(path).name}": text
    for name, lab in RIVALS.items()
    for machine in lab.machines.values()
    for path, text in machine.files.items()
}
IFF_MULTICAST = 0x1000  # linux/if.h
CHECKS = {"bird.conf": ("bird", "-p", "-c"), "keepalived.conf": ("keepalived", "--config-test", "--use-file")}


def wires(machine: Host) -> tuple[object, ...]:
    """A host's network setup, independent of the software under test."""
    return machine.ports, machine.sysctls | FORWARDING_SYSCTLS, machine.nft


def test_rival_labs_have_the_same_network_and_services() -> None:
    for name, lab in RIVALS.items():
        assert {each: wires(lab.machines[each]) for each in lab.machines} == {
            each: wires(OURS.machines[each]) for each in lab.machines
        }, name
        assert (lab.services, lab.unmanaged, lab.profile) == (OURS.services, OURS.unmanaged, OURS.profile)


def test_rival_labs_run_no_bgplb_daemon_and_get_the_same_priority() -> None:
    """And what is left out has no part in the way of a packet."""
    urgent = {service.nice for service in OURS.machines[OWNER].services}
    for lab in RIVALS.values():
        services = [service for name in (EDGE, *rivals.GATEWAYS) for service in lab.machines[name].services]
        assert {service.name for service in services} <= {"operator-bird", "keepalived"}
        assert {service.nice for service in services} == urgent
        assert not {"etcd", "orchestrator"} & {machine.role for machine in lab.machines.values()}


def test_rival_lab_has_valid_interface_names_and_one_network_per_link() -> None:
    ports = [(machine.name, port) for machine in OURS.machines.values() for port in machine.ports]
    assert [name for name in (port_name(machine, port) for machine, port in ports) if len(name) > 15] == []
    on_lan = [ip_interface(text) for _, port in ports if port.bridge == rivals.EDGE_LAN for text in port.addresses]
    on_lan.append(ip_interface(f"{rivals.VIRTUAL_IP}/28"))
    assert len({address.ip for address in on_lan}) == len(on_lan) == 7
    assert len({address.network for address in on_lan}) == 2


@pytest.mark.parametrize("which", FILES)
def test_bird_and_keepalived_accept_the_rival_configs(which: str, tmp_path: Path) -> None:
    program, *options = CHECKS.get(which.split()[-1], ("",))
    if shutil.which(program, path=control.SERVICE_PATH) is None:
        pytest.skip(f"needs {program}")
    # keepalived wants the interface to be there, with multicast.
    flags = {path.parent.name: int(path.read_text(), 16) for path in Path("/sys/class/net").glob("*/flags")}
    port = next((name for name, value in flags.items() if value & IFF_MULTICAST), None)
    if port is None:
        pytest.skip("needs a network interface with multicast")
    path = tmp_path / "tested.conf"
    path.write_text(FILES[which].replace(rivals.GATEWAY_PORT, port))
    done = subprocess.run([program, *options, str(path)], capture_output=True, text=True, timeout=10, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_rivals_benchmark_rotates_the_starting_order() -> None:
    assert ["".join(each) for each in rivals_bench.rounds("ABC", 4)] == ["ABC", "BCA", "CAB", "ABC"]


def test_rivals_table_shows_median_and_worst_of_all_rounds() -> None:
    turns = [
        RoundResult(120, 100, 2.5, 180, 0, 2000, 20),
        RoundResult(150, 100, 0, None, 3, 2100),
        RoundResult(90, 100, 0, 190, 0, 2050),
    ]
    document = rivals_bench.document_of({"one": turns, "other": turns[1:2]}, 0.456)
    assert [turn["outage_ms"] for turn in document["ways"]["one"]] == [120, 150, 90]
    console = Console(width=80)
    with console.capture() as seen:
        console.print(rivals_bench.table(document))
    assert "runs: 3, load before: 0.46" in seen.get()
    rows = [[cell.strip() for cell in line.split("│")[1:-1]] for line in seen.get().splitlines() if "│" in line]
    assert rows == [
        ["power cut, outage (ms)", "120, 150", "150, 150"],
        ["cluster LAN lost, outage (ms)", "190, > 3000", "> 3000, > 3000"],
        ["power cut, outage / baseline", "1.20, 1.50", "1.50, 1.50"],
        ["planned move, probes lost", "0, 3", "3, 3"],
        ["idle packets a second", "0, 20", "0, 0"],
    ]


def test_rivals_benchmark_fails_unless_bgplb_is_quicker_by_its_target() -> None:
    limit_ms, keepalived = 100 * rivals_bench.TARGET_RATIOS[Profile.FAST], [RoundResult(100, 100, 0, 0, 0, 0)]
    ours = ([RoundResult(limit_ms + extra, 100, 0, 0, 0, 0)] for extra in (0, 1))
    assert [rivals_bench.outage_target(each, keepalived, Profile.FAST).ok for each in ours] == [True, False]


def test_rivals_benchmark_refuses_to_start_without_keepalived(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(control, "SERVICE_PATH", "/nowhere")
    with pytest.raises(MissingPrerequisite, match="make bench-rivals"):
        rivals_bench.bench("never", print, 1)
