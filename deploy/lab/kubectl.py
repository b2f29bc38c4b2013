"""Sets up and queries the lab's Kubernetes cluster with kubectl, and writes status in place of a kubelet."""

import json
import re
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

from bgplb_lab import cluster, control, metallb
from bgplb_lab.addresses import SERVICE, UDP_PORT, WORKER_MANAGEMENT
from bgplb_lab.errors import LabError
from bgplb_lab.programs import DEPLOY
from bgplb_lab.topology import ProxyMode, Role

if TYPE_CHECKING:
    from bgplb_lab.lab import Lab

CONTROL_PLANE = "kube-1"
START_TIMEOUT_S = 120.0
"""The API server starts in 5 s on an idle machine, but can take over a minute under load."""
TIMEOUT_S = 60.0
MANIFESTS = "/etc/bgplb/manifests"
BASE_MANIFESTS = DEPLOY / "kubernetes" / "base"
WORKLOAD_KINDS = ("DaemonSet", "Deployment", "PodDisruptionBudget", "StatefulSet")
"""Workload kinds, skipped because there is no kubelet. The controllers run as plain processes."""
METALLB_KINDS = (
    *("Namespace", "CustomResourceDefinition", "ServiceAccount"),
    *("Role", "RoleBinding", "ClusterRole", "ClusterRoleBinding"),
)
"""The kinds of MetalLB's chart that are applied unchanged."""


def kubectl(lab: Lab, *args: str, given: str = "", timeout_s: float = TIMEOUT_S) -> str:
    """Run kubectl as administrator with `given` on stdin and return its output. Raises LabError if it fails."""
    program = str(lab.programs_folder / "kubectl")
    return lab.run_on(CONTROL_PLANE, program, *args, stdin=given, timeout_s=timeout_s, environment=lab.environment)


def apply(lab: Lab, text: str, *args: str) -> None:
    """Apply YAML or JSON manifests with `kubectl apply --server-side`; `args` are extra kubectl arguments."""
    kubectl(lab, "apply", "--server-side", "--filename=-", *args, given=text)


def install(lab: Lab) -> None:
    """Wait for the API server, install MetalLB's and bgplb's CRDs and RBAC, and create the Nodes and the Pod.

    With kubelets, only MetalLB and the Service's namespace are installed.
    """
    started = time.monotonic()
    chart = metallb.render(lab.programs_folder / "helm", lab.programs_folder / "metallb-chart")
    ca = lab.path_in(CONTROL_PLANE, f"{cluster.FOLDER}/ca.pem").read_bytes()
    webhooks = metallb.webhooks_at(chart, WORKER_MANAGEMENT, ca)
    control.wait_for("the API server to be ready", lambda: is_ready(lab), START_TIMEOUT_S, 0.2)
    lab.log(f"API server ready after {time.monotonic() - started:.1f} s; installing CRDs")
    documents = [cluster.serialise([*(each for each in chart if each["kind"] in METALLB_KINDS), webhooks])]
    namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": cluster.NAMESPACE}}
    if lab.topology.kubelets:
        apply(lab, "\n---\n".join([*documents, cluster.serialise([namespace])]))
        return
    for name in ("namespace.yaml", "objects.yaml"):
        documents += [obj for obj in objects(BASE_MANIFESTS / name) if kind_of(obj) not in WORKLOAD_KINDS]
    nodes = cluster.nodes(lab.topology)
    apply(lab, "\n---\n".join([*documents, cluster.serialise([namespace, *nodes])]))
    _wait_for_start(lab, "--for=condition=Established", "crd", "--all")
    _wait_for_start(lab, "--for=create", f"--namespace={cluster.NAMESPACE}", "serviceaccount/default")
    pod = cluster.pod(lab.topology.with_role(Role.WORKER)[0])
    apply(lab, cluster.serialise([pod]))
    apply(lab, cluster.serialise([pod, *nodes]), "--subresource=status")


def is_ready(lab: Lab) -> bool | None:
    """True if the API server's /readyz succeeds, otherwise None (for `wait_for`)."""
    try:
        return kubectl(lab, "get", "--raw=/readyz") == "ok" or None
    except LabError:
        return None


def objects(path: Path) -> list[str]:
    """Split a YAML file into unparsed documents."""
    return re.split(r"^---$", path.read_text(encoding="utf-8"), flags=re.MULTILINE)


def kind_of(text: str) -> str:
    """Return the `kind` of a Kubernetes object given as YAML text, or an empty string if it has none."""
    match = re.search(r"^kind: (\w+)$", text, re.MULTILINE)
    return match[1] if match else ""


def _wait_for_start(lab: Lab, *args: str) -> None:
    """Run `kubectl wait`, and let it give up first, because its error names the object."""
    kubectl(lab, "wait", *args, f"--timeout={START_TIMEOUT_S:.0f}s", timeout_s=START_TIMEOUT_S + TIMEOUT_S)


def apply_services(lab: Lab) -> None:
    """Apply the pool and Service manifests, and wait until the lab's client host can reach every Service address."""
    lab.log("waiting for both gateways to be ready")
    if group := lab.topology.manifests.get("edge-gateway.yaml"):
        apply(lab, group)
    _wait_for_start(lab, "--for=condition=Degraded=false", "edgegateways", "--all")
    started = time.monotonic()
    kubectl(lab, "apply", "--server-side", f"--filename={MANIFESTS}")
    condition = "--for=jsonpath={.status.loadBalancer.ingress[0].ip}"
    _wait_for_start(lab, condition, f"--namespace={cluster.NAMESPACE}", "services", "--all")
    address_s = time.monotonic() - started
    answer_s = wait_reachable(lab, *lab.topology.services.values()) / 1e9 - started
    targets = ", ".join(lab.topology.services.values())
    lab.log(f"address assigned {address_s:.2f} s after kubectl apply; {targets} reachable after {answer_s:.2f} s")


def wait_reachable(lab: Lab, *addresses: str) -> int:
    """Probe `addresses` from the client host until each has replied, and return that time (CLOCK_MONOTONIC, ns)."""
    script = lab.programs.script("wait_reachable", str(UDP_PORT), str(TIMEOUT_S), *addresses)
    return int(lab.run_on("client", *script, timeout_s=TIMEOUT_S + control.COMMAND_TIMEOUT_S))


def get(lab: Lab, *args: str) -> Any:
    """Run `kubectl get` and parse its JSON output."""
    return json.loads(kubectl(lab, "get", *args, "--output=json"))


def addresses(lab: Lab) -> dict[str, str]:
    """Return the load balancer addresses in each Service's status, by Service name."""
    services = get(lab, "services", f"--namespace={cluster.NAMESPACE}")["items"]
    ingresses = {each["metadata"]["name"]: each["status"]["loadBalancer"].get("ingress", ()) for each in services}
    return {name: " and ".join(each["ip"] for each in ingress) for name, ingress in ingresses.items()}


def wait_for_proxy(lab: Lab, node: str) -> None:
    """Wait until a node's kube-proxy has programmed the Service; a power cut erases its rules."""
    listing = {
        ProxyMode.NFTABLES: ("nft", "list", "map", "ip", "kube-proxy", "service-ips"),
        ProxyMode.IPTABLES: ("iptables", "--table=nat", "--list-rules", "KUBE-SERVICES"),
        ProxyMode.IPVS: ("ipset", "list", "KUBE-LOAD-BALANCER"),
    }[lab.topology.proxy_mode]

    def serves() -> bool | None:
        try:
            rules = lab.run_on(node, *listing)
        except LabError:
            return None
        return SERVICE in rules or None

    control.wait_for(f"kube-proxy on {node} to program {SERVICE}", serves, TIMEOUT_S, 0.2)
