"""The verification table with kube-proxy in IPVS mode, in a cluster without kubelets. For guests only."""

import os
from dataclasses import replace

import pytest
from bgplb_lab import demo, kubectl, minimal, observe, standard, verify
from bgplb_lab.addresses import SERVICES
from bgplb_lab.faults import catalog as faults
from bgplb_lab.lab import Lab
from bgplb_lab.topology import Machine, Profile, ProxyMode

from tests.lab.standing import standing
from tests.vm.failover import PATIENCE_S, keep_logs, patient

CONTROLLERS = "--controllers=endpointslice-controller,serviceaccount-controller,serviceaccount-token-controller"


class LabWithLogs(Lab):
    def down(self) -> None:
        keep_logs(self)
        super().down()


def frugal(machine: Machine) -> Machine:
    """The host with long leases, and only the controllers that a Service needs: all hosts share one slow CPU."""
    services = tuple(
        replace(each, argv=tuple(CONTROLLERS if word.startswith("--controllers") else word for word in each.argv))
        for each in machine.services
    )
    return replace(machine, files=patient(machine.files), services=services)


@pytest.mark.system
def test_the_verification_table_with_ipvs() -> None:
    options = standard.Options(profile=Profile.WAN, kubernetes=True, proxy_mode=ProxyMode.IPVS)
    found = minimal.alone(standard.topology(options))
    topology = replace(found, machines={name: frugal(machine) for name, machine in found.machines.items()})
    with standing(LabWithLogs(f"ipvs{os.getpid()}", print, topology)) as lab:
        demo.settled_at_owner(lab, "its packets are counted")
        assert "C000020A:1F90" in lab.inside(demo.OWNER, "cat", "/proc/net/ip_vs")  # 192.0.2.10:8080
        assert [row for row in verify.counted_in_lab(lab) if not row.ok] == []
        faults.strike(lab, "power-cut", demo.OWNER)
        observe.wait_settled(lab, PATIENCE_S, "gw-b", with_standby=False)
        assert kubectl.reached_ns(lab, *SERVICES)
