"""The faults as data, and their nft filters as text: nothing here needs a lab."""

import pytest
from bgplb_lab import standard
from bgplb_lab.errors import NotFound, UsageError
from bgplb_lab.faults import catalog as faults
from bgplb_lab.faults import links as fault_links
from bgplb_lab.standard import Options
from bgplb_lab.topology import Role

LAB = standard.topology(Options(edges=2, kubernetes=True))


def test_every_lab_fault_has_targets_and_a_description() -> None:
    assert len(faults.FAULTS) == len(faults.ALL_FAULTS)
    for fault in faults.ALL_FAULTS:
        assert fault.description
        assert fault.targets(LAB) and Role.FABRIC not in fault.roles


def test_service_fault_targets_only_hosts_that_run_the_service() -> None:
    for prefix, service in (("orchestrator-", "orchestrator"), ("etcd-", "etcd"), ("bird-", "bird")):
        for fault in faults.ALL_FAULTS:
            if fault.name.startswith(prefix) and fault.roles:
                for target in fault.targets(LAB):
                    assert service in [found.name for found in LAB.machines[target].services]


@pytest.mark.parametrize(
    ("name", "node", "value", "word"),
    [
        ("loss", "gw-a", None, "a whole number from 1 to 100"),
        ("loss", "gw-a", "0", "a whole number from 1 to 100"),
        ("loss", "gw-a", "101", "a whole number from 1 to 100"),
        ("loss", "gw-a", "5%", "a whole number from 1 to 100"),
        ("one-way-cut", "gw-a", "up", "in, out"),
        ("power-cut", "gw-a", "5", "takes no value"),
        ("clock-jump", "gw-a", "+2h", r"\+1h, -1h"),
        ("partition", "gw-a", "worker-1", "orchestrators"),
        ("partition", "gw-a", "gw-a", "two different hosts"),
    ],
)
def test_invalid_fault_argument_is_rejected_with_the_allowed_values(
    name: str, node: str, value: str | None, word: str
) -> None:
    with pytest.raises(UsageError, match=word):
        faults.check_value(faults.find(name, node, LAB), node, value, LAB)


@pytest.mark.parametrize(("name", "node"), [("nat-remap", "gw-a"), ("etcd-kill", "orch-1"), ("loss", "all")])
def test_fault_on_an_unsuitable_host_lists_the_valid_targets(name: str, node: str) -> None:
    with pytest.raises(NotFound, match=faults.FAULTS[name].targets(LAB)[0]):
        faults.find(name, node, LAB)


def test_tunnels_run_over_the_underlay_only() -> None:
    assert fault_links.underlay_ports(LAB.machines["gw-a"]) == ["gw-a.under0"]
    assert fault_links.underlay_ports(LAB.machines["edge-1"]) == ["edge-1.nat-a0", "edge-1.nat-b0"]


def test_fault_filter_has_a_unique_name_and_a_chain_per_port_and_direction() -> None:
    text = fault_links.filter_text("loss_gw_a_5", fault_links.filters(["gw-a.under0", "nat-a.in0"], "drop"))
    assert [text.count(f"type filter hook {hook} device") for hook in ("ingress", "egress")] == [2, 2]
    assert 'device "gw-a.under0"' in text
    names = {fault_links.filter_name("one-way-cut", "gw-a", way) for way in ("in", "out")}
    assert names == {"one_way_cut_gw_a_in", "one_way_cut_gw_a_out"}
