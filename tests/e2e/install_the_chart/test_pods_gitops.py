"""The chart on real nodes keeps its keys through forced upgrades, and reports their loss. In order."""

import json
import time
from collections.abc import Iterator

import pytest
from bgplb_lab import control, kubectl
from bgplb_lab.pods import chart

from tests.support.etcd.server import helm_values
from tests.support.lab.released_chart import SMALL, ReleasedChartLab, wait_ok

pytestmark = [pytest.mark.alone, pytest.mark.root, pytest.mark.lab, pytest.mark.chaos, pytest.mark.timeout(1200)]

SYSTEM = f"--namespace={chart.NAMESPACE}"
OWN, SPARES = ("cluster-key", "orchestrator-keys"), ("cluster", "orchestrator-logins")


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ReleasedChartLab]:
    with ReleasedChartLab.running("podgit", tmp_path_factory.mktemp("pods")) as lab:
        yield lab


def keys(lab: ReleasedChartLab, names: tuple[str, str]) -> dict[str, int]:
    secrets = kubectl.get(lab, "secrets", SYSTEM, *names)["items"]
    return {name: hash(text) for each in secrets for name, text in each.get("data", {}).items() if ".key" in name}


def pods(lab: ReleasedChartLab) -> set[str]:
    found = kubectl.get(lab, "pods", "--all-namespaces", "--selector=app.kubernetes.io/part-of=bgplb")["items"]
    return {each["metadata"]["uid"] for each in found}


def force_upgrade(lab: ReleasedChartLab) -> None:
    chart.helm(lab, "upgrade", "bgplb", str(chart.CHART), *lab.values, SMALL, "--force-replace", "--server-side=false")
    chart.wait_for_rollout(lab, chart.NAMESPACE, "deployment/enroller")
    wait_ok(lab)


def test_a_forced_upgrade_from_the_release_keeps_the_keys(lab: ReleasedChartLab) -> None:
    before = keys(lab, OWN)
    assert len(before) == 4
    kubectl.kubectl(lab, "apply", "--server-side", "--force-conflicts", f"--filename={chart.CHART / 'crds'}")
    force_upgrade(lab)
    assert keys(lab, OWN) == before


def test_served_again_after_a_forced_upgrade_and_the_deletion_of_every_pod(lab: ReleasedChartLab) -> None:
    before = keys(lab, OWN)
    running = pods(lab)
    force_upgrade(lab)
    assert pods(lab) == running
    started = time.monotonic()
    kubectl.kubectl(lab, "delete", "pods", "--all", "--all-namespaces", timeout_s=chart.TIMEOUT_S)
    wait_ok(lab)
    print(f"served and OK {time.monotonic() - started:.0f} s after the deletion began")
    assert pods(lab).isdisjoint(running)
    assert keys(lab, OWN) == keys(lab, SPARES) == before


def test_status_reports_the_loss_of_every_copy_and_its_fix_works(lab: ReleasedChartLab) -> None:
    def warning() -> dict[str, str] | None:
        status = json.loads(lab.server.ask("bgplb", "status", "-o", "json").stdout)
        return next((each for each in status.get("warnings", ()) if each["kind"] == "cluster-keys"), None)

    kubectl.kubectl(lab, "scale", SYSTEM, "deployment/enroller", "--replicas=0")
    kubectl.kubectl(lab, "delete", SYSTEM, "pods", "--selector=app.kubernetes.io/name=bgplb-enroller")
    kubectl.kubectl(lab, "delete", SYSTEM, "secrets", *OWN, *SPARES)
    kubectl.kubectl(lab, "scale", SYSTEM, "deployment/enroller", "--replicas=1")
    found = control.wait_for("a warning in the status", warning, chart.TIMEOUT_S, 5)
    print(lab.server.ask("bgplb", "status").stdout)
    assert found["urgent"]
    assert "'bgplb cluster remove' and 'bgplb token create'" in found["fix"]

    started = time.monotonic()
    lab.server.run("bgplb", "cluster", "remove")
    token = helm_values(lab.server.run("bgplb", "token", "create"))["token"]
    chart.helm(lab, "upgrade", "bgplb", str(chart.CHART), "--reuse-values", f"--set=token={token}")
    wait_ok(lab)
    print(f"served and OK {time.monotonic() - started:.0f} s after the removal")
    assert warning() is None
