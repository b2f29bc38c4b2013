"""How a gateway keeps its marks apart from a CNI plugin's, and how its Kubernetes checks fit into the agent."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from dataplane.diff import AddAddress
from dataplane.model import Link
from dataplane.probe.pods import PodProbe
from fsm.records.cluster import ClusterReport, PodTarget
from orchestrator.gateway import marks
from orchestrator.gateway.cluster import ClusterChecks
from orchestrator.gateway.cni import pod_mtu_faults
from orchestrator.monitor.path import layout
from tests.support.agents.fakes import make_tunnel_config
from tests.support.agents.node_world import NodeWorld, gateway
from tests.support.waiting import eventually

DEFAULT, BESIDE_CNI = {(0x0100_0000, 0xFF00_0000)}, {(0x10, 0x70)}
CILIUM = Link("cilium_host", "veth", 1500)
BASE = make_tunnel_config("node", "gw-a", ("192.0.2.0/26",))


def matched(world: NodeWorld) -> set[tuple[int, int | None]]:
    return {(rule.fwmark, rule.fwmask) for rule in world.kernel.state.rules if rule.fwmark and rule.table}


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


def global_addresses(world: NodeWorld) -> set[tuple[str, str]]:
    """Return (device, address) for each one that the agent has ever added."""
    added = {op.address for _, op in world.since(0, "kernel") if isinstance(op, AddAddress)} | {*world.kernel.lifetimes}
    return {(each.device, each.cidr) for each in added if not each.cidr.startswith("169.254.")}


async def until_ready(world: NodeWorld) -> None:
    await eventually(lambda: (report := world.agent_report()) and report.ready and world.kernel.lifetimes, "readiness")


async def test_a_nodes_tunnel_never_has_a_global_address_even_after_a_boot_without_etcd(tmp_path: Path) -> None:
    for base in (replace(BASE, pods=()), None):
        async with (world := NodeWorld(tmp_path)).running():
            if base:
                world.deliver(base=base)
            await until_ready(world)
        assert global_addresses(world) == {("lo-bgplb", "10.77.0.1/32")}


@pytest.mark.parametrize("has_tunnel", [False, True])
async def test_without_the_address_holder_no_tunnel_is_created_and_none_is_lost(tmp_path: Path, has_tunnel) -> None:
    world = NodeWorld(tmp_path)
    world.kernel.add(links=[foreign := Link("lo-bgplb", "veth", 1500)])
    async with gateway(world) if has_tunnel else world.running() as agent:
        world.deliver(base=replace(BASE, pods=()))
        agent.runtime.wake.set()
        await eventually(lambda: "lo-bgplb exists" in str(world.agent_report()), "the reason in the report")
        assert world.agent_report().ready is has_tunnel
        assert any(link.name == "bgplb-e0" for link in world.kernel.state.links) is has_tunnel
        assert foreign in world.kernel.state.links


async def test_beside_cilium_only_routes_have_the_tunnel_mtu_also_before_it_starts(tmp_path: Path) -> None:
    for links in ([CILIUM], []):
        (world := NodeWorld(tmp_path)).kernel.add(links=links)
        async with gateway(world):
            assert {link.mtu for link in world.kernel.state.links} == {1500}
            assert {route.mtu_lock for route in world.kernel.state.routes if route.device == "bgplb-e0"} == {1280}


@pytest.mark.parametrize(
    ("mtus", "setting"),
    [
        ({"cilium_host": 1280, "lxc_health": 1280}, "`MTU`"),
        ({"vxlan.calico": 1230}, "mtuIfacePattern"),
        ({"cali0123456789a": 1260, "tunl0": 1260}, "mtuIfacePattern"),
        ({"cilium_host": 1280, "tailscale0": 1280}, None),
        ({"cilium_host": 1500, "vxlan.calico": 1450}, None),
    ],
)
def test_a_pod_mtu_that_only_the_tunnel_explains_is_a_fault(mtus: dict[str, int], setting: str | None) -> None:
    links = [Link(name, "", mtu) for name, mtu in (mtus | {"eth0": 1500}).items()]
    found = pod_mtu_faults([*links, Link("bgplb-e0", "wireguard", 1280, "bgplb:edge-1")], 1280)
    assert [str(setting) in fault.detail for fault in found] == ([True] if setting else [])
