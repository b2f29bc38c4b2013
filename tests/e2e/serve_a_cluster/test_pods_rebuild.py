"""A cluster of real nodes is rebuilt by the manual's steps, and clients reach only the Services that they knew."""

import json
import re
import shutil
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from bgplb_lab import addresses, cluster, kubectl
from bgplb_lab.faults import catalog as faults
from bgplb_lab.pods import chart
from bgplb_lab.topology import ProxyMode

from tests.support.kubernetes.generated_services import manifest
from tests.support.lab.released_chart import wait_ok
from tests.support.lab.rented_server import RentedServerLab
from tests.support.repository.pages import read_page
from tests.support.waiting import until

pytestmark = [pytest.mark.alone, pytest.mark.root, pytest.mark.lab, pytest.mark.chaos, pytest.mark.timeout(1200)]

PORTS = {"shop": 8001, "mail": 8002, "admin": 8003, "newcomer": 8004, "intruder": 8005}
"""A client tells the Services apart by their ports."""
CONNECT = """
import json, select, socket, sys, time
targets = {socket.socket(): tuple(each) for each in json.loads(sys.argv[1])}
for connection, target in targets.items():
    connection.setblocking(False)
    connection.connect_ex(target)
time.sleep(0.4)
ended = select.select([], targets, [], 0)[1]
print(json.dumps([targets[each] for each in ended if not each.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)]))
"""


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with RentedServerLab.running("podnew", tmp_path_factory.mktemp("pods"), ProxyMode.IPTABLES) as lab:
        yield lab


def apply(lab, name, **spec):
    service = manifest(name, lab.topology.pool)
    service["metadata"]["namespace"] = cluster.NAMESPACE
    service["spec"] |= {"selector": cluster.APP, "ports": [{"port": PORTS[name], "targetPort": addresses.TCP_PORT}]}
    service["spec"] = {field: value for field, value in (service["spec"] | spec).items() if value is not None}
    kubectl.apply(lab, cluster.serialise([service]))


def served(lab, name):
    """Apply a Service, and return its address once a client reaches it."""
    apply(lab, name)
    address = until(lambda: kubectl.addresses(lab)[name], "an address", chart.TIMEOUT_S, 1)
    until(lambda: (address, PORTS[name]) in reachable(lab, [address]), name, chart.TIMEOUT_S, 1)
    return address


def reachable(lab, known):
    targets = json.dumps([(address, port) for address in known for port in PORTS.values()])
    return set(map(tuple, json.loads(lab.run_on("client", sys.executable, "-I", "-S", "-c", CONNECT, targets))))


@contextmanager
def clients(lab, known):
    reached, done = set(), threading.Event()

    def connect():
        while not done.is_set():
            reached.update(reachable(lab, known))

    with ThreadPoolExecutor() as threads:
        running = threads.submit(connect)
        try:
            yield reached
        finally:
            done.set()
        running.result()
    reached.update(reachable(lab, known))


def test_services_of_a_rebuilt_cluster_have_the_same_addresses(lab):
    admit, list_claims = read_page("docs/guides/cluster-recovery.md").section("Rebuild a cluster").blocks("sh")
    before = {name: served(lab, name) for name in ("shop", "mail", "admin")}
    for host in (kubectl.CONTROL_PLANE, *lab.topology.kubelets):
        faults.inject(lab, "power-cut", host)
    for host in (kubectl.CONTROL_PLANE, "gw-a"):  # the other gateway is reused with its old keys
        for each in (lab.disk_folder / host / "lib").iterdir():
            shutil.rmtree(each) if each.is_dir() else each.unlink()
    with clients(lab, before.values()) as reached:
        token = re.findall(r"--set token=(\S+)", lab.server.type(admit))[0].strip("'")
        faults.heal(lab, "power-cut", kubectl.CONTROL_PLANE)
        kubectl.install(lab)
        assert not kubectl.addresses(lab)
        for node in lab.topology.kubelets:
            faults.heal(lab, "power-cut", node)
        apply(lab, "newcomer")
        lab.helm_install(f"--set=token={token}")
        chart.start_workloads(lab)
        faults.inject(lab, "power-cut", "gw-b")
        kubectl.kubectl(lab, "apply", "--server-side", f"--filename={kubectl.MANIFESTS}")
        assert served(lab, "newcomer") not in before.values()
        # To kube-proxy, this is an interim holder of the address that nothing evicts.
        apply(lab, "intruder", type="ClusterIP", loadBalancerClass=None, externalIPs=[before["mail"]])
        assert [served(lab, name) for name in ("admin", "shop")] == [before["admin"], before["shop"]]
        faults.heal(lab, "power-cut", "gw-b")
        wait_ok(lab)
    assert reached == {(before[name], PORTS[name]) for name in ("admin", "shop")}
    _, claim = lab.server.type(list_claims).strip().splitlines()
    assert claim.split()[:2] == [f"Service/{cluster.NAMESPACE}/mail", before["mail"]]
    lab.server.run("bgplb", "claim", "release", claim.split()[0], "--reason=closed")
    assert "No object" in lab.server.type(list_claims)
    until(lambda: reachable(lab, [before["mail"]]), "the released address", chart.TIMEOUT_S, 1)
