"""The chart on real nodes: an upgrade, a rollback, and rendered manifests on a read-only /etc. In order."""

import shlex
from hashlib import sha256

import pytest
from bgplb_lab import kubectl, observe
from bgplb_lab.pods import chart, events
from bgplb_lab.probes import Prober

from tests.support.lab.released_chart import SMALL, lab, wait_ok
from tests.support.lab.rented_server import RentedServerLab
from tests.support.repository.pages import read_page
from tests.support.sites.built import packages

__all__ = ["lab"]

pytestmark = [pytest.mark.alone, pytest.mark.root, pytest.mark.lab, pytest.mark.chaos]

ETC_FOLDER, KEY_FOLDER = "/etc/bgplb", "/var/lib/bgplb/pki"


def keys(lab: RentedServerLab) -> list[str]:
    paths = (f"{KEY_FOLDER}/etcd.key", "/var/lib/bgplb/wireguard.key")
    return [
        sha256(lab.path_in(node, path).read_bytes()).hexdigest() for node in lab.topology.gateways for path in paths
    ]


def test_gateways_keep_their_keys_through_an_upgrade_and_a_rollback(lab: RentedServerLab) -> None:
    wait_ok(lab)
    before = keys(lab)
    kubectl.kubectl(lab, "apply", "--server-side", "--force-conflicts", f"--filename={chart.CHART / 'crds'}")
    upgrade = ("upgrade", "bgplb", str(chart.CHART), *lab.values, SMALL)
    for command in (upgrade, ("rollback", "bgplb"), upgrade):
        chart.helm(lab, *command)
        wait_ok(lab)
        assert keys(lab) == before, command[0]


def test_the_next_upgrade_of_the_chart_is_no_move(lab: RentedServerLab) -> None:
    before = observe.pool(lab)["epoch"]
    print(cost := events.upgrade_gateways(lab))
    assert (cost.broken, observe.pool(lab)["epoch"]) == (0, before), cost


def test_upgrading_the_server_loses_no_packet(lab: RentedServerLab) -> None:
    lab.server.receive((packages()[0].parent / "server").glob("*.deb"), "/root/new")
    lab.server.type("apt-get install ./new/*.deb")
    wait_ok(lab)
    epoch = observe.pool(lab)["epoch"]
    with Prober(lab, interval_us=events.PROBE_INTERVAL_US) as prober:
        prober.wait_until(100)
        done = lab.server.ask("sh", "-c", "bgplb upgrade --timeout=90 2>&1", timeout_s=chart.TIMEOUT_S)
    print(done.stdout)
    assert done.returncode == 0
    assert prober.stop().counts.lost == 0
    assert observe.pool(lab)["epoch"] == epoch


def test_helm_uninstall_leaves_nothing_after_an_upgrade(lab: RentedServerLab) -> None:
    assert events.uninstall(lab) == []


def test_rendered_manifests_serve_on_nodes_with_a_read_only_etc(lab: RentedServerLab) -> None:
    for node in lab.topology.gateways:  # each has its own mount namespace, with a tmpfs as /etc
        if lab.path_in(node, ETC_FOLDER).exists():
            lab.run_on(node, "umount", ETC_FOLDER)
            lab.run_on(node, "rmdir", ETC_FOLDER)
        lab.run_on(node, "mount", "-o", "remount,bind,ro", "/etc")
        with pytest.raises(OSError, match="Read-only"):
            lab.path_in(node, ETC_FOLDER).mkdir()
    kubectl.apply(lab, chart.helm(lab, "template", "bgplb", str(chart.CHART), *lab.values, SMALL))
    chart.wait_for_rollout(lab, chart.NAMESPACE, chart.ORCHESTRATORS)
    kubectl.apply_services(lab)
    wait_ok(lab)
    running = kubectl.kubectl(lab, "get", "daemonsets,jobs", f"--namespace={chart.NODE_NAMESPACE}", "--output=name")
    assert running.split() == ["daemonset.apps/enrolment", "daemonset.apps/gateway"]


def test_the_manual_cleans_the_nodes_of_a_rendered_installation(lab: RentedServerLab) -> None:
    (commands,) = read_page("docs/reference/gateway-pods.md").section("Without Helm's hooks").blocks("sh")
    script = commands.replace("chart/bgplb-*.tgz", str(chart.CHART)).replace("OPTIONS", shlex.join(lab.values))
    lab.run_on(kubectl.CONTROL_PLANE, "sh", "-ec", script, timeout_s=chart.TIMEOUT_S, environment=lab.environment)
    others = (chart.ORCHESTRATORS, "deployment/enroller", f"--namespace={chart.NAMESPACE}")
    kubectl.kubectl(lab, "delete", "--cascade=foreground", *others, timeout_s=chart.TIMEOUT_S)
    assert [line for node in lab.topology.gateways for line in events.leftovers(lab, node)] == []
