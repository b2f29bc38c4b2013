"""Programs and running daemons of earlier releases work with the current files."""

import subprocess
import sys
from pathlib import Path

import pytest
import trustme

from tests.compat.releases import REPOSITORY, install

PROGRAM = Path(__file__).with_name("released_program.py")

LOAD_AFTER_UPGRADE = """
import importlib, sys
from pathlib import Path

for name in sys.argv[3:]:
    importlib.import_module(name)
for name, module in list(sys.modules.items()):  # the upgrade: what is not loaded yet now comes from the new files
    if name.split(".")[0] in ("fsm", "birdctl", "dataplane", "orchestrator") and hasattr(module, "__path__"):
        module.__path__ = [str(Path(sys.argv[1], *name.split(".")))]
from orchestrator.store import certificates, etcd_faults

assert certificates.__file__.startswith(sys.argv[1]) and etcd_faults.tls_fault
print(certificates.first_end(Path(sys.argv[2])).year)
"""


@pytest.fixture(scope="module")
def pythons(tmp_path_factory):
    folders = {release: tmp_path_factory.mktemp("release") for release in ("0.2.0", "0.3.0")}
    return {release: Path(install(release, folder)).with_name("python") for release, folder in folders.items()}


def output(*command):
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


def test_a_program_for_0_3_0_prints_the_same_results_as_under_that_release(pythons):
    expected = output(pythons["0.3.0"], "-I", PROGRAM)
    assert len(expected) == 9
    assert output(sys.executable, "-I", PROGRAM) == expected


@pytest.mark.parametrize(("release", "daemon"), [("0.2.0", "decide"), ("0.3.0", "orchestrator")])
def test_a_running_daemon_can_load_its_lazy_imports_after_a_package_upgrade(pythons, release, daemon, tmp_path):
    trustme.CA().cert_pem.write_to_path(tmp_path / "ca.pem")
    arguments = (REPOSITORY, tmp_path / "ca.pem", f"orchestrator.wiring.{daemon}")
    (year,) = output(pythons[release], "-I", "-c", LOAD_AFTER_UPGRADE, *arguments)
    assert int(year) > 2000
