"""Maintenance and a power cut on real nodes, under real applications. The tests share one cluster and run in order.

kube-proxy's IPVS mode needs another kernel; see tests/contract/vm/kube_proxy.py.
"""

from collections.abc import Iterator
from typing import Any

import pytest
import yaml
from bgplb_lab import cluster, kubectl, observe
from bgplb_lab.errors import LabError
from bgplb_lab.faults import catalog as faults
from bgplb_lab.pods import chart, events
from bgplb_lab.topology import ProxyMode

from tests.e2e.serve_a_cluster.applications import Applications, service
from tests.support.lab.rented_server import RentedServerLab
from tests.support.waiting import until

pytestmark = [pytest.mark.alone, pytest.mark.root, pytest.mark.lab, pytest.mark.chaos]

EVERYWHERE, LOCAL, ON_WORKER = "192.0.2.20", "192.0.2.21", "192.0.2.22"
RANGES = "{10.10.0.200-210,fd10::200-fd10::210}"


@pytest.fixture(scope="module")
def applications(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Applications]:
    with Applications(tmp_path_factory.mktemp("applications")) as made:
        yield made


@pytest.fixture(scope="module")
def lab(applications: Applications, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RentedServerLab]:
    with RentedServerLab.running("kept", tmp_path_factory.mktemp("kept"), ProxyMode.IPTABLES) as lab:
        applications.deploy(lab)
        services = service("everywhere", EVERYWHERE, {}), service("local", LOCAL, {}, "Local")
        kubectl.apply(lab, cluster.serialise([*services, service("on-worker", ON_WORKER, {"node": "worker-1"})]))
        wait(lab, "condition=networking.example.net/Served", "service/local", f"--namespace={cluster.NAMESPACE}")
        yield lab


def wait(lab: RentedServerLab, what: str, *subject: str, seconds: int = 50) -> None:
    kubectl.kubectl(lab, "wait", f"--for={what}", f"--timeout={seconds}s", *subject)


def pool_status(lab: RentedServerLab) -> Any:
    return kubectl.get(lab, f"eippool/{lab.topology.pool}")["status"]


def power_cut_condition(lab: RentedServerLab) -> dict[str, str]:
    return next(each for each in pool_status(lab)["conditions"] if each["type"] == "SurvivesPowerCut")


def use_proxy_mode(lab: RentedServerLab, mode: ProxyMode) -> None:
    """Restart kube-proxy on the gateways in this mode. It removes the rules of the other."""
    listing = (
        ("iptables-save", "-t", "nat") if mode is ProxyMode.IPTABLES else ("nft", "list", "table", "ip", "kube-proxy")
    )

    def is_programmed(node: str) -> bool:
        try:
            return ON_WORKER in lab.run_on(node, *listing)
        except LabError:
            return False

    for node in lab.topology.gateways:
        file = lab.path_in(node, f"{cluster.FOLDER}/proxy.yaml")
        if (config := yaml.safe_load(file.read_text()))["mode"] != mode.value:
            file.write_text(yaml.safe_dump(config | {"mode": mode.value}))
            lab.command(node, {"cmd": "kill", "name": cluster.PROXY, "hold": False})
    until(lambda: all(map(is_programmed, lab.topology.gateways)), "kube-proxy's rules", 60, 0.5)


def drain_owner(lab: RentedServerLab) -> tuple[str, int]:
    """Cordon and drain the owner. Returns its name, and how many connections remain on it."""
    owner, standby = events.wait_settled(lab)
    kubectl.kubectl(lab, "cordon", owner)
    observe.wait_settled(lab, events.SETTLE_TIMEOUT_S, standby, with_standby=False)
    kubectl.kubectl(lab, "drain", owner, "--ignore-daemonsets")
    (former,) = until(lambda: [x for x in pool_status(lab).get("formerOwners", ()) if "connections" in x], "a count")
    assert former["gateway"] == owner
    return owner, former["connections"]


@pytest.fixture(autouse=True)
def uncordoned(lab: RentedServerLab) -> None:
    kubectl.kubectl(lab, "uncordon", *lab.topology.gateways)
    events.wait_settled(lab)


def test_without_a_range_the_pool_says_what_a_power_cut_would_reset(lab: RentedServerLab) -> None:
    lab.wait_ok()
    found = power_cut_condition(lab)
    assert (found["status"], found["reason"]) == ("False", "NoRange")
    assert "sessionAddressRanges" in found["message"]


@pytest.mark.parametrize("mode", [ProxyMode.IPTABLES, ProxyMode.NFTABLES])
def test_without_a_range_all_connections_finish_on_the_drained_node(
    lab: RentedServerLab, applications: Applications, mode: ProxyMode
) -> None:
    use_proxy_mode(lab, mode)
    with applications.clients(lab, EVERYWHERE, LOCAL) as errors:
        node, remaining = drain_owner(lab)
        print(described := kubectl.kubectl(lab, "describe", f"eippool/{lab.topology.pool}"))
        with pytest.raises(LabError, match="timed out"):
            wait(lab, "condition=Drained", f"tunnelpeer/{node}", seconds=2)
    assert errors == []
    assert remaining >= 24
    assert f"connections remain on {node}, until" in described
    wait(lab, "condition=Drained", f"tunnelpeer/{node}")


def test_a_label_ends_the_remaining_connections(lab: RentedServerLab, applications: Applications) -> None:
    with applications.clients(lab, ON_WORKER) as errors:
        node, _ = drain_owner(lab)
        kubectl.kubectl(lab, "label", "tunnelpeer", node, "networking.example.net/end-connections=true")
        wait(lab, "condition=Drained", f"tunnelpeer/{node}", seconds=20)
    assert len(errors) == 3, errors


def test_adding_the_range_and_then_draining_resets_nothing(lab: RentedServerLab, applications: Applications) -> None:
    def is_warned() -> bool:
        return power_cut_condition(lab)["reason"] == "SessionAddressUnused"

    owner, _ = events.wait_settled(lab)
    with applications.clients(lab, EVERYWHERE) as earlier:
        chart.helm(lab, "upgrade", "bgplb", str(chart.CHART), "--reuse-values", f"--set=sessionAddressRanges={RANGES}")
        until(is_warned, "the warning about earlier connections", 120, 1, explain=lambda: pool_status(lab))
        assert events.sources(lab) == pool_status(lab)["sessionAddresses"]
        with applications.clients(lab, EVERYWHERE) as later:
            node, _ = drain_owner(lab)
    assert (node, earlier, later) == (owner, [], [])
    wait(lab, "condition=Drained", f"tunnelpeer/{node}")


@pytest.mark.parametrize("mode", [ProxyMode.NFTABLES, ProxyMode.IPTABLES])
def test_with_a_range_only_a_local_services_connections_stay(
    lab: RentedServerLab, applications: Applications, mode: ProxyMode
) -> None:
    use_proxy_mode(lab, mode)
    until(lambda: power_cut_condition(lab)["reason"] == "LocalServices", within_s=60, explain=lambda: pool_status(lab))
    with applications.clients(lab, EVERYWHERE, LOCAL) as errors:
        node, remaining = drain_owner(lab)
    assert errors == []
    assert 12 <= remaining < 24
    wait(lab, "condition=Drained", f"tunnelpeer/{node}")


def test_with_a_range_connections_survive_a_power_cut(lab: RentedServerLab, applications: Applications) -> None:
    kubectl.kubectl(lab, "delete", "service/local", f"--namespace={cluster.NAMESPACE}")
    wait(lab, "condition=SurvivesPowerCut", f"eippool/{lab.topology.pool}")
    owner, standby = events.wait_settled(lab)
    with applications.clients(lab, ON_WORKER) as errors:
        faults.inject(lab, "power-cut", owner)
        observe.wait_settled(lab, events.SETTLE_TIMEOUT_S, standby, with_standby=False)
    assert errors == []
