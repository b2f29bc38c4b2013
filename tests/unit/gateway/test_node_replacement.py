"""What a gateway concludes from its interfaces, its kube-proxy and the BPF programs on its tunnels."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from dataplane.model import KernelState, Link
from fsm.records import NodePool, TunnelConfig
from fsm.records.cluster import ReplacementReport
from orchestrator.gateway.replacement import ATTACH_GRACE_S, ProxyReplacement
from tests.support.agents.node_world import NodeWorld

WEB = NodePool(("192.0.2.0/26",), True, 1)
EGRESS = replace(WEB, prefixes=("192.0.2.64/32",), locator="fd00:1::/64")


class Gateway:
    def __init__(self, folder: Path, links: str, *programs: bool | None, kube_proxy: bool = False, **config) -> None:
        self.now_s, self.pools, self.from_host = 0.0, {"web": WEB}, set()
        self.kernel = KernelState(frozenset(Link(name, "veth", 1500) for name in links.split()))
        tunnels = {f"bgplb-e{index}": each for index, each in enumerate(programs)}
        runtime = SimpleNamespace(
            clock=SimpleNamespace(now=lambda: self.now_s), log=lambda *_, **__: None, wake=SimpleNamespace(set=tuple)
        )
        pools = SimpleNamespace(runtime=runtime, state=self, check_context=self, devices=tunnels.keys)
        proxy = SimpleNamespace(synced_families=lambda _: {"ipv4"} if kube_proxy else set())
        self.controller = ProxyReplacement(NodeWorld(folder, **config).config, pools, proxy, tunnels.get)
        self.controller.on_batch_end(TunnelConfig(pods=()))

    async def faults(self) -> list[tuple[str, bool]]:
        await self.controller.check(self.kernel)
        return [(fault.kind, fault.certain) for fault in self.controller.faults()]


@pytest.mark.parametrize(
    ("links", "program", "kube_proxy", "report", "has_rules", "blocked"),
    [
        ("bpfin.cali", True, False, ("calico", True), True, False),
        ("bpfin.cali", False, False, ("calico", False), True, True),
        ("bpfin.cali", None, False, ("calico", None), True, False),
        ("bpfin.cali", True, True, ("calico", True), True, False),
        ("bpfin.cali", False, True, ("", None), False, False),
        ("cilium_host", False, False, ("cilium", False), True, True),
        ("cilium_host", False, True, ("", None), False, False),
        ("cilium_host", True, True, ("", None), True, False),
        ("cilium_host kube-dummy-if", False, False, ("", None), False, False),
        ("vxlan.calico", True, True, ("", False), False, False),
    ],
)
async def test_only_a_plugin_that_is_needed_and_known_to_be_missing_is_a_fault(
    tmp_path, links, program, kube_proxy, report, has_rules, blocked
):
    gateway = Gateway(tmp_path, links, program, kube_proxy=kube_proxy)
    assert await gateway.faults() == [("cni-unattached", True)] * blocked
    assert gateway.controller.report_sections() == [ReplacementReport(*report)]
    assert (gateway.controller.desired_state().kernel.nft is not None) == has_rules
    assert gateway.from_host == ({"web"} if report[0] and not blocked else set())


async def test_an_additional_tunnel_has_time_to_get_its_program_and_never_blocks_the_gateway(tmp_path):
    gateway = Gateway(tmp_path, "cilium_host", True, False, wireguard={"interface_prefix": "lb-"})
    assert await gateway.faults() == []
    gateway.now_s += ATTACH_GRACE_S
    assert await gateway.faults() == [("cni-unattached", False)]
    assert "`lb-e+`" in gateway.controller.faults()[0].fix and gateway.controller.report_sections()[0].attached


async def test_pools_without_services_need_no_program(tmp_path):
    gateway = Gateway(tmp_path, "bpfin.cali", False)
    gateway.pools["out"] = EGRESS
    assert await gateway.faults() and gateway.controller.faults()[0].prefixes == WEB.prefixes
    del gateway.pools["web"]
    assert await gateway.faults() == []


async def test_without_word_from_a_kubernetes_leader_there_are_rules_but_no_report(tmp_path):
    gateway = Gateway(tmp_path, "bpfin.cali", False)
    gateway.controller.on_batch_end(TunnelConfig())
    assert await gateway.faults() == gateway.controller.report_sections() == []
    assert "masquerade" in gateway.controller.desired_state().kernel.nft
