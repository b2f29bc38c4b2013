"""The chart on real nodes without kube-proxy, beside the eBPF stand-ins. The tests share a cluster and run in order."""

import json
import time

import pytest
from bgplb_lab import addresses, cluster, demo, kubectl, observe, verify
from bgplb_lab.faults import catalog as faults
from bgplb_lab.faults import links
from bgplb_lab.lab import Lab
from bgplb_lab.pods import chart, ebpf, events
from bgplb_lab.topology import Cni

from tests.e2e.serve_a_cluster.ebpf_lab import lab, wait_not_ok
from tests.support import speed
from tests.support.internals import CALICO_TUNNELS, CILIUM_DSR, CILIUM_TUNNELS
from tests.support.lab.status import wait_status

__all__ = ["lab"]

pytestmark = [pytest.mark.alone, pytest.mark.root, pytest.mark.lab]


def wait_ok(lab: Lab) -> dict:
    def proven(status: dict) -> bool:
        (pool,) = status["pools"]
        return status["verdict"]["word"] == "OK" and pool.get("health_check") == pool.get("service_probe") == "passing"

    return wait_status(lab, "status OK", proven)


def conditions(status: dict) -> set[str]:
    return {each["type"] for each in status["pools"][0]["conditions"]}


def test_every_row_of_the_verification_passes_or_has_a_condition(lab: Lab) -> None:
    demo.settle_at_owner(lab, "its packets are counted")
    status, rows = wait_ok(lab), verify.run_traffic_tests(lab)
    print(*rows, sep="\n")
    *_, fragments, _ = rows
    calico = lab.topology.cni is Cni.CALICO_EBPF
    assert [row for row in rows if not row.ok] == [fragments] * calico
    assert conditions(status) == ({"FragmentsDropped"} if calico else set())


def large_echoes(lab: Lab, address: str) -> list[int]:
    argvs = (("udp", address, str(verify.UDP_PORT), "5", size) for size in ("1400", "4000"))
    scripts = [lab.programs.script("echo_client", *argv) for argv in argvs]
    lab.run_on("client", *scripts[0])  # the first request teaches the client the path MTU
    return [json.loads(lab.run_on("client", *script))["answered"] for script in scripts]


def test_redirected_replies_keep_to_the_tunnel_mtu(lab: Lab) -> None:
    if lab.topology.cni is not Cni.CILIUM:
        pytest.skip("Calico's replies are routed by the kernel")
    uplinks = links.underlay_ports(lab.host(wait_ok(lab)["pools"][0]["owner"]))
    assert [large_echoes(lab, address) for address in addresses.SERVICES] == [[5, 5], [5, 5]]
    drops = ("ip frag-off & 0x3fff != 0 drop", "ip length > 1340 drop")
    links.add_filter(lab, "narrow", [each for rule in drops for each in links.filters(uplinks, rule)])
    try:
        assert large_echoes(lab, addresses.SERVICE) == [5, 5]
    finally:
        links.remove_filter(lab, "narrow")


@pytest.mark.timed
def test_a_plugin_that_ignores_the_tunnels_is_an_outage_that_names_the_setting(lab: Lab) -> None:
    wait_ok(lab)
    started_s = time.monotonic()
    ebpf.configure(lab, devices="")
    wait_not_ok(lab, CILIUM_TUNNELS if lab.topology.cni is Cni.CILIUM else CALICO_TUNNELS)
    speed.target("seconds until status names it", time.monotonic() - started_s, 15)
    wait_status(lab, "an outage", lambda status: status["verdict"]["word"] == "OUTAGE")
    wait_status(lab, "both faults", lambda status: all(each["faults"] for each in status["gateways"]))
    standby = demo.other_gateway(lab, observe.pool(lab)["owner"])
    ebpf.configure(lab, standby)
    kubectl.wait_reachable(lab, *addresses.SERVICES)
    ebpf.configure(lab)
    assert wait_ok(lab)["pools"][0]["owner"] == standby


@pytest.mark.timed
def test_direct_server_return_is_a_condition_and_moves_nothing(lab: Lab) -> None:
    if lab.topology.cni is not Cni.CILIUM:
        pytest.skip("Calico uses no DSR on a layer 3 device")
    before, started_s = wait_ok(lab)["pools"][0]["epoch"], time.monotonic()
    ebpf.configure(lab, dsr=True)
    assert "ServiceUnreachable" in conditions(wait_not_ok(lab, CILIUM_DSR))
    speed.target("seconds until status names it", time.monotonic() - started_s, 15)
    ebpf.configure(lab)
    assert wait_ok(lab)["pools"][0]["epoch"] == before


def test_health_checks_follow_the_pod_if_only_the_hosts_sockets_are_translated(lab: Lab) -> None:
    scale = ("scale", f"--namespace={cluster.NAMESPACE}", f"deployment/{chart.ECHO}")
    ebpf.configure(lab, host_namespace_only=True)
    kubectl.kubectl(lab, *scale, "--replicas=0")
    wait_status(lab, "a failing check", lambda status: "ServiceDown" in conditions(status))
    kubectl.kubectl(lab, *scale, "--replicas=1")
    wait_ok(lab)
    ebpf.configure(lab)


def test_session_addresses_are_reported_as_ineffective(lab: Lab) -> None:
    events.patch(lab, f"eippool/{lab.topology.pool}", {"sessionAddresses": list(events.SESSION_ADDRESSES)})
    assert "FlowsUnprotected" in conditions(wait_not_ok(lab, "sessionAddresses have no effect"))
    assert set(events.sources(lab)).isdisjoint(events.SESSION_ADDRESSES)
    events.patch(lab, f"eippool/{lab.topology.pool}", {"sessionAddresses": None})


def test_a_rolling_update_waits_for_the_plugin_to_attach(lab: Lab) -> None:
    wait_ok(lab)
    print(cost := events.restart_gateways(lab))
    assert cost.outage_ms < events.MAX_UPDATE_OUTAGE_MS


def test_a_local_service_sees_its_clients_or_says_that_it_does_not(lab: Lab) -> None:
    name, cilium = f"service/{cluster.SERVICE}", lab.topology.cni is Cni.CILIUM
    chart.run_echo(lab, events.wait_settled(lab)[0])
    events.patch(lab, name, {"externalTrafficPolicy": "Local"})
    reason = "{.status.conditions[0].reason}=" + ("Served" if cilium else "ClientAddressHidden")
    kubectl.kubectl(lab, "wait", f"--for=jsonpath={reason}", "--timeout=50s", f"--namespace={cluster.NAMESPACE}", name)
    kubectl.wait_reachable(lab, *addresses.SERVICES)
    assert (events.sources(lab) == [addresses.CLIENT, "2001:db8:51::10"]) == cilium
    if cilium:  # netfilter sees these requests, but not their replies
        wait_ok(lab)
    events.patch(lab, name, {"externalTrafficPolicy": "Cluster"})
    chart.run_echo(lab, "worker-1")


@pytest.mark.timed
def test_the_standby_serves_after_a_power_cut(lab: Lab) -> None:
    owner = wait_ok(lab)["pools"][0]["owner"]

    def power_cut() -> None:
        faults.inject(lab, "power-cut", owner)
        kubectl.wait_reachable(lab, *addresses.SERVICES)

    print(cost := events.measure(lab, power_cut))
    assert 0 < cost.lost < cost.probes
    speed.target("outage in ms", cost.outage_ms, verify.RECOVERY_MS)
