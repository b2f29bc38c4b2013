"""The shipped chart, image and server package on real nodes. The tests share one cluster and run in order."""

import base64
import json
import os
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace

import pytest
from bgplb_lab import addresses, cluster, configs, demo, kubectl, observe, verify
from bgplb_lab.faults import catalog as faults
from bgplb_lab.pods import chart, events
from bgplb_lab.topology import ProxyMode

from fsm.cluster import NO_KUBE_PROXY
from tests.lab.rented_server import SITE, RentedServerLab
from tests.lab.standing import need_machine, or_skip, standing

pytestmark = [pytest.mark.root, pytest.mark.lab]


@pytest.fixture(scope="module", params=[ProxyMode.IPTABLES, pytest.param(ProxyMode.NFTABLES, marks=pytest.mark.chaos)])
def lab(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RentedServerLab]:
    need_machine()
    lab = RentedServerLab(f"pods{os.getpid()}", tmp_path_factory.mktemp("pods"), request.param)
    with closing(lab.server), or_skip(), standing(lab):
        yield lab


def wait_ok(lab: RentedServerLab) -> None:
    lab.server.run("bgplb", "status", "--wait", "90")


def test_three_steps_give_a_healthy_site_without_root_keys_or_privileged_pods(lab: RentedServerLab) -> None:
    wait_ok(lab)
    secrets = kubectl.kubectl(lab, "get", "secrets", "--all-namespaces", "--output=json")
    held = {base64.b64decode(value) for each in json.loads(secrets)["items"] for value in each.get("data", {}).values()}
    for key in ("ca.key", "root.key"):
        assert not any(lab.server.read(f"/etc/bgplb/site/pki/{key}").encode() in value for value in held)
    pods = kubectl.get(lab, "pods", f"--namespace={chart.NODE_NAMESPACE}")["items"]
    assert {pod["spec"]["nodeName"] for pod in pods} == set(lab.topology.gateways)
    assert '"privileged": true' not in json.dumps(pods)


def test_the_verification_table(lab: RentedServerLab) -> None:
    if events.settled(lab)[0] != demo.OWNER:
        lab.server.run("bgplb", "pool", "move", lab.topology.pool, "--to", demo.OWNER, "--reason", "a test")
        observe.wait_settled(lab, events.SETTLE_S, demo.OWNER)
    assert [row for row in verify.counted_in_lab(lab) if not row.ok] == []


def test_a_pool_leaves_an_owner_that_cannot_reach_pods(lab: RentedServerLab) -> None:
    cost = events.cut_overlay(lab)
    print(cost)
    assert 0 < cost.lost < cost.probes


def test_a_drain_and_a_rolling_update_lose_nothing(lab: RentedServerLab) -> None:
    events.keep_connections(lab)
    for event in (events.drain_owner, events.restart_gateways):
        wait_ok(lab)
        cost = event(lab)
        assert (cost.lost, cost.broken) == (0, 0), (event.__name__, cost)


def test_a_service_shares_the_servers_address(lab: RentedServerLab) -> None:
    ports = [{"protocol": "UDP", "port": addresses.UDP_PORT}]
    spec = {"gatewayRef": "default", "addresses": ["10.80.0.0/24"], "sharedPorts": ports}
    service = cluster.service(1, ())
    service["metadata"]["annotations"] = {"networking.example.net/eip-pool": "shared"}
    service["spec"] |= {"ipFamilyPolicy": "SingleStack", "ports": ports}
    kubectl.apply(lab, cluster.stated([{**configs.POOL, "metadata": {"name": "shared"}, "spec": spec}, service]))
    name = (f"--namespace={cluster.NAMESPACE}", f"service/{service['metadata']['name']}")
    kubectl.kubectl(lab, "wait", "--for=condition=networking.example.net/Served", "--timeout=50s", *name)
    public = kubectl.get(lab, *name)["metadata"]["annotations"]["networking.example.net/public-address"]
    assert public == SITE.address
    assert kubectl.reached_ns(lab, public)
    wait_ok(lab)
    kubectl.kubectl(lab, "delete", *name)


@pytest.mark.chaos
def test_a_node_that_lost_power_returns_as_a_standby_once_it_has_kube_proxy(lab: RentedServerLab) -> None:
    owner, standby = events.settled(lab)
    faults.strike(lab, "power-cut", owner)
    kubectl.reached_ns(lab, *addresses.SERVICES)
    machine = lab.machines[owner]
    proxy, node = machine.services
    lab.machines[owner] = replace(machine, services=(node,))
    faults.heal(lab, "power-cut", owner)
    lab.server.wait(lambda: NO_KUBE_PROXY in lab.server.ask("bgplb", "status").stdout, "its status", events.SETTLE_S)
    assert observe.pool(lab)["standby"] is None
    lab.command(owner, {"cmd": "add", "service": {"name": proxy.name, "argv": proxy.argv, "restart_after_s": 1}})
    observe.wait_settled(lab, events.SETTLE_S, standby)
    wait_ok(lab)


def test_a_pool_follows_the_pod_of_a_local_service(lab: RentedServerLab) -> None:
    events.use_local_policy(lab)
    print(events.replace_local_pod(lab))
    assert events.sources(lab) == [addresses.CLIENT, "2001:db8:51::10"]


def test_uninstalling_leaves_nothing_on_the_nodes(lab: RentedServerLab) -> None:
    assert events.uninstall(lab) == []
