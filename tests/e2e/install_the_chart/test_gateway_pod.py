"""The chart's gateway pod under a kubelet on a usual node: cgroup v2, AppArmor, kernel WireGuard and IPVS."""

import json
import os
from contextlib import closing
from dataclasses import replace

import pytest
from bgplb_lab import addresses, kubectl, observe, verify
from bgplb_lab.conditions import Conditions
from bgplb_lab.demo import OWNER
from bgplb_lab.faults import catalog as faults
from bgplb_lab.pods import chart
from bgplb_lab.topology import ProxyMode

from tests.support.lab.lifecycle import need_machine, or_skip, running_lab
from tests.support.vm import node_machine
from tests.support.vm.node_machine import START_TIMEOUT_S

pytestmark = [pytest.mark.root, pytest.mark.vm, pytest.mark.timeout(2 * START_TIMEOUT_S)]

STANDBY = "gw-b"


class UsualNodeLab(node_machine.LabWithGuests):
    """OWNER reboots into a virtual machine once the site serves. STANDBY keeps this machine's kernel."""

    def __init__(self, lab_id, folder):
        super().__init__(lab_id, folder, ProxyMode.IPTABLES, Conditions(shared_nat=True))
        self.machines[OWNER] = replace(self.host(OWNER), nft=self.host(OWNER).nft + node_machine.IPVS_OPENINGS)

    def helm_install(self, *options):
        super().helm_install(f"--set-json={json.dumps(node_machine.VALUES)}", *options)

    def up(self):
        super().up()
        node_machine.convert(self, OWNER)
        self.power_on(OWNER)
        self.log("booting the virtual node")
        observe.wait_settled(self, START_TIMEOUT_S, STANDBY, poll_s=node_machine.POLL_S)
        chart.wait_for_rollout(self, chart.NODE_NAMESPACE, chart.GATEWAYS)


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    need_machine()
    node_machine.need_guests()
    lab = UsualNodeLab(f"usual{os.getpid()}", tmp_path_factory.mktemp("pods"))
    with closing(lab.server), or_skip(), running_lab(lab):
        yield lab


def test_the_agent_runs_under_cgroup_v2_apparmor_and_seccomp(lab):
    pid = lab.run_on(OWNER, "pgrep", "--oldest", "--full", "node-agent [-]-config").strip()
    facts = lab.run_on(OWNER, "cat", *(f"/proc/{pid}/{name}" for name in ("cgroup", "attr/current", "status")))
    assert facts.startswith("0::/kubepods/")
    assert "cri-containerd.apparmor.d (enforce)" in facts and "Seccomp:\t2" in facts


def test_datapath_verification_and_a_failover_pass_with_ipvs_and_kernel_wireguard(lab):
    lab.gather_pools(OWNER)
    assert [row for row in verify.run_traffic_tests(lab) if not row.ok] == []
    assert "bgplb-" in lab.run_on(OWNER, "ip", "link", "show", "type", "wireguard")
    assert f"{addresses.SERVICE}:{addresses.UDP_PORT}" in lab.run_on(OWNER, "ipvsadm", "-L", "-n", "--connection")
    faults.inject(lab, "power-cut", OWNER)
    observe.wait_settled(lab, START_TIMEOUT_S, STANDBY, with_standby=False)
    assert kubectl.wait_reachable(lab, *addresses.SERVICES)
