"""A gateway's rules beside the lab's eBPF stand-ins, with real packets through a real tunnel."""

import socket
import subprocess
import sys
from contextlib import closing
from functools import partial

import pytest
from bgplb_lab.guest import ebpf_proxy

from dataplane.host.namespace import in_namespace
from dataplane.probe.bpf_hooks import has_ingress_program
from dataplane.probe.service import attempt
from fsm.records import HealthCheck
from fsm.records.cluster import Backend, Replacement
from tests.contract.cni.node import CLIENT, NODE, POD, PORT, SERVICE, Node, node, programs
from tests.support.kernel.namespaces import inside, ip, wire

__all__ = ["node", "programs"]

pytestmark = [pytest.mark.slow, pytest.mark.smoke, pytest.mark.root]

LAN_HOST, OWN = "192.0.2.34", "192.0.2.33"
"""Addresses that the edge routes into the tunnel, and that the filter does not list."""


async def test_calico_serves_clients_only_if_they_are_admitted_and_masqueraded(node: Node) -> None:
    node.start(Replacement.CALICO)
    await node.install()
    assert await node.ask(SERVICE[4], wait_s=0.5) == ("", False)
    await node.install(admit=Replacement.CALICO)
    assert await node.ask(SERVICE[4]) == (CLIENT[4], False)
    await node.install(admit=Replacement.CALICO, masquerade=Replacement.CALICO)
    for version, address in SERVICE.items():
        assert await node.ask(address) == (NODE[version], True)


async def test_cilium_serves_clients_and_a_local_pod_sees_them(node: Node) -> None:
    await node.install(admit=Replacement.CILIUM, masquerade=Replacement.CILIUM)
    for version, address in SERVICE.items():
        node.start(Replacement.CILIUM, redirect=True)
        assert await node.ask(address) == (NODE[version], True)
        node.start(Replacement.CILIUM)
        ip("-n", node.pod, "route", "add", "default", "via", NODE[version])
        assert await node.ask(address) == (CLIENT[version], True)


@pytest.mark.parametrize("plugin", Replacement)
async def test_the_lan_and_the_gateway_stay_closed_to_the_edge(node: Node, make_namespace, plugin: str) -> None:
    gateway, lan = node.path.gateway, make_namespace()
    ip("-n", gateway, "link", "add", "lan0", "type", "veth", "peer", "name", "lan0", "netns", lan)
    for namespace, address in ((gateway, OWN), (lan, LAN_HOST)):
        ip("-n", namespace, "link", "set", "lan0", "up")
        ip("-n", namespace, "addr", "add", f"{address}/30", "dev", "lan0")
    node.start(plugin)
    servers = {LAN_HOST: lan, OWN: gateway}
    for address, namespace in servers.items():
        assert (await node.ask(address, server_in=namespace))[0] == CLIENT[4], "open without the filter"
    await node.install(admit=plugin, masquerade=plugin)
    if plugin == Replacement.CALICO:  # even a translated request, as for a hostNetwork pod of no pool
        own = ebpf_proxy.end(OWN, PORT, "UDP")
        node.proxy.set_services({own: ebpf_proxy.backend(own)})
    for address, namespace in servers.items():
        assert await node.ask(address, server_in=namespace, wait_s=0.5) == ("", False)


@pytest.mark.parametrize("plugin", Replacement)
@pytest.mark.parametrize("version", [4, 6])
async def test_a_host_network_pod_on_the_gateway_is_served_at_its_listed_port(node: Node, plugin, version) -> None:
    own = {4: "10.10.0.11", 6: "fd10::11"}[version]
    ip("-n", node.path.gateway, "addr", "add", own, "dev", "lo")
    ip("-n", node.path.gateway, "route", "add", "::/0", "dev", "u0")  # a local reply is routed before it is marked
    node.start(plugin)
    node.proxy.set_services(
        {ebpf_proxy.end(SERVICE[version], PORT, "UDP"): ebpf_proxy.backend(ebpf_proxy.end(own, PORT, "UDP"))}
    )
    ask = partial(node.ask, SERVICE[version], server_in=node.path.gateway, bound=own)
    others = [Backend(own, "tcp", PORT), Backend(own, "udp", PORT + 1)]
    await node.install(admit=plugin, masquerade=plugin, backends=others)
    assert await ask(wait_s=0.5) == ("", False)
    await node.install(admit=plugin, masquerade=plugin, backends=[*others, Backend(own, "udp", PORT)])
    assert await ask() == (CLIENT[version], True)


async def test_a_health_check_that_goes_straight_to_a_remote_pod_is_answered(node: Node) -> None:
    with in_namespace(node.pod):
        server = socket.create_server(("::", PORT), family=socket.AF_INET6, dualstack_ipv6=True)
    with server:
        assert "timed out" in await attempt(HealthCheck(POD[4], PORT), node.path.responder.name, 0.5)
        await node.install(masquerade=Replacement.CILIUM)
        for address in POD.values():
            assert await attempt(HealthCheck(address, PORT), node.path.responder.name, 10) == ""


@pytest.mark.parametrize("tcx", [False, True], ids=["tc", "tcx"])
def test_only_a_bpf_program_for_incoming_packets_counts(namespace: str, programs: str, tcx: bool) -> None:
    wire(namespace, "one", "two")
    for command in ("qdisc add dev one clsact", "filter add dev one ingress priority 9 u32 match u32 0 0"):
        inside(namespace, "tc", *command.split()).check_returncode()
    with in_namespace(namespace), closing(ebpf_proxy.Proxy(programs)) as proxy:
        index = socket.if_nametoindex("one")
        proxy.attach({(index, ebpf_proxy.INGRESS, "calico_request")}, tcx=tcx)
        if tcx and "bpf" in inside(namespace, "tc", "filter", "show", "dev", "one", "ingress").stdout:
            pytest.skip("needs tcx, which came with Linux 6.6")
        assert [has_ingress_program(name) for name in ("one", "two", "missing")] == [True, False, None]
        assert seen_with("-all,+net_admin") == "True"
        assert seen_with("-all") == ("None" if tcx else "True")
        proxy.attach({(index, ebpf_proxy.EGRESS, "tunnel_reply")}, tcx=tcx)
        assert has_ingress_program("one") is False


def seen_with(capabilities: str) -> str:
    script = "from dataplane.probe.bpf_hooks import has_ingress_program; print(has_ingress_program('one'))"
    argv = ["setpriv", f"--bounding-set={capabilities}", "--inh-caps=-all", sys.executable, "-c", script]
    return subprocess.run(argv, capture_output=True, text=True, check=True).stdout.strip()
