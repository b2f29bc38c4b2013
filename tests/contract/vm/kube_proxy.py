"""The verification table with kube-proxy in IPVS mode, in a cluster without kubelets. For guests only."""

import os
from collections.abc import Callable
from dataclasses import replace

import pytest
from bgplb_lab import control, demo, evidence, kubectl, minimal, observe, standard, verify
from bgplb_lab.addresses import SERVICE, SERVICE_IPV6, SERVICES, TCP_PORT
from bgplb_lab.faults import catalog as faults
from bgplb_lab.lab import Lab
from bgplb_lab.pods import events
from bgplb_lab.topology import Host, Profile, ProxyMode

from fsm.health.cluster import NO_KUBE_PROXY
from tests.contract.vm.failover import SETTLE_TIMEOUT_S, with_long_lease
from tests.contract.vm.inside import RESULTS
from tests.support.lab.lifecycle import running_lab
from tests.support.lab.local_clients import calico_nft_check, pods_on_gateways, unserved

CONTROLLERS = "--controllers=endpointslice-controller,serviceaccount-controller,serviceaccount-token-controller"


class LabWithLogs(Lab):
    def down(self) -> None:
        evidence.save(self, RESULTS / "logs")
        super().down()


def minimal_host(machine: Host) -> Host:
    """The host with long leases, and only the controllers that a Service needs: all hosts share one slow CPU."""
    services = tuple(
        replace(each, argv=tuple(CONTROLLERS if word.startswith("--controllers") else word for word in each.argv))
        for each in machine.services
    )
    return replace(machine, files=with_long_lease(machine.files), services=services)


@pytest.mark.slow
def test_datapath_verification_passes_with_ipvs() -> None:
    options = standard.Options(profile=Profile.WAN, kubernetes=True, proxy_mode=ProxyMode.IPVS)
    found = minimal.single_replica(standard.topology(options))
    topology = replace(found, machines={name: minimal_host(machine) for name, machine in found.machines.items()})
    with running_lab(LabWithLogs(f"ipvs{os.getpid()}", print, topology)) as lab:
        demo.settle_at_owner(lab, "its packets are counted")
        assert "C000020A:1F90" in lab.run_on(demo.OWNER, "cat", "/proc/net/ip_vs")  # 192.0.2.10:8080
        assert [row for row in verify.run_traffic_tests(lab) if not row.ok] == []
        with pods_on_gateways(lab) as pods, calico_nft_check(lab):
            assert unserved(pods, (SERVICE, SERVICE_IPV6), TCP_PORT) == set()
        keep_connections(lab)
        assert kubectl.wait_reachable(lab, *SERVICES)
        return_with_failing_restore(lab, demo.OWNER)


def keep_connections(lab: Lab) -> None:
    """Cordon the owner without and with a range, and then cut its power. The pool ends up on gw-b."""
    pool = f"eippool/{lab.topology.pool}"

    def wait(what: str, subject: str) -> None:
        timeout = f"--timeout={SETTLE_TIMEOUT_S:.0f}s"
        kubectl.kubectl(lab, "wait", f"--for={what}", timeout, subject, timeout_s=2 * SETTLE_TIMEOUT_S)

    def cordon(owner: str) -> None:
        kubectl.kubectl(lab, "cordon", owner)
        observe.wait_settled(lab, SETTLE_TIMEOUT_S, demo.other_gateway(lab, owner), with_standby=False)

    def power_cut() -> None:
        faults.inject(lab, "power-cut", demo.OWNER)
        observe.wait_settled(lab, SETTLE_TIMEOUT_S, "gw-b", with_standby=False)

    def broken_by(event: Callable[[], None]) -> int:
        print(cost := events.measure(lab, event))
        return cost.broken

    assert broken_by(lambda: cordon(demo.OWNER)) == 0
    kubectl.kubectl(lab, "uncordon", demo.OWNER)
    (group,) = kubectl.kubectl(lab, "get", "edgegateways", "--output=name").split()
    events.patch(lab, group, {"sessionAddressRanges": ["10.10.0.200-210", "fd10::200/124"]})
    wait("condition=SurvivesPowerCut", pool)
    observe.wait_settled(lab, SETTLE_TIMEOUT_S, "gw-b")
    assert events.sources(lab) == kubectl.get(lab, pool)["status"]["sessionAddresses"]

    def follow_the_pool() -> None:
        cordon("gw-b")
        wait("condition=Drained", "tunnelpeer/gw-b")

    assert broken_by(follow_the_pool) == 0
    kubectl.kubectl(lab, "uncordon", "gw-b")
    observe.wait_settled(lab, SETTLE_TIMEOUT_S, demo.OWNER)
    assert broken_by(power_cut) == 0


def return_with_failing_restore(lab: Lab, node: str) -> None:
    """kube-proxy binds the addresses and creates the chains, but writes no rules. Its /livez is out of reach."""
    broken = lab.disk_folder / node / "lib/broken"
    broken.mkdir()
    for name in ("iptables-restore", "ip6tables-restore"):
        (broken / name).symlink_to("/bin/false")
    config = lab.disk_folder / node / "etc/kubernetes/proxy.yaml"
    config.write_text(config.read_text() + "healthzBindAddress: 127.0.0.1:10257\n")
    *others, proxy = lab.machines[node].services
    proxy = replace(proxy, argv=("env", f"PATH=/var/lib/bgplb/broken:{lab.environment['PATH']}", *proxy.argv))
    lab.machines[node] = replace(lab.machines[node], services=(*others, proxy))
    faults.heal(lab, "power-cut", node)

    def reasons() -> list[str]:
        gateways = observe.query_orchestrator(lab, {"cmd": "status"})["gateways"]
        return next(each["not_ready"] for each in gateways if each["name"] == node)

    log = lab.log_folder(node) / "kube-proxy.log"
    control.wait_for(
        "a failed sync", lambda: "execute iptables-restore" in log.read_text() or None, SETTLE_TIMEOUT_S, 1
    )
    assert "scope global" in lab.run_on(node, "ip", "address", "show", "kube-ipvs0")
    control.wait_for("only kube-proxy to be missing", lambda: reasons() == [NO_KUBE_PROXY] or None, SETTLE_TIMEOUT_S, 1)
    for program in broken.iterdir():
        program.unlink()
    lab.command(node, {"cmd": "kill", "name": proxy.name, "hold": False})  # it would not retry before a Service changes
    observe.wait_settled(lab, SETTLE_TIMEOUT_S, "gw-b")
