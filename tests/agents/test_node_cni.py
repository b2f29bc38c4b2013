"""How a gateway keeps its marks apart from a CNI plugin's, and how its Kubernetes checks fit into the agent."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from dataplane.model import Link
from dataplane.probe.pods import PodProbe
from fsm.records.cluster import ClusterReport, PodTarget
from orchestrator.agents.node import marks
from orchestrator.agents.node.cluster import ClusterChecks
from orchestrator.agents.path import layout
from tests.agents.fakes import eventually, make_tunnel_config
from tests.agents.node_world import NodeWorld, gateway

DEFAULT, BESIDE_CNI = {(0x0100_0000, 0xFF00_0000)}, {(0x10, 0x70)}
CILIUM = Link("cilium_host", "veth", 1500)
BASE = make_tunnel_config("node", "gw-a", ("192.0.2.0/26",))


def matched(world: NodeWorld) -> set[tuple[int, int | None]]:
    return {(rule.fwmark, rule.fwmask) for rule in world.kernel.state.rules if rule.fwmark}


def faults(world: NodeWorld) -> list[str]:
    report = world.agent_report()
    assert report is not None and report.ready
    return [fault.kind for fault in report.faults]


@pytest.mark.parametrize("interface", ["cilium_host", "bpfin.cali", "vxlan.calico", "cali0123456789a"])
async def test_gateway_moves_its_marks_off_a_cni_plugins_bits_and_stays_ready(tmp_path: Path, interface: str) -> None:
    world = NodeWorld(tmp_path)
    async with gateway(world) as agent:
        assert matched(world) == DEFAULT
        world.kernel.add(links=[Link(interface, "veth", 1500)])
        await eventually(lambda: agent.runtime.wake.set() or matched(world) == BESIDE_CNI, "the other mask")
        assert faults(world) == []
        assert layout.gateway_layout(world.config, agent.state, None).tunnels == {"bgplb-e0": 0x10}


async def test_chosen_mark_mask_survives_a_reboot_but_yields_to_configuration(tmp_path: Path) -> None:
    world = NodeWorld(tmp_path)
    world.kernel.add(links=[CILIUM])
    async with gateway(world):
        assert matched(world) == BESIDE_CNI
    async with gateway(booted := NodeWorld(tmp_path)):
        assert matched(booted) == BESIDE_CNI
    async with gateway(configured := NodeWorld(tmp_path, marks={"mask": 0x0F})) as agent:
        assert (matched(configured), agent.state.mask) == ({(1, 0x0F)}, 0)


@pytest.mark.parametrize(("interface", "expected"), [("cilium_host", ["cni-marks"]), ("vxlan.calico", [])])
async def test_configured_fwmark_mask_is_kept_and_a_definite_cni_overlap_is_reported(
    tmp_path: Path, interface: str, expected: list[str]
) -> None:
    world = NodeWorld(tmp_path, marks={"mask": 0xFF00_0000})
    world.kernel.add(links=[Link(interface, "veth", 1500)])
    async with gateway(world):
        assert (matched(world), faults(world)) == (DEFAULT, expected)


def test_gateway_keeps_its_fwmark_mask_if_the_cni_safe_one_cannot_fit_every_edge(tmp_path: Path) -> None:
    config = NodeWorld(tmp_path).config
    seventh, eighth = (replace(BASE, tunnels=(replace(BASE.tunnels[0], edge_index=index),)) for index in (6, 7))
    assert marks.plugin_forcing_change(config, seventh, [CILIUM]) and not marks.plugin_forcing_change(
        config, eighth, [CILIUM]
    )
    assert [fault.kind for fault in marks.overlap_faults(config, [CILIUM])] == ["cni-marks"]


async def test_pod_list_change_causes_no_disk_write_or_reconcile(tmp_path: Path) -> None:
    world = NodeWorld(tmp_path)
    async with gateway(world) as agent:
        before = agent.state
        agent.runtime.wake.clear()
        world.deliver(base=replace(BASE, pods=(PodTarget("10.244.1.5", "worker"),)))
        assert agent.state is before and not agent.runtime.wake.is_set()


async def test_kube_proxy_sync_is_reported_without_changing_the_agents_readiness(tmp_path: Path) -> None:
    world, kube_proxy = NodeWorld(tmp_path), SimpleNamespace(synced_families=lambda _: frozenset())
    async with gateway(world) as agent:
        shell = agent.runtime
        shell.controllers += (ClusterChecks(shell, kube_proxy, PodProbe(shell.clock), agent.report),)  # type: ignore[arg-type]
        world.deliver(base=replace(BASE, pods=()))
        await eventually(lambda: (r := world.agent_report()) and r.cluster == ClusterReport(False), "not synced")
        assert faults(world) == ["kube-proxy"]
        kube_proxy.synced_families = lambda _: frozenset({"ipv4"})
        shell.wake.set()
        await eventually(lambda: (r := world.agent_report()) and r.cluster == ClusterReport(True), "synced")
        assert faults(world) == []
