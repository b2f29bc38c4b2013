"""The verification table with kube-proxy in IPVS mode, in a cluster without kubelets. For guests only."""

import os
from dataclasses import replace

import pytest
from bgplb_lab import demo, kubectl, minimal, observe, standard, verify
from bgplb_lab.addresses import SERVICES
from bgplb_lab.faults import catalog as faults
from bgplb_lab.lab import Lab
from bgplb_lab.topology import Profile, ProxyMode

from tests.lab.standing import standing
from tests.vm.failover import PATIENCE_S, keep_logs, patient


@pytest.mark.system
def test_the_verification_table_with_ipvs() -> None:
    options = standard.Options(profile=Profile.WAN, kubernetes=True, proxy_mode=ProxyMode.IPVS)
    found = minimal.alone(standard.topology(options))
    machines = {name: replace(machine, files=patient(machine.files)) for name, machine in found.machines.items()}
    with standing(Lab(f"ipvs{os.getpid()}", print, replace(found, machines=machines))) as lab:
        try:
            demo.settled_at_owner(lab, "its packets are counted")
            assert "C000020A:1F90" in lab.inside(demo.OWNER, "cat", "/proc/net/ip_vs")  # 192.0.2.10:8080
            assert [row for row in verify.counted_in_lab(lab) if not row.ok] == []
            faults.strike(lab, "power-cut", demo.OWNER)
            observe.wait_settled(lab, PATIENCE_S, "gw-b", with_standby=False)
            assert kubectl.reached_ns(lab, *SERVICES)
        finally:
            keep_logs(lab)
