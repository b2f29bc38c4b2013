"""What clients get outranks what pods and endpoints suggest. The tests share a cluster and run in order.

nftables rules stand in for a policy engine and for Cilium's proxy.
"""

import json
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from bgplb_lab import addresses, cluster, demo, kubectl, observe, standard
from bgplb_lab.lab import Lab
from bgplb_lab.pods import chart, events
from bgplb_lab.topology import Cni

from tests.e2e.serve_a_cluster.ebpf_lab import wait_not_ok
from tests.support.lab.lifecycle import lab_options, need_machine, or_skip, running_lab
from tests.support.lab.status import read_status, wait_status
from tests.support.waiting import throughout

pytestmark = [pytest.mark.alone, pytest.mark.root, pytest.mark.lab, pytest.mark.chaos]

IN_NAMESPACE = f"--namespace={cluster.NAMESPACE}"
OWNER, STANDBY = "gw-a", "gw-b"
INGRESS = "192.0.2.20"
FROM_NODES = "ip saddr & 255.255.0.255 == 10.244.0.0 drop"
QUIET_S = 15
"""Longer than the pod check and the Service probe take to report a fault."""


@pytest.fixture(scope="module", params=[{"cni": Cni.CILIUM}, {}], ids=["cilium", "kube-proxy"])
def lab(request: pytest.FixtureRequest) -> Iterator[Lab]:
    """The first Service has its pod on the standby, and the Service `other` on the worker."""
    need_machine()
    topology = standard.topology(lab_options(pods=True, **request.param))
    with or_skip(), running_lab(Lab(f"obs{os.getpid()}", print, topology)) as lab:
        deployment = kubectl.get(lab, IN_NAMESPACE, f"deployment/{chart.ECHO}")
        deployment["metadata"] = {"name": "other", "namespace": cluster.NAMESPACE}
        service = cluster.service(1, addresses.SECOND_SERVICES)
        service["metadata"]["name"] = "other"
        spec = deployment["spec"]
        service["spec"]["selector"] = spec["selector"]["matchLabels"] = {"role": "other"}
        spec["template"]["metadata"]["labels"] = {"role": "other"}
        kubectl.apply(lab, cluster.serialise([deployment, service]))
        chart.run_echo(lab, STANDBY)
        kubectl.wait_reachable(lab, *addresses.SERVICES, *addresses.SECOND_SERVICES)
        yield lab


def wait_ok(lab: Lab) -> dict:
    return wait_status(lab, "status OK", lambda status: status["verdict"]["word"] == "OK")["pools"][0]


def settle(lab: Lab, owner: str = OWNER) -> int:
    if events.wait_settled(lab)[0] != owner:
        demo.move_pool(lab, owner, "the test's layout")
    observe.wait_settled(lab, events.SETTLE_TIMEOUT_S, owner)
    return wait_ok(lab)["epoch"]


def stays(lab: Lab, word: str, epoch: int, seconds: float = QUIET_S) -> None:
    for _ in throughout(seconds, 1):
        status = read_status(lab)
        assert (status["verdict"]["word"], status["pools"][0]["epoch"]) == (word, epoch), status["verdict"]


def wait_moved(lab: Lab) -> None:
    start_s = time.monotonic()
    observe.wait_settled(lab, events.SETTLE_TIMEOUT_S, STANDBY, with_standby=False)
    print(f"moved after {time.monotonic() - start_s:.1f} s")
    connect(lab, addresses.SERVICE)


def pod_of(lab: Lab, service: str) -> str:
    slices = kubectl.get(lab, IN_NAMESPACE, "endpointslices", f"--selector=kubernetes.io/service-name={service}")
    (endpoints,) = (each["endpoints"] for each in slices["items"] if each["addressType"] == "IPv4")
    return next(each["addresses"][0] for each in endpoints if each["conditions"]["ready"])


def connect(lab: Lab, address: str) -> None:
    code = f"import socket; socket.create_connection(('{address}', {addresses.TCP_PORT}), 5)"
    lab.run_on("client", lab.programs.script("echo")[0], "-c", code)


@contextmanager
def rules(lab: Lab, chains: str, *nodes: str) -> Iterator[None]:
    for node in nodes:
        lab.run_on(node, "nft", "-f", "-", stdin=f"table ip stand_in {{\n{chains}\n}}\n")
    try:
        yield
    finally:
        for node in nodes:
            lab.run_on(node, "nft", "delete table ip stand_in")


def policy(pod: str, rule: str) -> str:
    """On the forward hook, so that it admits the pod's own node as every policy engine does."""
    return f"chain to_pods {{ type filter hook forward priority -10; ip daddr {pod} {rule}; }}"


def test_a_policy_for_internet_clients_changes_nothing_but_a_broken_overlay_still_moves_the_pool(lab: Lab) -> None:
    if lab.topology.cni is not Cni.CILIUM:
        pytest.skip("kube-proxy gives clients the probe's address")
    epoch = settle(lab)
    stays(lab, "OK", epoch, 5)  # the pods answer first
    with (
        rules(lab, policy(pod_of(lab, cluster.SERVICE), FROM_NODES), STANDBY),
        rules(lab, policy(pod_of(lab, "other"), FROM_NODES), "worker-1"),
    ):
        stays(lab, "OK", epoch)
        assert events.measure(lab, lambda: stays(lab, "OK", epoch, 5)).broken == 0
        print("overlay cut under the policy:", events.cut_overlay(lab))
        stays(lab, "OK", settle(lab, STANDBY), 8)  # now it is the standby that misses the pod


def test_a_dropped_health_check_moves_the_pool_only_if_the_edge_is_dropped_too(lab: Lab) -> None:
    if lab.topology.cni is not Cni.CILIUM:
        pytest.skip("kube-proxy gives clients the check's address")
    pool, pod = f"eippool/{observe.pool(lab)['name']}", pod_of(lab, cluster.SERVICE)
    events.patch(lab, pool, {"healthCheck": {"address": addresses.SERVICE, "port": addresses.TCP_PORT}})
    try:
        wait_status(lab, "a result", lambda status: status["pools"][0].get("health_check") == "passing")
        epoch = settle(lab)
        with rules(lab, policy(pod, FROM_NODES), STANDBY):
            wait_not_ok(lab, "but not the health check")
            stays(lab, "DEGRADED", epoch)
            connect(lab, addresses.SERVICE)
            lab.run_on(STANDBY, "nft", f"add rule ip stand_in to_pods ip daddr {pod} iifname != bgplb-* drop")
            wait_moved(lab)
    finally:
        events.patch(lab, pool, {"healthCheck": None})


def test_where_nodes_ignore_pings_the_edge_tells_a_policy_from_a_lost_pod(lab: Lab) -> None:
    if lab.topology.cni is not Cni.CILIUM:
        pytest.skip("kube-proxy gives clients the probe's address")
    pod = pod_of(lab, cluster.SERVICE)
    firewall = "chain host { type filter hook input priority 0; iif != lo ip daddr 10.244.0.0/16 icmp type 8 drop; }"
    with rules(lab, f"{firewall}\n{policy(pod, 'counter')}", STANDBY):
        time.sleep(10)  # nothing shows when the gateways have seen the firewall
        epoch = settle(lab)
        lab.run_on(STANDBY, "nft", f"add rule ip stand_in to_pods ip daddr {pod} {FROM_NODES}")
        wait_not_ok(lab, f"ready pods on {STANDBY} do not answer")
        stays(lab, "DEGRADED", epoch)
        connect(lab, addresses.SERVICE)
        lab.run_on(STANDBY, "nft", f"add rule ip stand_in to_pods ip daddr {pod} iifname != bgplb-* drop")
        wait_moved(lab)
        stays(lab, "DEGRADED", observe.pool(lab)["epoch"])
        wait_not_ok(lab, f"cannot reach the pods on {STANDBY}")
    wait_ok(lab)


@pytest.mark.parametrize("action", ["drop", "reject"])
def test_a_service_that_is_cut_off_is_named_and_its_pool_stays(lab: Lab, action: str) -> None:
    epoch = settle(lab)
    with rules(lab, policy(pod_of(lab, cluster.SERVICE), action), STANDBY):
        wait_not_ok(lab, f"{cluster.NAMESPACE}/{cluster.SERVICE} at {addresses.SERVICE}")
        stays(lab, "DEGRADED", epoch, 5)
        connect(lab, addresses.SECOND_SERVICE)
    assert wait_ok(lab)["epoch"] == epoch


def test_a_later_policy_for_some_clients_degrades_nothing(lab: Lab) -> None:
    if lab.topology.cni is Cni.CILIUM:
        pytest.skip("the policy sees the same addresses as with kube-proxy")
    settle(lab)
    print("overlay cut:", events.cut_overlay(lab))
    epoch = settle(lab, STANDBY)
    office = {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": "office", "namespace": cluster.NAMESPACE},
        "spec": {
            "podSelector": {"matchLabels": cluster.APP},
            "ingress": [{"from": [{"ipBlock": {"cidr": f"{addresses.CLIENT}/32"}}]}],
        },
    }
    kubectl.apply(lab, json.dumps(office))
    with rules(lab, policy(pod_of(lab, cluster.SERVICE), f"ip saddr != {addresses.CLIENT} reject"), STANDBY):
        stays(lab, "OK", epoch)
        connect(lab, addresses.SERVICE)


def test_an_ingress_without_pods_is_served_for_as_long_as_it_answers(lab: Lab) -> None:
    if lab.topology.cni is not Cni.CILIUM:
        pytest.skip("it is Cilium that serves such Services")

    def wait_served(status: str) -> None:
        condition = f"--for=condition=networking.example.net/Served={status}"
        kubectl.kubectl(lab, "wait", condition, "--timeout=50s", IN_NAMESPACE, "service/ingress")

    epoch = settle(lab)
    service = cluster.service(1, (INGRESS,))
    service["metadata"]["name"] = "ingress"
    service["spec"] |= {"selector": {}, "ipFamilyPolicy": "SingleStack", "externalTrafficPolicy": "Local"}
    placeholder = {
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"name": "ingress", "labels": {"kubernetes.io/service-name": "ingress"}},
        "addressType": "IPv4",
        "endpoints": [{"addresses": ["192.192.192.192"], "conditions": {"ready": True}}],
        "ports": [{"port": 9999}],  # no port of the Service has this name, so nothing is sent there
    }
    pod = pod_of(lab, "other")
    proxy = f"""
        chain requests {{ type nat hook prerouting priority -110; ip daddr {INGRESS} dnat to {pod}; }}
        chain sources {{ type nat hook postrouting priority 90; ct original ip daddr {INGRESS} masquerade; }}"""
    with rules(lab, proxy, OWNER, STANDBY):
        kubectl.apply(lab, cluster.serialise([service, placeholder]), IN_NAMESPACE)
        wait_served("True")
        kubectl.kubectl(lab, "delete", IN_NAMESPACE, "service", cluster.SERVICE, "other")
        stays(lab, "OK", epoch)
        connect(lab, INGRESS)
    wait_not_ok(lab, "NoLocalEndpoints")
    wait_served("False")
    events.patch(lab, "service/ingress", {"externalTrafficPolicy": "Cluster"})
    wait_status(lab, "doubt", lambda status: status["verdict"]["word"] == "UNKNOWN")
    with rules(lab, proxy, OWNER, STANDBY):
        assert wait_ok(lab)["service_probe"] == "passing"
        kubectl.kubectl(lab, "delete", IN_NAMESPACE, "endpointslice/ingress")
        events.patch(lab, "service/ingress", {"externalTrafficPolicy": "Local"})
        wait_served("True")
        wait_ok(lab)
        stays(lab, "OK", epoch, 5)
    wait_not_ok(lab, "NoLocalEndpoints")
