"""Outbound Services from the chart, on real nodes whose CNI masquerades. The tests share a cluster, in order."""

import json
import os
import socket
import threading
import time
from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import ExitStack, suppress
from dataclasses import replace

import pytest
from bgplb_lab import addresses, cluster, control, demo, kubectl, observe, standard
from bgplb_lab.errors import TimedOut
from bgplb_lab.faults import catalog
from bgplb_lab.lab import Lab
from bgplb_lab.pods import chart, events
from bgplb_lab.topology import Port

from tests.support.internals import in_namespace
from tests.support.lab.lifecycle import lab_options, need_machine, or_skip, running_lab
from tests.support.waiting import until

pytestmark = [
    pytest.mark.alone,
    pytest.mark.root,
    pytest.mark.lab,
    pytest.mark.chaos,
    pytest.mark.timeout(400, func_only=True),
]

NODES, PORT, CONNECTIONS = ("gw-a", "gw-b", "worker-1"), 2525, 5
FAR, PUBLIC = (addresses.CLIENT, "2001:db8:51::10"), ("192.0.2.33", "2001:db8:2::33")
NAMESPACE, AGENTS = f"--namespace={cluster.NAMESPACE}", (f"--namespace={chart.NODE_NAMESPACE}", "daemonset/outbound")
WAIT = """
import socket, sys, time
started = time.monotonic()
for far, public in zip(sys.argv[2:4], sys.argv[4:6]):
    while True:
        with socket.socket(socket.AF_INET6 if ":" in far else socket.AF_INET, socket.SOCK_DGRAM) as link:
            link.settimeout(0.05)
            try:
                link.sendto(b"who", (far, int(sys.argv[1])))
                if link.recv(99).decode() == public:
                    break
            except OSError:
                pass
        time.sleep(0.02)
print(round(time.monotonic() - started, 2))
"""
"""The init container: it waits until the far end sees the Service's addresses, which a pod needs after a boot."""
SEND = f"""
import socket, sys, threading, time
def echo(link):
    while data := link.recv(99):
        link.sendall(data)
for far in sys.argv[2:4] * {CONNECTIONS}:
    threading.Thread(target=echo, args=(socket.create_connection((far, int(sys.argv[1]))),)).start()
while True:
    for far in sys.argv[2:4]:
        with socket.socket(socket.AF_INET6 if ":" in far else socket.AF_INET, socket.SOCK_DGRAM) as link:
            try:
                link.sendto(socket.gethostname().encode(), (far, int(sys.argv[1])))
            except OSError:
                pass
    time.sleep(0.02)
"""
"""The application: it never sends first on its connections, and sends its name in a new UDP flow every 20 ms."""


class FarEnd:
    """A server on the internet. `sources` counts the addresses from which the application's datagrams came.

    `senders` has the pairs of pod and address since it was last cleared, and `askers` the init containers' addresses.
    """

    def __init__(self, lab: Lab, stack: ExitStack) -> None:
        self.sources, self.links, self._stack = Counter[str](), list[socket.socket](), stack
        self.senders = set[tuple[str, str]]()
        self.askers = set[str]()
        for far in FAR:
            for kind, serve in ((socket.SOCK_DGRAM, self._receive), (socket.SOCK_STREAM, self._accept)):
                with in_namespace(f"/proc/{lab.pid('client')}/ns/net"):
                    server = stack.enter_context(socket.socket(socket.AF_INET6 if ":" in far else socket.AF_INET, kind))
                server.bind((far, PORT))
                threading.Thread(target=serve, args=(server,), daemon=True).start()

    def _receive(self, server: socket.socket) -> None:
        with suppress(OSError):
            while True:
                data, peer = server.recvfrom(99)
                if data == b"who":
                    self.askers.add(peer[0])
                    server.sendto(peer[0].encode(), peer)
                else:
                    self.sources.update(peer[:1])
                    self.senders.add((data.decode(), peer[0]))

    def _accept(self, server: socket.socket) -> None:
        server.listen(100)
        with suppress(OSError):
            while True:
                self.links.append(self._stack.enter_context(server.accept()[0]))

    def wait_for_datagrams(self, nodes: Collection[str], sources: Collection[str], timeout_s: float = 20) -> None:
        """Wait until each node's pod sends again from each of these addresses."""
        expected = {(f"mail-{node}", source) for source in sources for node in nodes}
        self.senders.clear()
        until(lambda: expected <= self.senders, f"datagrams of {expected}", timeout_s, 0.1, explain=self.senders.copy)

    def broken(self) -> list[str]:
        """Send on every connection, and describe those that do not answer."""
        failures, deadline_s = [], time.monotonic() + 10
        for link in self.links:
            with suppress(OSError):
                link.sendall(b"?")
        for link in self.links:
            try:
                link.settimeout(max(deadline_s - time.monotonic(), 0.1))
                assert link.recv(1) == b"?"
            except OSError as error:
                failures.append(f"{link}: {error!r}")
        return failures


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    need_machine()
    topology = standard.topology(lab_options(pods=True))
    worker, home = topology.machines["worker-1"], topology.machines["gw-a"].ports[0].bridge
    ports = (*worker.ports, Port("und0", home, ("10.0.1.13/24",)))
    worker = replace(worker, ports=ports, routes=("default via 10.0.1.1",))
    edge = topology.machines["edge-1"]  # it also routes the home lines, or the far end would see no leak
    edge = replace(edge, sysctls={**edge.sysctls, "net.ipv4.ip_forward": "1"})
    machines = {**topology.machines, "edge-1": edge, "worker-1": worker}
    lab = Lab(f"podo{os.getpid()}", print, replace(topology, machines=machines))
    with or_skip(), running_lab(lab):
        yield lab


@pytest.fixture(scope="module")
def far(lab: Lab) -> Iterator[FarEnd]:
    with ExitStack() as stack:
        yield FarEnd(lab, stack)


def sender(node: str) -> dict[str, object]:
    image = chart.IMAGE
    wait, send = (
        {"name": name, "image": image, "command": [chart.PYTHON, "-ISc", source, str(PORT), *FAR, *PUBLIC]}
        for name, source in (("wait", WAIT), ("send", SEND))
    )
    metadata = {"name": f"mail-{node}", "namespace": cluster.NAMESPACE, "labels": {"app": "mail"}}
    spec = {"nodeName": node, "terminationGracePeriodSeconds": 0, "initContainers": [wait], "containers": [send]}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}


def apply_service(lab: Lab) -> None:
    service = cluster.service(1, PUBLIC)
    service["metadata"]["annotations"]["networking.example.net/outbound"] = "true"
    service["spec"]["selector"] = {"app": "mail"}
    kubectl.apply(lab, json.dumps(service))


def enable_agents(lab: Lab) -> None:
    chart.helm(lab, "upgrade", "bgplb", str(chart.CHART), "--reuse-values", "--set=outboundServices.enabled=true")
    chart.wait_for_rollout(lab, chart.NODE_NAMESPACE, AGENTS[1])
    wait_for_reason(lab, "Served")


def wait_for_reason(lab: Lab, reason: str) -> None:
    def conditions() -> list[dict[str, str]]:
        return kubectl.get(lab, NAMESPACE, f"service/{cluster.SERVICE}-2")["status"].get("conditions", [])

    until(lambda: [each["reason"] for each in conditions()] == [reason], reason, 30, 0.5, explain=conditions)


def steering(lab: Lab, node: str) -> str:
    """What a node has for outbound pods, for failure messages too."""
    script = (
        "nft list ruleset | sed -n '/chain pods_/,/^\t}/p'; for v in 4 6; do ip -$v rule | grep -E '^101(0[4-8]|1.):';"
        " ip -$v route show table all | grep -E 'table 2[01]2..'; done; true"
    )
    return lab.run_on(node, "sh", "-c", script)


def assert_intact(lab: Lab, far: FarEnd) -> None:
    assert far.broken() == [], "\n".join(steering(lab, node) for node in NODES)
    assert set(far.sources) == set(PUBLIC), far.sources
    print(f"{len(far.links)} connections answer; datagrams by source: {dict(far.sources)}")


def test_pods_on_owner_standby_and_worker_leave_from_their_services_address(lab: Lab, far: FarEnd) -> None:
    apply_service(lab)
    wait_for_reason(lab, "OutboundNotAllowed")
    outbound = {"sessionAddresses": list(events.SESSION_ADDRESSES), "outbound": {"allowServices": True}}
    events.patch(lab, f"eippool/{lab.topology.pool}", outbound)
    wait_for_reason(lab, "OutboundPodsUnknown")
    enable_agents(lab)
    demo.settle_at_owner(lab, "a test begins")
    for count, node in enumerate(NODES, 1):
        kubectl.apply(lab, json.dumps(sender(node)))
        with suppress(TimedOut):
            control.wait_for(node, lambda n=count: len(far.links) == 2 * CONNECTIONS * n or None, 20, 0.1)
        print(f"gap on {node}: {kubectl.kubectl(lab, 'logs', NAMESPACE, f'mail-{node}', '--container=wait').strip()} s")
    assert len(far.links) == 2 * CONNECTIONS * len(NODES), "\n".join(steering(lab, node) for node in NODES)
    assert {link.getpeername()[0] for link in far.links} == set(PUBLIC)
    assert far.askers == set(PUBLIC), "a new pod has used its node's route"
    assert_intact(lab, far)
    wait_for_reason(lab, "Served")


def test_connections_survive_moves_in_which_only_the_far_end_sends(lab: Lab, far: FarEnd) -> None:
    for target in ("gw-b", "gw-a", "gw-b", "gw-a", "gw-b"):
        events.wait_settled(lab)
        demo.move_pool(lab, target, "a test")
        assert_intact(lab, far)


def test_a_node_that_cannot_steer_its_pod_shows_on_the_service(lab: Lab, far: FarEnd) -> None:
    name = "net.ipv4.conf.flannel/1.rp_filter"
    lab.run_on("worker-1", "sysctl", "net.ipv4.conf.all.rp_filter=0", f"{name}=1")
    wait_for_reason(lab, "OutboundAgentMissing")
    lab.run_on("worker-1", "sysctl", f"{name}=2")
    wait_for_reason(lab, "Served")
    assert_intact(lab, far)


def test_nothing_leaks_while_the_agents_restart_or_any_node_loses_its_table(lab: Lab, far: FarEnd) -> None:
    kubectl.kubectl(lab, "delete", "pods", AGENTS[0], "--selector=app.kubernetes.io/name=bgplb-outbound")
    chart.wait_for_rollout(lab, chart.NODE_NAMESPACE, AGENTS[1])
    assert_intact(lab, far)
    owner, standby = events.wait_settled(lab)
    for node, table in (("worker-1", "bgplb_pods"), (standby, "bgplb"), (owner, "bgplb")):
        lab.run_on(node, "nft", "delete", "table", "inet", table)
        control.wait_for("the rules", lambda node=node: "pods_guard" in steering(lab, node) or None, 20, 0.2)
    assert_intact(lab, far)


def test_the_other_nodes_connections_survive_a_power_cut_of_the_owner(lab: Lab, far: FarEnd) -> None:
    owner, standby = events.wait_settled(lab)
    count = 2 * CONNECTIONS
    first = count * NODES.index(owner)
    del far.links[first : first + count]  # its own pod dies with it
    catalog.inject(lab, "power-cut", owner)
    try:
        far.wait_for_datagrams((standby, "worker-1"), PUBLIC)
        assert far.broken() == [], "\n".join(steering(lab, node) for node in (standby, "worker-1"))
    finally:
        catalog.heal(lab, "power-cut", owner)
    far.wait_for_datagrams(NODES, PUBLIC, events.SETTLE_TIMEOUT_S)
    assert events.wait_settled(lab) == (standby, owner)
    assert len(far.links) == count * len(NODES)
    assert_intact(lab, far)


def test_turning_the_agents_off_removes_their_rules_and_shows_on_the_service(lab: Lab) -> None:
    wait_for_reason(lab, "Served")
    chart.helm(lab, "upgrade", "bgplb", str(chart.CHART), "--reuse-values", "--set=outboundServices.enabled=false")
    control.wait_for("the worker to be clean", lambda: not steering(lab, "worker-1") or None, 20, 0.2)
    wait_for_reason(lab, "OutboundAgentMissing")
    kubectl.kubectl(lab, "delete", NAMESPACE, f"service/{cluster.SERVICE}-2")
    control.wait_for("clean gateways", lambda: not any(steering(lab, node) for node in NODES) or None, 20, 0.2)
    observe.wait_settled(lab, events.SETTLE_TIMEOUT_S)


def test_uninstalling_with_steered_pods_cleans_all_nodes_and_restores_their_route(lab: Lab, far: FarEnd) -> None:
    """The manual deletes the Services first, which would leave the agents nothing to remove."""

    def home_address() -> set[str] | None:
        return {x for pod, x in far.senders.copy() if pod == "mail-worker-1" and ":" not in x} - {*PUBLIC} or None

    usual = control.wait_for("the worker's own route", home_address, 20, 0.1)
    apply_service(lab)
    enable_agents(lab)
    far.wait_for_datagrams(NODES, PUBLIC)
    chart.helm(lab, "uninstall", "bgplb", "--wait")
    assert [f"{node}: {line}" for node in NODES for line in events.leftovers(lab, node)] == []
    assert [steering(lab, node) for node in NODES] == [""] * len(NODES)
    far.wait_for_datagrams(["worker-1"], usual)
