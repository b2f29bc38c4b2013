"""A lab of real nodes that begins with the previous release's chart."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from bgplb_lab import addresses, kubectl
from bgplb_lab.pods import chart
from bgplb_lab.topology import ProxyMode

from tests.support.lab.rented_server import RentedServerLab
from tests.support.pinned import outside_time_limit
from tests.support.releases import PREVIOUS, unpack
from tests.support.sites.upgrading import released_packages

SMALL = "--set=orchestrators=1"


class ReleasedChartLab(RentedServerLab):
    """Starts with the chart and the image of the previous release, and with its packages on the server."""

    def __init__(self, lab_id: str, folder: Path) -> None:
        super().__init__(lab_id, folder, ProxyMode.IPTABLES)
        self.debs = sorted((released_packages(PREVIOUS, folder) / "server").glob("*.deb"))
        self.release = folder / "release"
        unpack(PREVIOUS, self.release)
        with outside_time_limit():
            build = [sys.executable, self.release / "deploy/image/build.py"]
            subprocess.run(build, env=os.environ | {"PYTHONPATH": str(self.release)}, check=True)

    def helm_install(self, *options: str) -> None:
        load = ("ctr", "--namespace=k8s.io", "images", "import", str(self.release / "build/image.tar"))
        for node in self.topology.kubelets:
            kubectl.kubectl(self, "wait", "--for=create", "--timeout=120s", f"node/{node}", timeout_s=chart.TIMEOUT_S)
            self.run_on(node, *load, timeout_s=chart.TIMEOUT_S, environment=self.environment)
        old = str(self.release / "deploy/kubernetes/chart")
        chart.helm(self, "install", "bgplb", old, "--create-namespace", *self.values, SMALL, *options)


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ReleasedChartLab]:
    with ReleasedChartLab.running("podup", tmp_path_factory.mktemp("pods")) as lab:
        yield lab


def wait_ok(lab: RentedServerLab) -> None:
    chart.wait_for_rollout(lab, chart.NAMESPACE, chart.ORCHESTRATORS)
    for workload in ("daemonset/enrolment", chart.GATEWAYS):
        chart.wait_for_rollout(lab, chart.NODE_NAMESPACE, workload)
    lab.wait_ok()
    assert kubectl.wait_reachable(lab, *addresses.SERVICES)
