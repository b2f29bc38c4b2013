"""A gateway's Kubernetes checks on a real kernel: pods behind a VXLAN overlay, and kube-proxy's rules."""

import asyncio
import shutil
import socket
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, replace
from types import SimpleNamespace

import pytest

from dataplane.host.namespace import in_namespace
from dataplane.model import Address, KernelState, Link
from dataplane.probe.kube_proxy import LIVENESS, KubeProxy
from dataplane.probe.pods import PodProbe
from fsm.health.cluster import NO_KUBE_PROXY, find_impairments
from fsm.records import TunnelConfig
from fsm.records.cluster import ClusterReport, PodTarget
from orchestrator.agent.problems import Problems
from orchestrator.gateway import cluster as cluster_checks
from orchestrator.gateway.cluster import ClusterChecks
from orchestrator.process.clock import BootClock
from tests.support.kernel.namespaces import inside, ip, need
from tests.support.waiting import eventually

PODS = (PodTarget("10.244.0.3", "worker", 8080), PodTarget("fd10:244::3", "worker", 8080))
ADDRESSES = tuple(pod.address for pod in PODS)
PINGS = ("icmp type echo-request", "icmpv6 type echo-request")
KUBE_PROXY = "add table ip kube-proxy; add chain ip kube-proxy services"
KUBE_PROXY_IPV6 = KUBE_PROXY.replace(" ip ", " ip6 ")
IPTABLES = ["iptables-nft", "ip6tables-nft", "iptables-legacy", "ip6tables-legacy"]


def run(namespace: str, *command: str) -> None:
    done = inside(namespace, *command)
    assert done.returncode == 0, done.stderr


def drop(namespace: str, *matches: str) -> None:
    chain = "add table inet t; add chain inet t c { type filter hook input priority 0; }"
    run(namespace, "nft", "; ".join([chain, *(f"add rule inet t c {match} drop" for match in matches)]))


@dataclass
class Node:
    namespace: str
    checks: ClusterChecks
    shell: SimpleNamespace

    @property
    def report(self) -> ClusterReport:
        found = next(iter(self.checks.report_sections()), None)
        assert found is not None
        return found

    def faults(self) -> list[str]:
        return [fault.detail for fault in self.checks.faults()]


def node(namespace: str, pods: tuple[PodTarget, ...] | None) -> Node:
    log = lambda *_, **__: None  # noqa: E731
    shell = SimpleNamespace(problems=Problems(log), log=log, wake=asyncio.Event(), clock=BootClock())
    probe = PodProbe(BootClock(), namespace, interval_s=0.04)
    checks = ClusterChecks(shell, KubeProxy(namespace), probe, lambda: None)  # type: ignore[arg-type]
    checks.on_batch_end(TunnelConfig(pods=pods))
    return Node(namespace, checks, shell)


@pytest.fixture
async def cluster(make_namespace: Callable[[], str]) -> AsyncIterator[tuple[Node, Node, str]]:
    """Two gateways with kube-proxy's rules, and the namespace of a worker that has the pod's addresses."""
    need("nft")
    *gateways, worker = hosts = [make_namespace() for _ in range(3)]
    ip("-n", worker, "link", "add", "lan0", "type", "bridge")
    for number, host in enumerate(gateways):
        ip(
            "-n",
            worker,
            "link",
            "add",
            f"p{number}",
            "up",
            "master",
            "lan0",
            "type",
            "veth",
            "peer",
            "lan0",
            "netns",
            host,
        )
        run(host, "nft", f"{KUBE_PROXY}; {KUBE_PROXY_IPV6}")
    for number, host in enumerate(hosts, 1):
        ip("-n", host, "address", "add", f"10.10.0.{number}/24", "dev", "lan0")
        ip("-n", host, "link", "set", "lan0", "up")
        remote = () if host == worker else ("remote", "10.10.0.3")
        ip("-n", host, "link", "add", "overlay", "up", "type", "vxlan", "id", "1", "dstport", "8472", *remote)
        ip("-n", host, "address", "add", f"10.244.0.{number}/24", "dev", "overlay")
        ip("-n", host, "address", "add", f"fd10:244::{number}/64", "dev", "overlay", "nodad")
    a, b = nodes = [node(host, PODS) for host in gateways]
    try:
        for each in nodes:
            await each.checks.check(KernelState())
        await eventually(lambda: a.report == b.report == ClusterReport(True, ADDRESSES), "both reach the pod", 30)
        yield a, b, worker
    finally:
        for each in nodes:
            await each.checks.close()


def impaired(a: Node, b: Node) -> dict[str, tuple[str, ...]]:
    reports = {"a": a.report, "b": b.report}
    found = {name: find_impairments(name, PODS, reports, reports.keys() - {name}) for name in reports}
    return {name: tuple(messages) for name, messages in found.items() if messages}


async def test_the_gateway_with_a_broken_overlay_is_impaired_until_it_is_repaired(cluster) -> None:
    a, b, _ = cluster
    drop(a.namespace, "udp dport 8472")
    await eventually(lambda: impaired(a, b) == {"a": ("it cannot reach the pods on worker",)}, "impaired", 30)
    await eventually(lambda: a.faults() == ["ready pods on worker do not answer"], "the fault", 30)
    assert b.faults() == []
    run(a.namespace, "nft", "delete table inet t")
    await eventually(lambda: a.report.reached == ADDRESSES, "repaired", 30)
    assert (impaired(a, b), a.faults()) == ({}, [])


async def test_unreachable_pod_is_reported_but_impairs_no_gateway(cluster) -> None:
    a, b, worker = cluster

    def unimpaired_and(condition: object) -> object:
        assert impaired(a, b) == {}
        return condition

    drop(worker, *PINGS, "tcp dport 8080")
    await eventually(lambda: unimpaired_and(a.faults() and b.faults()), "both report it", 30)
    run(worker, "nft", "delete table inet t")
    await eventually(lambda: unimpaired_and(a.report.reached == b.report.reached == ADDRESSES), "it is back", 30)


async def test_a_silent_pod_on_a_node_that_answers_is_a_fault_only_if_no_policy_explains_it(cluster) -> None:
    a, b, worker = cluster
    own = PodTarget("10.244.0.9", "worker", is_node=True)
    ip("-n", worker, "address", "add", f"{own.address}/24", "dev", "overlay")
    a.checks.on_batch_end(TunnelConfig(pods=(PODS[0], own)))
    drop(worker, f"ip saddr 10.244.0.1 ip daddr {PODS[0].address}")
    await eventually(lambda: a.report.missed == ADDRESSES[:1], "the pod is missed", 30)
    b.checks.on_batch_end(TunnelConfig(pods=(replace(PODS[0], uneven=True), own)))
    drop(worker, f"ip daddr {PODS[0].address}")
    await eventually(b.faults, "the gateway that missed it later reports it", 30)
    assert a.faults() == []
    drop(a.namespace, "udp dport 8472")
    await eventually(a.faults, "the broken overlay is reported", 30)


async def test_a_node_address_behind_a_new_firewall_is_not_expected_to_answer(cluster) -> None:
    a, _, worker = cluster
    own = PodTarget("10.244.0.9", "worker", is_node=True)
    ip("-n", worker, "address", "add", f"{own.address}/24", "dev", "overlay")
    a.checks.on_batch_end(TunnelConfig(pods=(PODS[0], own)))
    await eventually(lambda: own.address in a.report.reached, "the node answers", 30)
    for address in (own.address, PODS[0].address):
        drop(worker, f"ip daddr {address}")
        await eventually(lambda address=address: address in a.report.missed, f"{address} is missed", 30)
    assert a.report.expected == ADDRESSES[:1]
    run(worker, "nft", "delete table inet t")
    await eventually(lambda: own.address in a.report.reached, "the node answers again", 30)
    drop(a.namespace, "udp dport 8472")
    await eventually(lambda: own.address in a.report.expected, "a broken overlay counts", 30)


async def test_pod_reachability_check_uses_tcp_for_a_pod_that_drops_pings(cluster) -> None:
    a, _, worker = cluster
    drop(worker, *PINGS)
    await eventually(lambda: a.report.missed == ADDRESSES, "a closed port is no answer", 30)
    with in_namespace(worker):
        server = socket.create_server(("::", 8080), family=socket.AF_INET6, dualstack_ipv6=True)
    with server:
        await eventually(lambda: a.report.reached == ADDRESSES, "reached", 30)


async def test_missing_kube_proxy_is_a_fault_only_on_a_kubernetes_node_without_cilium(namespace: str) -> None:
    outside, member = node(namespace, None), node(namespace, ())
    for each in (outside, member):
        await each.checks.check(KernelState())
    assert (outside.checks.report_sections(), outside.faults()) == ([], [])
    assert (member.report, member.faults()) == (ClusterReport(False), ["kube-proxy has not programmed its Services"])
    await member.checks.check(KernelState(frozenset({Link("cilium_host", "veth", 1500)})))
    assert member.faults() == []


async def test_pod_probe_targets_with_an_invalid_address_or_port_are_reported_and_skipped(namespace: str) -> None:
    member = node(namespace, (PodTarget("127.0.0.1", "worker"), PodTarget("10.244.0.3", "worker", 70000), PODS[1]))
    try:
        await eventually(lambda: member.report.missed, "the valid one is missed", 30)
        assert (member.report.reached, member.report.missed) == ((), ADDRESSES[1:])
        assert member.faults() == [], "it never answered, and nothing says that it should"
        assert len(member.shell.problems.messages()) == 2 and not member.shell.problems.has_retryable
    finally:
        await member.checks.close()


@pytest.mark.parametrize("program", IPTABLES)
def test_kube_proxy_in_iptables_mode_counts_from_its_first_sync_until_a_flush(namespace: str, program: str) -> None:
    path, kube_proxy = shutil.which(program, path="/usr/sbin:/sbin"), KubeProxy(namespace)
    assert not kube_proxy.synced_families(KernelState())
    if path is None or inside(namespace, path, "-w", "-t", "nat", "-N", "KUBE-SERVICES").returncode:
        pytest.skip(f"needs {program} with a nat table")
    run(namespace, path, "-w", "-t", "filter", "-N", "KUBE-NODEPORTS")
    assert not kube_proxy.synced_families(KernelState()), "these chains precede the sync"
    run(namespace, path, "-w", "-t", "nat", "-N", "KUBE-NODEPORTS")
    assert kube_proxy.synced_families(KernelState()) and kube_proxy.synced_families(KernelState())
    run(namespace, path, "-w", "-t", "nat", "-X")
    assert not kube_proxy.synced_families(KernelState())


@pytest.mark.parametrize("program", IPTABLES)
def test_kube_proxy_in_ipvs_mode_needs_an_address_and_its_masquerading_rule(namespace: str, program: str) -> None:
    path, kube_proxy = shutil.which(program, path="/usr/sbin:/sbin"), KubeProxy(namespace)
    bound = KernelState(addresses=frozenset({Address("kube-ipvs0", "10.96.0.1/32")}))
    assert not kube_proxy.synced_families(bound)
    nat, comment = (str(path), "-w", "-t", "nat"), ("-m", "comment", "--comment")
    if path is None or inside(namespace, *nat, "-N", "KUBE-POSTROUTING").returncode:
        pytest.skip(f"needs {program} with a nat table")
    if inside(namespace, *nat, "-A", "POSTROUTING", *comment, "kubernetes", "-j", "KUBE-POSTROUTING").returncode:
        pytest.skip(f"needs {program} with the comment match")
    assert not kube_proxy.synced_families(bound), "iptables-restore has not succeeded"
    run(namespace, *nat, "-A", "KUBE-POSTROUTING", *comment, "kubernetes service traffic requiring SNAT")
    assert kube_proxy.synced_families(bound) == {"ipv6" if "6" in program else "ipv4"}
    assert not kube_proxy.synced_families(KernelState())


async def test_gateway_is_impaired_if_kube_proxy_rules_are_missing_for_one_ip_family_of_the_pods(cluster) -> None:
    a, b, _ = cluster
    run(a.namespace, "nft", "delete table ip6 kube-proxy")
    await a.checks.check(KernelState())
    assert (a.report.unsynced, a.faults(), impaired(a, b)) == (("ipv6",), [NO_KUBE_PROXY], {"a": (NO_KUBE_PROXY,)})
    a.checks.on_batch_end(TunnelConfig(pods=PODS[:1]))
    assert (a.report.unsynced, a.faults()) == ((), [])


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
async def test_kube_proxy_rules_are_stale_while_it_is_unhealthy_or_gone(
    namespace: str, address: str, monkeypatch
) -> None:
    monkeypatch.setattr(cluster_checks, "POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr(cluster_checks, "STALE_AFTER_S", 0.0)
    ip("-n", namespace, "link", "set", "lo", "up")
    run(namespace, "nft", KUBE_PROXY)
    member, status = node(namespace, ()), 503
    await member.checks.check(KernelState())

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 %d\r\n\r\n" % status)
        writer.close()

    asking = asyncio.create_task(member.checks.run())
    try:
        await asyncio.sleep(0.1)
        assert member.report.kube_proxy, "it may listen elsewhere"
        with in_namespace(namespace):
            family = socket.AF_INET6 if ":" in address else socket.AF_INET
            listening = socket.create_server((address, LIVENESS.port), family=family)
        async with await asyncio.start_server(answer, sock=listening):
            await eventually(lambda: member.faults() == [NO_KUBE_PROXY], "stale", 30)
            assert member.report.kube_proxy is False
            status = 200
            await eventually(lambda: member.report.kube_proxy, "current again", 30)
        await eventually(lambda: member.report.kube_proxy is False, "gone", 30)
    finally:
        asking.cancel()
