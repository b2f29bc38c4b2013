"""The host side of the VM tests, without a VM: prerequisite checks and result parsing."""

import re
from pathlib import Path

import pytest

from tests.contract.vm.conftest import Case, read
from tests.support.vm import machine
from tests.support.waiting import until


def test_missing_vm_prerequisites_are_listed_in_one_line() -> None:
    with pytest.raises(machine.Missing) as result:
        machine.check(lambda name: None)
    for package in (*machine.PROGRAMS.values(), "virtme-ng", "`make vm`"):
        assert package in str(result.value)
    assert "\n" not in str(result.value)


def test_vm_uses_the_newest_stock_kernel_whose_modules_are_installed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(machine, "MODULES", tmp_path)
    with pytest.raises(machine.Missing, match="linux-image-amd64"):
        machine.stock_kernel(tmp_path)
    for version in ("6.1.0-9-amd64", "6.1.0-57-amd64", "6.9.1-1-cloud-arm64", "7.0.0-1-amd64"):
        (tmp_path / f"vmlinuz-{version}").touch()
        if not version.startswith("7"):  # a kernel whose modules are gone can't be used
            (tmp_path / version).mkdir()
    assert machine.stock_kernel(tmp_path).name == "vmlinuz-6.1.0-57-amd64"


RECORD = """<testsuites><testsuite>
<testcase name="good"/>
<testcase name="left_out"><skipped message="needs a moon"/></testcase>
<testcase name="bad"><failure message="1 != 2">assert 1 == 2</failure></testcase>
<testcase name="torn"><error message="teardown">no such thing</error></testcase>
</testsuite></testsuites>"""


def test_vm_job_junit_report_is_parsed_per_case(tmp_path: Path) -> None:
    record = tmp_path / "job.xml"
    assert read(record) == [], "a job that did not come to its end has no cases"
    record.write_text(RECORD)
    assert read(record) == [
        Case("good", "passed", ""),
        Case("left_out", "skipped", "needs a moon"),
        Case("bad", "failed", "assert 1 == 2"),
        Case("torn", "failed", "no such thing"),
    ]


def test_guest_boot_marker_matches_the_awaited_text() -> None:
    assert re.search(rf'^echo "{re.escape(machine.BOOTED)}"$', machine.FIRST.read_text(), re.M)


@pytest.mark.root
def has_ended(pid: str) -> bool:
    try:
        return ") Z " in Path(f"/proc/{pid}/stat").read_text()
    except FileNotFoundError, ProcessLookupError:
        return True


def test_hung_guest_is_killed_with_its_child_processes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    program = tmp_path / "vng"
    program.write_text(f"#!/bin/sh\necho '{machine.BOOTED}'\nsleep 600 &\necho $! > {tmp_path}/child\nwait\n")
    program.chmod(0o755)
    monkeypatch.setattr(machine, "PATH", f"{tmp_path}:/usr/bin:/bin")
    said: list[str] = []
    with pytest.raises(machine.VmError, match="not over in 1 s"):
        machine.boot(Path("/boot/vmlinuz"), ["true"], tmp_path, 1.0, said.append, emulate=True)
    assert said == [machine.BOOTED]
    child = (tmp_path / "child").read_text().strip()
    until(lambda: has_ended(child), "the child's end", 10)


@pytest.mark.parametrize("emulated_boots", [True, False])
def test_vm_falls_back_to_emulation_without_working_kvm(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, emulated_boots: bool
) -> None:
    program = tmp_path / "vng"
    words = machine.BOOTED if emulated_boots else "no room"
    program.write_text(f"#!/bin/sh\ncase \"$*\" in *--disable-kvm*) echo '{words}';; *) echo 'MSR?'; exit 255;; esac\n")
    program.chmod(0o755)
    monkeypatch.setattr(machine, "PATH", f"{tmp_path}:/usr/bin:/bin")
    monkeypatch.setattr(machine, "boots_with", lambda *_: True)
    monkeypatch.setattr(machine, "check", lambda: None)
    monkeypatch.setattr(machine, "stock_kernel", lambda: Path("/boot/vmlinuz-6.1.0-57-amd64"))
    said: list[str] = []
    if not emulated_boots:
        with pytest.raises(machine.VmError, match="did not come up: no room"):
            machine.run(["true"], tmp_path, 10.0, said.append)
        return
    machine.run(["true"], tmp_path, 10.0, said.append)
    assert [line for line in said if "does not come up with it: MSR?" in line]
    assert "in emulation" in said[-2] and said[-1] == machine.BOOTED


@pytest.mark.parametrize(
    ("script", "boots"), [("echo 'VFS: Unable to mount root fs'", True), ("exit 1", False), ("exec sleep 600", False)]
)
def test_an_accelerator_counts_only_if_the_kernel_boots_with_it(tmp_path, monkeypatch, script, boots):
    program = tmp_path / "qemu-system-x86_64"
    program.write_text(f"#!/bin/sh\n{script}\n")
    program.chmod(0o755)
    monkeypatch.setattr(machine, "PATH", f"{tmp_path}:/usr/bin:/bin")
    assert machine.boots_with("kvm", Path("/boot/vmlinuz"), within_s=30 if boots else 0.2) == boots
