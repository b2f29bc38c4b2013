"""A cluster's Services behind the real daemons; and troubles of its API server, which no failover may feel."""

import json
import select
import socket
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import pytest
from bgplb_lab import cluster, control, kubectl, observe
from bgplb_lab.addresses import SERVICE, TCP_PORT, UDP_PORT
from bgplb_lab.demo import EDGE, MOVE_TIMEOUT_S, OWNER, cut_and_return, move_pool
from bgplb_lab.errors import LabError
from bgplb_lab.faults import catalog as faults
from bgplb_lab.lab import Lab
from bgplb_lab.pods import events
from bgplb_lab.probes import RouteWatch

from tests.support import speed
from tests.support.internals import NO_KUBE_PROXY, in_namespace
from tests.support.lab.leak_scanner import COMMAND
from tests.support.lab.lifecycle import lab_options
from tests.support.lab.status import read_status, wait_status
from tests.support.lab.under_fault import outage_target
from tests.support.pinned import pinned
from tests.support.waiting import until

pytestmark = [pytest.mark.alone, pytest.mark.timeout(300, func_only=True)]  # the servers may have to be made first
OPTIONS = lab_options(kubernetes=True)
OTHER, PLANE = "gw-b", kubectl.CONTROL_PLANE
RIGHT_AFTER_S = 5
"""So soon after its return the API server has to know what happened without it."""


@pytest.fixture(scope="module", autouse=True)
def servers() -> None:
    """Skip, by name, where one can't be made."""
    for name in cluster.PINNED:
        pinned(name)


def wait_for_api_owner(lab: Lab, owner: str) -> None:
    """The API server says who owns the pool, or does so soon; raises LabError if not."""
    wanted = f"--for=jsonpath={{.status.owner}}={owner}"
    kubectl.kubectl(lab, "wait", wanted, f"--timeout={RIGHT_AFTER_S}s", f"eippools/{lab.topology.pool}")


def cut_power(lab: Lab, before: dict[str, Any], on_return: Callable[[], None]) -> None:
    """The owner's power goes: it costs what BFD needs, and every Service keeps its address."""
    watch = RouteWatch(lab, EDGE)
    cut = cut_and_return(lab, watch, before, on_return)
    watch.stop()
    assert cut.target == OTHER
    assert cut.baseline_ms is not None
    print(f"outage {cut.outage.outage_ms:.0f} ms, floor {cut.baseline_ms:.0f} ms")
    outage_target(cut.outage, cut.baseline_ms, 1.3)
    assert cut.recovery.lost == 0


@pytest.mark.chaos
def test_doctor_passes_all_custom_resource_and_metallb_checks_on_a_healthy_cluster(
    whole_lab: Lab, healthy: dict[str, Any]
) -> None:
    """The list of what must be so before clients come; the lab's administrator may read all of it."""
    wait_for_api_owner(whole_lab, OWNER)
    asked = (COMMAND, "doctor", "--kubeconfig", whole_lab.environment["KUBECONFIG"], "-o", "json")
    found = json.loads(whole_lab.run_on(PLANE, *asked))["findings"]
    words = {(finding["part"], finding["word"]) for finding in found}
    kinds = {"EdgeGateway", "EIPPool", "RouteAdvertisement", "TunnelPeer", "metallb"}
    assert {(kind, "ok") for kind in kinds} <= words, found
    assert {word for part, word in words if part in kinds} == {"ok"}, found


@pytest.mark.chaos
@pytest.mark.timed
def test_power_cut_failover_is_as_fast_with_the_api_server_down(whole_lab: Lab, healthy: dict[str, Any]) -> None:
    given = kubectl.addresses(whole_lab)
    faults.inject(whole_lab, "api-kill", PLANE)

    def restore_api_server() -> None:
        """Until then the booted gateway's kube-proxy cannot sync, so it is no standby."""
        until(lambda: NO_KUBE_PROXY in observe.check_settled(whole_lab, None, True)[1], NO_KUBE_PROXY, 60)
        faults.heal(whole_lab, "api-kill", PLANE)
        control.wait_for("the API server", lambda: kubectl.is_ready(whole_lab), 60.0, 0.1)
        kubectl.wait_for_proxy(whole_lab, OWNER)

    cut_power(whole_lab, healthy, restore_api_server)
    wait_for_api_owner(whole_lab, OTHER)
    assert kubectl.addresses(whole_lab) == given


@pytest.mark.chaos
@pytest.mark.parametrize("fault", ["api-freeze", "api-slow"])
def test_kubernetes_status_catches_up_after_an_api_outage(whole_lab: Lab, healthy: dict[str, Any], fault: str) -> None:
    wait_for_api_owner(whole_lab, OWNER)
    faults.inject(whole_lab, fault, PLANE)
    move_pool(whole_lab, OTHER, "a test")
    faults.heal(whole_lab, fault, PLANE)
    wait_for_api_owner(whole_lab, OTHER)
    observe.wait_settled(whole_lab, MOVE_TIMEOUT_S, OTHER)


@pytest.mark.chaos
@pytest.mark.timed
def test_new_service_is_reachable_from_outside_within_a_second_of_getting_its_address(
    whole_lab: Lab, healthy: dict[str, Any]
) -> None:
    """That is kube-proxy's time alone: the whole pool is steered before anybody has an address of it."""
    addresses = ("192.0.2.33", "2001:db8:2::33")
    wanted = cluster.service(2, addresses)
    service, namespace = f"service/{wanted['metadata']['name']}", f"--namespace={cluster.NAMESPACE}"
    kubectl.apply(whole_lab, json.dumps(wanted))
    given = "--for=jsonpath={.status.loadBalancer.ingress[0].ip}"
    kubectl.kubectl(whole_lab, "wait", given, "--timeout=60s", namespace, service)
    given_s = time.monotonic()
    answered_s = kubectl.wait_reachable(whole_lab, *addresses) / 1e9
    kubectl.kubectl(whole_lab, "delete", namespace, service)
    speed.target("seconds from the address to the first answer", answered_s - given_s, 1.0)


@pytest.mark.chaos
def test_health_check_passes_behind_source_ranges_and_still_notices_a_dead_backend(
    whole_lab: Lab, healthy: dict[str, Any]
) -> None:
    lab, pool, service = whole_lab, f"eippool/{whole_lab.topology.pool}", f"service/{cluster.SERVICE}"
    connect = "import socket, sys; socket.create_connection((sys.argv[1], int(sys.argv[2])), 1)"
    client = (lab.programs.python, "-ISc", connect, SERVICE, str(TCP_PORT))

    def wait_for_check(result: str) -> None:
        def reached() -> bool | None:
            (status,) = read_status(lab)["pools"]
            return (status.get("health_check") == result and status["health_check_spec"]["node_port"] > 0) or None

        control.wait_for(f"a {result} health check", reached, 30, 0.2)

    def target(port: int) -> None:
        change = [{"op": "replace", "path": "/spec/ports/1/targetPort", "value": port}]
        args = ("patch", service, f"--namespace={cluster.NAMESPACE}", "--type=json", f"--patch={json.dumps(change)}")
        kubectl.kubectl(lab, *args)

    lab.run_on("client", *client)
    try:
        events.patch(lab, service, {"loadBalancerSourceRanges": ["203.0.113.128/25"]})
        events.patch(lab, pool, {"healthCheck": {"address": SERVICE, "port": TCP_PORT, "intervalSeconds": 1}})
        wait_for_check("passing")
        with pytest.raises(LabError, match="timed out"):
            lab.run_on("client", *client)
        target(TCP_PORT + 7)
        wait_for_check("failing")
    finally:
        target(TCP_PORT)
        events.patch(lab, pool, {"healthCheck": None})
        events.patch(lab, service, {"loadBalancerSourceRanges": None})


def test_status_is_not_ok_while_only_the_services_packets_are_lost(whole_lab: Lab, healthy: dict[str, Any]) -> None:
    """The rule acts before netfilter's IP hooks, as an eBPF program does, and spares all other probes."""
    lab, service = whole_lab, f"service/{cluster.SERVICE}"

    def wait_for_status(outcome: str, word: str) -> dict[str, Any]:
        def reached(status: dict[str, Any]) -> bool:
            return (status["pools"][0].get("service_probe"), status["verdict"]["word"]) == (outcome, word)

        return wait_status(lab, f"a Service probe that is {outcome}, and {word}", reached)["verdict"]

    wait_for_status("passing", "OK")
    hook = "type filter hook ingress device bgplb-e0 priority 0"
    lab.run_on(OWNER, "nft", f"table netdev plugin {{ chain c {{ {hook}; ip daddr 192.0.2.0/24 drop; }}; }}")
    try:
        started_s = time.monotonic()
        assert f"answers through {OWNER}" in wait_for_status("failing", "UNKNOWN")["cause"]
        print(f"not OK after {time.monotonic() - started_s:.1f} s")
        kubectl.kubectl(lab, "wait", "--for=condition=Ready=Unknown", f"eippool/{lab.topology.pool}")
    finally:
        lab.run_on(OWNER, "nft", "delete table netdev plugin")
    wait_for_status("passing", "OK")
    try:
        events.patch(lab, service, {"loadBalancerSourceRanges": ["203.0.113.128/25", "2001:db8:99::/48"]})
        assert "Services are not checked" in str(wait_for_status("unchecked", "OK")["notes"])
    finally:
        events.patch(lab, service, {"loadBalancerSourceRanges": None})
    wait_for_status("passing", "OK")
    assert observe.pool(lab)["epoch"] == healthy["epoch"]


LOCAL_SERVICE, CLIENTS = "192.0.2.34", [f"198.51.100.{n}" for n in range(100, 116)]


def udp_socket(lab: Lab, stack: ExitStack, host: str, address: str, port: int = 0) -> socket.socket:
    with in_namespace(f"/proc/{lab.pid(host)}/ns/net"):
        sock = stack.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
    sock.bind((address, port))
    return sock


def apply_local_service(lab: Lab, nodes: dict[str, str]) -> str:
    """Give a Local Service an endpoint at each of these node addresses, and return the manifests."""
    service = cluster.service(3, (LOCAL_SERVICE,))
    service["spec"] |= {"externalTrafficPolicy": "Local", "ipFamilyPolicy": "SingleStack", "selector": None}
    service["spec"]["ports"] = ports = service["spec"]["ports"][:1]
    name = service["metadata"]["name"]
    endpoints = {
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"name": name, "namespace": cluster.NAMESPACE, "labels": {"kubernetes.io/service-name": name}},
        "addressType": "IPv4",
        "ports": ports,
        "endpoints": [{"addresses": [x], "nodeName": node, "conditions": {"ready": True}} for x, node in nodes.items()],
    }
    kubectl.apply(lab, manifests := cluster.serialise([service, endpoints]))
    return manifests


def gateway_address(lab: Lab, client: str, service: str, endpoints: list[socket.socket]) -> str | None:
    """Return the LAN address of the gateway that serves `client`: the source that the pod sees, or the endpoint."""
    with ExitStack() as stack:
        sock = udp_socket(lab, stack, "client", client)
        sock.connect((service, UDP_PORT))
        sock.send(b"who")
        while readable := select.select([sock, *endpoints], [], [], 0.5)[0]:
            try:
                data, peer = readable[0].recvfrom(100)
            except OSError:  # kube-proxy does not know the Service yet
                return None
            if readable[0] is sock:
                return data.decode()
            assert peer[0] in CLIENTS, "a Local Service sees its clients"
            readable[0].sendto(readable[0].getsockname()[0].encode(), peer)
    return None


def test_spread_pool_divides_the_clients_of_cluster_and_local_services(whole_lab: Lab, healthy: dict[str, Any]) -> None:
    lab, pool = whole_lab, f"eippool/{whole_lab.topology.pool}"
    nodes = {x["status"]["addresses"][0]["address"]: x["metadata"]["name"] for x in cluster.nodes(lab.topology)}
    gateways = {address: name for address, name in nodes.items() if name in (OWNER, OTHER)}

    def wait_for_gateways(service: str, *names: str) -> list[str | None]:
        def reached() -> list[str | None] | None:
            used = [gateways.get(gateway_address(lab, client, service, endpoints)) for client in CLIENTS]
            word = read_status(lab)["verdict"]["word"]
            print(service, word, used)
            return used if set(used) == set(names) and (word == "OK" or len(names) == 1) else None

        return control.wait_for(f"{names} to serve all clients of {service}", reached, 60, 0.5)

    with ExitStack() as stack:
        for client in CLIENTS:
            lab.run_on("client", "ip", "address", "add", f"{client}/24", "dev", "eth0")
            stack.callback(lab.run_on, "client", "ip", "address", "del", f"{client}/24", "dev", "eth0")
        endpoints = [udp_socket(lab, stack, name, address, UDP_PORT) for address, name in gateways.items()]
        stack.callback(events.patch, lab, pool, {"spread": None})
        events.patch(lab, pool, {"spread": 2})
        wait_for_gateways(SERVICE, OWNER, OTHER)
        kubectl.kubectl(lab, "wait", "--for=jsonpath={.status.shards[1].state}=ActiveHealthy", pool)
        assert f"{OWNER},{OTHER}" in kubectl.kubectl(lab, "get", pool)
        divided = wait_for_gateways(SERVICE, OWNER, OTHER)

        stack.callback(kubectl.kubectl, lab, "delete", "--filename=-", given=apply_local_service(lab, gateways))
        assert wait_for_gateways(LOCAL_SERVICE, OWNER, OTHER) == divided
        apply_local_service(lab, {address: name for address, name in gateways.items() if name == OWNER})
        wait_for_gateways(LOCAL_SERVICE, OWNER)
