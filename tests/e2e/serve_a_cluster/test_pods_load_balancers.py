"""The chart comes and goes on real nodes that already serve two Services on the LAN.

One has no class, and the test assigns its address as kube-vip would. The other is MetalLB's, under an L2Advertisement
without a pool list. In place of an announcer, each address is on the LAN interface of a future gateway.
"""

import json
import os
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from threading import Event
from typing import Any

import pytest
from bgplb_lab import addresses, cluster, control, kubectl
from bgplb_lab.pods import chart, events
from bgplb_lab.topology import ProxyMode

from tests.support.internals import RECOMMENDED_CLASS
from tests.support.lab.lifecycle import need_machine, or_skip, running_lab
from tests.support.lab.rented_server import RentedServerLab

pytestmark = [pytest.mark.alone, pytest.mark.root, pytest.mark.lab, pytest.mark.chaos]

CLIENT = kubectl.CONTROL_PLANE
"""On the LAN, but no node."""
CLASSLESS, FROM_METALLB = "10.10.0.240", "10.10.0.241"
CONNECT = "import socket, sys; [socket.create_connection((each, sys.argv[1]), 10).close() for each in sys.argv[2:]]"
WRITES = ("apply", "apply --server-side --dry-run=server", "apply --server-side")


def manifests() -> str:
    ports = cluster.service(0, ())["spec"]["ports"]
    spec = {"type": "LoadBalancer", "selector": cluster.APP, "ports": ports}
    objects = [
        ("metallb.io/v1beta1", "IPAddressPool", "metallb-system", "lan", {"addresses": [f"{FROM_METALLB}/32"]}),
        ("metallb.io/v1beta1", "L2Advertisement", "metallb-system", "all", {}),
        ("v1", "Service", "default", "classless", spec),
        ("v1", "Service", "default", "from-metallb", spec | {"loadBalancerClass": RECOMMENDED_CLASS}),
    ]
    return cluster.serialise(
        [
            {"apiVersion": version, "kind": kind, "metadata": {"name": name, "namespace": namespace}, "spec": spec}
            for version, kind, namespace, name, spec in objects
        ]
    )


class SharedClusterLab(RentedServerLab):
    """Starts the neighbours and their users before the chart. Closing `users` stops these and fills `seen`."""

    def __init__(self, lab_id: str, folder: Path) -> None:
        super().__init__(lab_id, folder, ProxyMode.IPTABLES)
        self.users = ExitStack()
        self.seen: dict[str, Any] = {}

    def helm_install(self, *options: str) -> None:
        self.start_neighbours()
        self.findings_before = self.doctor()
        self.users.enter_context(self.open_flows())
        self.users.enter_context(self.reapplying())
        super().helm_install("--set=orchestrators=1", *options)

    def start_neighbours(self) -> None:
        for node in self.topology.kubelets:
            kubectl.kubectl(self, "wait", "--for=create", "--timeout=120s", f"node/{node}", timeout_s=chart.TIMEOUT_S)
        echo = chart._echo(self, "worker-1")
        echo["metadata"]["namespace"] = "default"
        kubectl.apply(self, cluster.serialise([echo]))
        kubectl.kubectl(self, "apply", "--filename=-", given=manifests())
        status = json.dumps({"status": {"loadBalancer": {"ingress": [{"ip": CLASSLESS}]}}})
        kubectl.kubectl(self, "patch", "service/classless", "--subresource=status", "-p", status)
        for node, address in zip(self.topology.gateways, (CLASSLESS, FROM_METALLB), strict=True):
            self.run_on(node, "ip", "address", "add", f"{address}/32", "dev", "lan0")
            self.run_on(node, "nft", f"add rule inet filter forward ct original ip daddr {address} accept")
        chart.wait_for_rollout(self, "default", f"deployment/{chart.ECHO}")
        wait = self.programs.script("wait_reachable", str(addresses.UDP_PORT), "60", CLASSLESS, FROM_METALLB)
        self.run_on(CLIENT, *wait, timeout_s=chart.TIMEOUT_S)

    def doctor(self) -> list[str]:
        """Its warnings and failures about the load balancers."""
        command = f"{self.programs.bgplb} doctor --kubeconfig {self.environment['KUBECONFIG']} -o json || true"
        findings = json.loads(self.run_on(CLIENT, "sh", "-c", command, timeout_s=chart.TIMEOUT_S))["findings"]
        parts = ("load balancer", "metallb", "Service")
        return [each["text"] for each in findings if each["part"] in parts and each["word"] != "ok"]

    @contextmanager
    def open_flows(self) -> Iterator[None]:
        ports = f"{addresses.TCP_PORT},{addresses.UDP_PORT}"
        script = self.programs.script("sessions", "5", "200", "20000", ports, CLASSLESS, FROM_METALLB)
        argv = control.nsenter(self.pid(CLIENT), ("env", "DATAGRAM_EVERY_S=0.05", *script), all_namespaces=True)
        with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as client:
            try:
                assert client.stdout.readline() == "ready\n"
                yield
                self.seen |= json.loads(client.communicate("")[0])
            finally:
                client.kill()

    @contextmanager
    def reapplying(self) -> Iterator[None]:
        """Also opens new connections, because conntrack keeps the old ones alive after an address is lost."""
        stop = Event()

        def repeat() -> int:
            rounds = 0
            while not stop.wait(1):
                kubectl.kubectl(self, *WRITES[rounds % len(WRITES)].split(), "--filename=-", given=manifests())
                targets = (str(addresses.TCP_PORT), CLASSLESS, FROM_METALLB)
                self.run_on(CLIENT, self.programs.python, "-ISc", CONNECT, *targets, timeout_s=kubectl.TIMEOUT_S)
                rounds += 1
            return rounds

        with ThreadPoolExecutor(1) as thread:
            done = thread.submit(repeat)
            try:
                yield
            finally:
                stop.set()
            self.seen["rounds"] = done.result()


def upgrade(lab: SharedClusterLab) -> None:
    """Upgrade to the same image under another name, which replaces every pod."""
    image = chart.IMAGE
    ctr = ("ctr", "--namespace=k8s.io", "images")
    for node in lab.topology.kubelets:
        names = lab.run_on(node, *ctr, "list", "--quiet", environment=lab.environment).split()
        name = next(each for each in names if each.endswith(image))
        lab.run_on(node, *ctr, "tag", name, f"{name}-next", environment=lab.environment)
    kubectl.kubectl(lab, "apply", "--server-side", "--force-conflicts", f"--filename={chart.CHART / 'crds'}")
    chart.helm(lab, "upgrade", "bgplb", str(chart.CHART), "--reuse-values", f"--set=image={image}-next")
    chart.wait_for_rollout(lab, chart.NAMESPACE, chart.ORCHESTRATORS)
    chart.wait_for_rollout(lab, chart.NODE_NAMESPACE, chart.GATEWAYS)


@pytest.mark.timeout(1200)
def test_other_services_lose_nothing_while_the_chart_is_installed_upgraded_and_removed(tmp_path: Path) -> None:
    need_machine()
    lab = SharedClusterLab(f"podlb{os.getpid()}", tmp_path)
    # `users` comes twice: they stop before the lab does, and also if it fails to start.
    with closing(lab.server), or_skip(), lab.users, running_lab(lab), lab.users:
        findings_installed = lab.doctor()
        upgrade(lab)
        assert kubectl.wait_reachable(lab, *addresses.SERVICES)
        left = events.uninstall(lab)
        kubectl.kubectl(lab, "delete", "namespace", chart.NAMESPACE, timeout_s=chart.TIMEOUT_S)
        kubectl.kubectl(lab, "delete", f"--filename={chart.CHART / 'crds'}")
        findings_after = lab.doctor()
    print(lab.seen)
    assert (lab.seen["lost"], lab.seen["reset"], lab.seen["hung"]) == (0, 0, 0)
    assert lab.seen["datagrams"] > 0
    assert lab.seen["rounds"] >= len(WRITES)
    assert lab.findings_before == findings_after == ["L2Advertisement/all would also announce bgplb's pools"]
    assert findings_installed == ["L2Advertisement all also announces bgplb's pools"]
    assert left == []
