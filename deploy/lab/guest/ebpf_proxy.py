"""A node's stand-in for a kube-proxy replacement: attaches the programs of `ebpf_proxy.c`, and feeds them Services.

Run as `python -I -S ebpf_proxy.py SETTINGS`, where SETTINGS is the JSON file from `pods/ebpf.py`, which may change.
It needs only the standard library and libbpf.
"""

import ctypes
import fcntl
import http.client
import json
import os
import re
import socket
import ssl
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from ipaddress import ip_address
from pathlib import Path
from typing import Any

INGRESS, EGRESS = 1, 2
TCX = {INGRESS: 46, EGRESS: 47}
CONNECT = {"connect4": 10, "connect6": 11}
"""Attach types (linux/bpf.h)."""
SO_NETNS_COOKIE = 71
POLL_S = 0.5
_SIOCGIFMTU, _NEWROUTE, _GETROUTE = 0x8921, 24, 26
_RTA_DST, _RTA_SRC, _RTA_IIF, _RTA_OIF = 1, 2, 3, 4
_CLIENTS = {4: (socket.AF_INET, "198.51.100.77"), 6: (socket.AF_INET6, "2001:db8:51::77")}
"""Addresses that stand for all clients in a route lookup."""
Json = dict[str, Any]


def end(address: str, port: int, protocol: str) -> bytes:
    """Pack a `struct end`."""
    ip = ip_address(address)
    return struct.pack("!16sHBB", ip.packed, port, getattr(socket, f"IPPROTO_{protocol}"), ip.version)


def backend(pod: bytes, snat: str = "::", overlay: int = 0, only_netns: bytes = b"") -> bytes:
    """Pack a `struct backend`."""
    return struct.pack("=20s16sI8s", pod, ip_address(snat).packed, overlay, only_netns)


def _reply_route(service: bytes, arrived_on: int) -> bytes:
    """Look up the route of an unmarked reply from a Service's `end`, and pack a `struct route`; zero without one."""
    family, address = _CLIENTS[service[-1]]
    client = ip_address(address).packed
    fields = {_RTA_DST: client, _RTA_SRC: service[: len(client)], _RTA_IIF: struct.pack("=I", arrived_on)}
    body = struct.pack("=BBB9x", family, 8 * len(client), 8 * len(client))
    body += b"".join(struct.pack("=HH", 4 + len(value), kind) + value for kind, value in fields.items())
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as sock:
        sock.send(struct.pack("=IHH8x", 16 + len(body), _GETROUTE, 1) + body)
        reply = sock.recv(4096)
        attributes = reply[28:] if struct.unpack_from("=4xH", reply) == (_NEWROUTE,) else b""
        while attributes:
            length, kind, index = struct.unpack_from("=HHI", attributes)
            if kind == _RTA_OIF:
                request = struct.pack("40s", socket.if_indextoname(index).encode())
                return attributes[4:8] + fcntl.ioctl(sock, _SIOCGIFMTU, request)[16:20]
            attributes = attributes[(length + 3) & ~3 :]
    return bytes(8)


def checked(result: int) -> int:
    """Raise OSError for a negative result of libbpf."""
    if result < 0:
        raise OSError(-result, os.strerror(-result))
    return result


class Proxy:
    """The loaded programs of one node. Interfaces are those of the caller's network namespace."""

    def __init__(self, object_file: str) -> None:
        self._lib = lib = ctypes.CDLL("libbpf.so.1", use_errno=True)
        lib.bpf_object__open.restype = lib.bpf_object__find_program_by_name.restype = ctypes.c_void_p
        self._object = ctypes.c_void_p(lib.bpf_object__open(object_file.encode()))
        checked(lib.bpf_object__load(self._object))
        self._services: Mapping[bytes, bytes] = {}
        self._detach: dict[tuple[int, int, str], Callable[[], object]] = {}

    def close(self) -> None:
        self.attach(set(), tcx=False)
        self._lib.bpf_object__close(self._object)

    def set_services(self, services: Mapping[bytes, bytes]) -> None:
        """Replace the map from each Service's `end` to its `backend`."""
        table = self._lib.bpf_object__find_map_fd_by_name(self._object, b"services")
        for key, value in services.items() - self._services.items():
            checked(self._lib.bpf_map_update_elem(table, key, value, ctypes.c_uint64(0)))
        for key in self._services.keys() - services.keys():
            checked(self._lib.bpf_map_delete_elem(table, key))
        self._services = services

    def attach(self, hooks: set[tuple[int, int, str]], *, tcx: bool) -> None:
        """Have exactly these (interface index, direction, program) attached; with `tcx` as links, if the kernel can.

        It also looks up the routes of Cilium's replies, so call it again after a change of Services, routes or MTUs.
        """
        if pod_devices := [index for index, _, name in hooks if name == "cilium_reply"]:
            table = self._lib.bpf_object__find_map_fd_by_name(self._object, b"routes")
            for service in self._services:
                route = _reply_route(service, min(pod_devices))
                checked(self._lib.bpf_map_update_elem(table, service, route, ctypes.c_uint64(0)))
        for hook in self._detach.keys() - hooks:
            self._detach.pop(hook)()
        for hook in hooks - self._detach.keys():
            self._detach[hook] = self._attach(*hook, tcx=tcx)

    def _attach(self, index: int, direction: int, name: str, *, tcx: bool) -> Callable[[], object]:
        if tcx and (link := self._lib.bpf_link_create(self._program(name), index, TCX[direction], None)) >= 0:
            return lambda: os.close(link)
        hook = struct.pack("=Qii8x", 24, index, direction)  # bpf_tc_hook
        options = struct.Struct("=QiI4xII4x")  # bpf_tc_opts: size, program, whether to replace, handle, priority
        self._lib.bpf_tc_hook_create(hook)  # it may exist
        request = ctypes.create_string_buffer(options.pack(options.size, self._program(name), 1, 1, 1))
        checked(self._lib.bpf_tc_attach(hook, request))
        return lambda: self._lib.bpf_tc_detach(hook, options.pack(options.size, 0, 0, 1, 1))

    def balance_sockets(self, cgroup: Path) -> None:
        """Translate connect() in a control group, until this process exits."""
        folder = os.open(cgroup, os.O_RDONLY)
        for name, attach_type in CONNECT.items():
            checked(self._lib.bpf_link_create(self._program(name), folder, attach_type, None))
        os.close(folder)

    def _program(self, name: str) -> int:
        program = self._lib.bpf_object__find_program_by_name(self._object, name.encode())
        return checked(self._lib.bpf_program__fd(ctypes.c_void_p(program)))


def hooks_of(plugin: str, devices: str, pod_devices: list[str]) -> set[tuple[int, int, str]]:
    """Return where a plugin attaches. `devices` is a regular expression for the tunnels."""
    links = socket.if_nameindex()
    tunnels = [index for index, name in links if re.fullmatch(devices, name)]
    hooks = {(index, INGRESS, f"{plugin}_request") for index in tunnels}
    hooks |= {(index, EGRESS, "tunnel_reply") for index in tunnels}
    if plugin == "calico":
        return hooks
    # Cilium has no bridge, whose netfilter hooks would see a local pod's reply before the program does.
    from_pods = (index for index, name in links if name in pod_devices or name.startswith("veth"))
    return hooks | {(index, INGRESS, "cilium_reply") for index in from_pods}


def node_cgroup() -> Path:
    """Mount the v2 hierarchy on this host, and return the node's own group."""
    own = re.search(r"^0::/(.*bgplb-lab-[^/\n]+)", Path("/proc/self/cgroup").read_text(), re.MULTILINE)
    if own is None:
        sys.exit("this script runs only on a lab node with a cgroup v2 of its own")
    root = Path("/run/lab/cgroup2")
    root.mkdir(exist_ok=True)
    if not root.is_mount():
        subprocess.run(["/bin/mount", "-t", "cgroup2", "cgroup2", root], check=True)
    return root / own[1]


def entries(service: Json, endpoints: Json, settings: Json, netns: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the map's entries for a Service and one of its EndpointSlices."""
    spec, ipv6, node = service["spec"], endpoints["addressType"] == "IPv6", socket.gethostname()
    public = [each["ip"] for each in service["status"]["loadBalancer"].get("ingress", ())]
    targets = {port.get("name", ""): port["port"] for port in endpoints["ports"] or ()}
    ready = [each for each in endpoints["endpoints"] or () if each["conditions"].get("ready")]
    for address in (each for each in (*spec["clusterIPs"], *public) if each != "None" and (":" in each) == ipv6):
        only_local = address in public and spec["externalTrafficPolicy"] == "Local"
        for pod in [each for each in ready if not only_local or each.get("nodeName") == node][:1]:
            redirected = settings["plugin"] == "cilium" and pod.get("nodeName") != node
            snat = settings["snat"][ipv6] if redirected and not settings["dsr"] else "::"
            overlay = socket.if_nametoindex(settings["pod_devices"][0]) if redirected else 0
            only_netns = netns if settings["host_namespace_only"] and address in public else b""
            for port in (each for each in spec["ports"] if each.get("name", "") in targets):
                target = end(pod["addresses"][0], targets[port.get("name", "")], port["protocol"])
                yield end(address, port["port"], port["protocol"]), backend(target, snat, overlay, only_netns)


def read_services(api: http.client.HTTPSConnection, settings: Json) -> dict[bytes, bytes]:
    """Return the map's entries for the whole cluster."""

    def items(path: str) -> list[Json]:
        api.request("GET", path)
        return list(json.load(api.getresponse())["items"])

    with socket.socket() as sock:
        netns = sock.getsockopt(socket.SOL_SOCKET, SO_NETNS_COOKIE, 8)
    services = {(each["metadata"]["namespace"], each["metadata"]["name"]): each for each in items("/api/v1/services")}
    found: dict[bytes, bytes] = {}
    for endpoints in items("/apis/discovery.k8s.io/v1/endpointslices"):
        head = endpoints["metadata"]
        if service := services.get((head["namespace"], head["labels"]["kubernetes.io/service-name"])):
            found.update(entries(service, endpoints, settings, netns))
    return found


def main(file: Path) -> None:
    """Follow the settings, the interfaces and the Services until killed."""
    settings, cgroup = json.loads(file.read_text()), node_cgroup()
    proxy = Proxy(settings["object"])
    proxy.balance_sockets(cgroup)
    tls = ssl.create_default_context(cafile=file.with_name("ca.pem"))
    tls.load_cert_chain(file.with_name("kube-proxy.pem"), file.with_name("kube-proxy.key"))
    api = http.client.HTTPSConnection(settings["api"], context=tls, timeout=10)
    while True:
        try:
            settings = json.loads(file.read_text())
            proxy.set_services(read_services(api, settings))
            plugin = settings["plugin"]  # both real plugins use either kind of hook; each stand-in covers one
            proxy.attach(hooks_of(plugin, settings["devices"], settings["pod_devices"]), tcx=plugin == "calico")
            if plugin == "cilium":  # as its 99-zzz-override_cilium.conf does, or translated replies would be dropped
                for device in ("all", *settings["pod_devices"]):
                    Path(f"/proc/sys/net/ipv4/conf/{device}/rp_filter").write_text("0")
        except (OSError, KeyError, ValueError, http.client.HTTPException) as error:
            print(f"trying again after {error!r}", flush=True)
            api.close()
        time.sleep(POLL_S)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
