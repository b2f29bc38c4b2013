"""Events in the life of a cluster, each measured with client traffic. The pool must be healthy with a standby."""

import json
import subprocess
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from bgplb_lab import addresses, cluster, control, demo, kubectl, observe, pauses
from bgplb_lab.errors import LabError
from bgplb_lab.faults import catalog
from bgplb_lab.lab import Lab
from bgplb_lab.pods import chart
from bgplb_lab.probes import Prober
from bgplb_lab.topology import Role

SESSION_ADDRESSES = ("10.10.0.200", "fd10::200")
CONNECTIONS, REQUEST_INTERVAL_MS = 20, 200
"""Open TCP connections per IP version, and the interval between the requests on each."""
PROBE_INTERVAL_US = 10_000
SETTLE_TIMEOUT_S = 90.0
MAX_UPDATE_OUTAGE_MS = 600
"""A new pod's wireguard-go has to start and make a handshake."""
_GATEWAY_PODS = f"--namespace={chart.NODE_NAMESPACE}", "--selector=app.kubernetes.io/name=bgplb-gateway"
SOURCE_QUERY_SCRIPT = """\
import socket, sys
link = socket.socket(socket.AF_INET6 if ":" in sys.argv[1] else socket.AF_INET, socket.SOCK_DGRAM)
link.settimeout(5)
link.sendto(b"who", (sys.argv[1], int(sys.argv[2])))
print(link.recv(99).decode())
"""


@dataclass(frozen=True)
class Disruption:
    """What clients lost during an event: UDP probes, the longest run of lost or late ones, and open TCP connections.

    `stolen_ms` is the CPU time that a hypervisor withheld meanwhile. Its pauses look like outages of the lab's hosts.
    `overflows` counts, by host, the datagrams dropped at full sockets, such as that of a stalled wireguard-go.
    """

    probes: int
    lost: int
    outage_ms: float
    connections: int
    broken: int
    stolen_ms: int
    overflows: dict[str, int] = field(default_factory=dict, hash=False)


def measure(lab: Lab, event: Callable[[], object]) -> Disruption:
    """Run `event` while the client sends probes and keeps TCP connections open."""
    first_port = 20_000 + int(time.monotonic()) % 400 * CONNECTIONS  # those of the last event may be in TIME_WAIT
    numbers = map(str, (CONNECTIONS, REQUEST_INTERVAL_MS, first_port))
    stolen_ms, overflows = pauses.stolen_ms(), _overflows(lab)
    ports = f"{addresses.TCP_PORT},{addresses.UDP_PORT}"
    script = lab.programs.script("sessions", *numbers, ports, *lab.topology.services.values())
    argv = control.nsenter(lab.pid("client"), script, all_namespaces=True)
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as client:
        try:
            if client.stdout is None or client.stdout.readline() != "ready\n":
                raise LabError("the client cannot connect to the Service")
            prober = Prober(lab, interval_us=PROBE_INTERVAL_US)
            try:
                prober.wait_until(100)
                event()
                prober.wait_until(prober.current_seq() + 100)
            finally:
                counts = prober.stop().counts
            tcp = json.loads(client.communicate("")[0])
        finally:
            client.kill()
    broken = tcp["reset"] + tcp["hung"]
    stolen_ms, overflows = pauses.stolen_ms() - stolen_ms, _overflows(lab) - overflows
    return Disruption(
        counts.sent, counts.lost, counts.outage_ms, tcp["connections"], broken, stolen_ms, dict(overflows)
    )


def _overflows(lab: Lab) -> Counter[str]:
    """Return how many UDP datagrams over IPv4 each running host has dropped for lack of receive buffer."""
    drops = Counter[str]()
    for host, pid in lab.pids().items():
        lines = Path(f"/proc/{pid}/net/snmp").read_text().splitlines()
        names, values = (line.split() for line in lines if line.startswith("Udp:"))
        drops[host] = int(values[names.index("RcvbufErrors")])
    return drops


def wait_settled(lab: Lab) -> tuple[str, str]:
    """Wait until the pool is healthy with a standby, and return (owner, standby)."""
    pool = observe.wait_settled(lab, SETTLE_TIMEOUT_S)
    return str(pool["owner"]), str(pool["standby"])


def patch(lab: Lab, name: str, spec: dict[str, object]) -> None:
    """Merge fields into the spec of an object, named as KIND/NAME."""
    args = ("patch", name, f"--namespace={cluster.NAMESPACE}", "--type=merge")
    kubectl.kubectl(lab, *args, f"--patch={json.dumps({'spec': spec})}")


def enable_session_addresses(lab: Lab) -> None:
    """Give the pool session addresses, and wait until the pod sees them and the gateways are in sync."""
    patch(lab, f"eippool/{lab.topology.pool}", {"sessionAddresses": list(SESSION_ADDRESSES)})
    control.wait_for(
        "the session addresses", lambda: sources(lab)[0] == SESSION_ADDRESSES[0] or None, SETTLE_TIMEOUT_S, 0.5
    )
    chart.wait_for_rollout(lab, chart.NODE_NAMESPACE, chart.GATEWAYS)
    wait_settled(lab)


def sources(lab: Lab) -> list[str]:
    """Return the source address that the pod sees of the client's datagrams, per IP version."""
    script = (lab.programs.python, "-I", "-S", "-c", SOURCE_QUERY_SCRIPT)
    services = lab.topology.services.values()
    return [lab.run_on("client", *script, address, str(addresses.UDP_PORT)).strip() for address in services]


def drain_owner(lab: Lab) -> Disruption:
    """Drain the owner's Node with kubectl, and uncordon it once the pool has left."""
    owner, standby = wait_settled(lab)
    manual_setup = ("--delete-emptydir-data",) if lab.topology.members else ()

    def event() -> None:
        kubectl.kubectl(lab, "drain", owner, "--ignore-daemonsets", *manual_setup)
        observe.wait_settled(lab, SETTLE_TIMEOUT_S, standby, with_standby=False)
        kubectl.kubectl(lab, "uncordon", owner)
        chart.wait_for_rollout(lab, chart.NAMESPACE, chart.ORCHESTRATORS)
        wait_settled(lab)

    return measure(lab, event)


def restart_gateways(lab: Lab, cordoned: bool = False) -> Disruption:
    """Replace all gateway pods in a rolling update, optionally while the standby's Node is cordoned."""
    _, standby = wait_settled(lab)

    def event() -> None:
        if cordoned:
            kubectl.kubectl(lab, "cordon", standby)
        kubectl.kubectl(lab, "rollout", "restart", f"--namespace={chart.NODE_NAMESPACE}", chart.GATEWAYS)
        chart.wait_for_rollout(lab, chart.NODE_NAMESPACE, chart.GATEWAYS)
        if cordoned:
            kubectl.kubectl(lab, "uncordon", standby)
        _wait_for_one_pod_each(lab)

    return measure(lab, event)


def upgrade_gateways(lab: Lab) -> Disruption:
    """Upgrade the chart with a value that replaces all gateway pods."""

    def event() -> None:
        value = f"--set=gateways.config.linger_ms={3001 + int(time.monotonic()) % 999}"
        chart.helm(lab, "upgrade", "bgplb", str(chart.CHART), "--reuse-values", value)
        _wait_for_one_pod_each(lab)

    return measure(lab, event)


def delete_owners_pod(lab: Lab) -> Disruption:
    """Delete the gateway pod of the pool's owner, which the DaemonSet replaces."""
    pod = f"--field-selector=spec.nodeName={wait_settled(lab)[0]}"

    def event() -> None:
        kubectl.kubectl(lab, "delete", "pod", *_GATEWAY_PODS, pod, timeout_s=chart.TIMEOUT_S)
        _wait_for_one_pod_each(lab)

    return measure(lab, event)


def _wait_for_one_pod_each(lab: Lab) -> None:
    """Wait until the old pods are gone, and the new pods' BIRDs have their sessions."""

    def is_replaced() -> bool | None:
        return len(kubectl.get(lab, "pods", *_GATEWAY_PODS)["items"]) == len(lab.topology.gateways) or None

    chart.wait_for_rollout(lab, chart.NODE_NAMESPACE, chart.GATEWAYS)
    control.wait_for("the end of the old pods", is_replaced, SETTLE_TIMEOUT_S, 0.5)
    wait_settled(lab)


def cut_overlay(lab: Lab) -> Disruption:
    """Drop the owner's overlay packets until the pool has moved."""
    owner, standby = wait_settled(lab)

    def event() -> None:
        catalog.inject(lab, "overlay-cut", owner)
        try:
            observe.wait_settled(lab, demo.MOVE_TIMEOUT_S, standby, with_standby=False)
        finally:
            catalog.heal(lab, "overlay-cut", owner)

    return measure(lab, event)


def use_local_policy(lab: Lab) -> None:
    """Move the pod to the owner and set `externalTrafficPolicy: Local`; returns once the pod sees the client."""
    chart.run_echo(lab, wait_settled(lab)[0])
    patch(lab, f"service/{cluster.SERVICE}", {"externalTrafficPolicy": "Local"})

    def sees_client() -> bool | None:
        try:
            return sources(lab)[0] == addresses.CLIENT or None
        except LabError:
            return None

    control.wait_for("the pod to see the client's address", sees_client, SETTLE_TIMEOUT_S, 0.5)


def replace_local_pod(lab: Lab) -> Disruption:
    """After `use_local_policy`: replace the pod by one on the other gateway, which the pool must follow."""
    other = demo.other_gateway(lab, observe.pool(lab)["owner"])

    def event() -> None:
        chart.run_echo(lab, other)
        observe.wait_settled(lab, SETTLE_TIMEOUT_S, other, with_standby=False)

    return measure(lab, event)


def uninstall(lab: Lab) -> list[str]:
    """Uninstall as the manual says, and describe what is left of bgplb on the nodes."""
    kubectl.kubectl(lab, "delete", "services", "--all", f"--namespace={cluster.NAMESPACE}")
    kubectl.kubectl(lab, "wait", "--for=jsonpath={.status.addressesUsed}=0", "eippools", "--all")
    kubectl.kubectl(lab, "delete", "eippools", "--all")
    kubectl.kubectl(lab, "delete", "edgegateways", "--all")
    chart.helm(lab, "uninstall", "bgplb", "--wait")
    (worker,) = lab.topology.with_role(Role.WORKER)
    untouched = _sysctls(lab, worker)
    changed = [f"{node}: {line}" for node in lab.topology.gateways for line in sorted(_sysctls(lab, node) - untouched)]
    return changed + [f"{node}: {line}" for node in lab.topology.kubelets for line in leftovers(lab, node)]


def _sysctls(lab: Lab, node: str) -> set[str]:
    pattern = r"^net\.ipv[46]\.(conf\.(all|default|lan0)\.[a-z_]*(forwarding|filter|mark|announce)|ip_forward$)"
    return set(lab.run_on(node, "sysctl", "--all", f"--pattern={pattern}").splitlines())


def leftovers(lab: Lab, node: str) -> list[str]:
    """Describe the files, processes and kernel objects of bgplb on a node."""
    found = lab.run_on(node, "find", "/etc", "/var/lib/bgplb", "-path", "*/bgplb/*").splitlines()
    found += lab.run_on(node, "find", "/run", "-maxdepth", "2", "-name", "bgplb*").splitlines()
    for listing in (("ip", "-oneline", "link"), ("nft", "list", "tables")):
        found += [line for line in lab.run_on(node, *listing).splitlines() if "bgplb" in line]
    found += sorted({"bgplb", "bird", "wireguard-go"}.intersection(lab.run_on(node, "ps", "-eo", "comm").split()))
    for family in ("-4", "-6"):
        found += lab.run_on(node, "ip", family, "route", "show", "table", "all", "proto", "77").splitlines()
    found += [line for line in lab.run_on(node, "ip", "address").splitlines() if "200/" in line]
    return [*found, *sorted(observe.bgplb_rules(lab, node))]
