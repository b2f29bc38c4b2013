"""Replaces the kube-proxy of a lab's real nodes by `guest/ebpf_proxy.py`, a stand-in for Calico or Cilium."""

import json
import os
import shutil
from dataclasses import replace
from ipaddress import ip_network
from pathlib import Path
from typing import TYPE_CHECKING

from bgplb_lab import cluster, control
from bgplb_lab.errors import MissingPrerequisite
from bgplb_lab.pods import cgroups, nodes
from bgplb_lab.topology import LOCAL_PROGRAMS, Cni, Host, Programs, Service

if TYPE_CHECKING:
    from bgplb_lab.lab import Lab

PLUGINS = {Cni.CALICO_EBPF: ("calico", "bpfin.cali"), Cni.CILIUM: ("cilium", "cilium_host")}
"""Each stand-in's programs, and the interface by which the plugin is recognised. Here it is the pods' bridge."""
OBJECT, SETTINGS, TUNNELS = "ebpf_proxy.o", "kubernetes/ebpf-proxy", "bgplb-e.*"
COMPILE_TIMEOUT_S = 120.0


def without_kube_proxy(host: Host, cni: Cni, programs: Programs) -> Host:
    """Return a node that runs the stand-in, with the settings that the manual asks for."""
    plugin, bridge = PLUGINS[cni]
    network, boot = (json.loads(host.files[f"kubernetes/{name}"]) for name in ("pods.conflist", "boot-spec"))
    network["plugins"][0]["bridge"] = bridge
    boot["network"].append(f"ip link add {bridge} up mtu {nodes.POD_MTU} type bridge".split())
    settings = {
        "plugin": plugin,
        "object": f"{nodes.IMAGES}/{OBJECT}",
        "api": cluster.API.removeprefix("https://"),
        "pod_devices": [nodes.OVERLAY, bridge],
        "snat": [str(ip_network(each["subnet"])[254]) for (each,) in network["plugins"][0]["ipam"]["ranges"]],
        "devices": TUNNELS,
        "dsr": False,
        "host_namespace_only": False,
    }
    files = {"kubernetes/pods.conflist": network, "kubernetes/boot-spec": boot, SETTINGS: settings}
    proxy = Service("ebpf-proxy", programs.script("ebpf_proxy", f"/etc/{SETTINGS}"))
    services = tuple(proxy if service.name == cluster.PROXY else service for service in host.services)
    return replace(host, services=services, files=host.files | {name: json.dumps(x) for name, x in files.items()})


def configure(
    lab: Lab, *only: str, devices: str = TUNNELS, dsr: bool = False, host_namespace_only: bool = False
) -> None:
    """Change the stand-in's settings on some or all nodes. They apply within a second.

    `devices` is a regular expression for the interfaces to attach to; Calico's default matches no tunnel. With `dsr`,
    Cilium leaves out its source NAT. With `host_namespace_only`, only the node's own sockets reach a pool's Services.
    """
    changes = {"devices": devices, "dsr": dsr, "host_namespace_only": host_namespace_only}
    for node in only or lab.topology.kubelets:
        file = lab.path_in(node, f"/etc/{SETTINGS}")
        file.write_text(json.dumps(json.loads(file.read_text()) | changes))


def prepare(cni: Cni, folder: Path) -> None:
    """Put the stand-in's programs, if it has any, into the folder that nodes share. Raises MissingPrerequisite."""
    if cni in PLUGINS:
        if not any((root / "cgroup.controllers").exists() for root in (cgroups.ROOT, cgroups.UNIFIED)):
            raise MissingPrerequisite(f"cgroup v2 for the eBPF stand-ins: mount it at {cgroups.UNIFIED}")
        compile_programs(folder)


def compile_programs(folder: Path) -> Path:
    """Return the object file, which is written to `folder`. Raises MissingPrerequisite."""
    if not shutil.which("clang", path=control.SERVICE_PATH) or not Path("/usr/include/bpf/bpf_helpers.h").exists():
        raise MissingPrerequisite("clang and libbpf-dev for the eBPF stand-ins: python3 deploy/setup/setup.py --ebpf")
    flags = ("-target", "bpf", "-std=gnu2x", "-O2", "-g", "-Wall", f"-I/usr/include/{os.uname().machine}-linux-gnu")
    source = f"{LOCAL_PROGRAMS.scripts}/guest/ebpf_proxy.c"
    control.run(["clang", *flags, "-c", source, "-o", str(folder / OBJECT)], timeout_s=COMPILE_TIMEOUT_S)
    return folder / OBJECT
