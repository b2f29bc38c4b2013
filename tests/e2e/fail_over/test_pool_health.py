"""Health checks and a gateway without IPv6, on real daemons: faults move only the pools that they concern."""

import time

import pytest
from bgplb_lab import configs, control, observe
from bgplb_lab.addresses import SERVICE, SERVICE_IPV6, TCP_PORT
from bgplb_lab.demo import EDGE, OWNER

from tests.support.lab.pools import without_ipv6, write_pool_manifest
from tests.support.lab.status import wait_verdict
from tests.support.lab.under_fault import OTHER, states_entered
from tests.support.waiting import until

pytestmark = pytest.mark.alone

LOCAL = "192.0.2.20"
WITHIN_S = 40


def set_check(lab, address, port=TCP_PORT, **spec):
    check = {"address": address, "port": port, "intervalSeconds": 1}
    write_pool_manifest(
        lab, configs.to_yaml({**configs.POOL, "spec": {**configs.POOL["spec"], "healthCheck": check, **spec}})
    )


def test_pool_follows_the_health_of_a_service_on_the_gateway(whole_lab, healthy):
    rules = observe.bgplb_rules(whole_lab, OWNER)
    set_check(whole_lab, LOCAL, 9000)
    wait_verdict(whole_lab, "OUTAGE", "ServiceDown", "gw-a, gw-b", owner=OWNER, within_s=40)
    assert states_entered(whole_lab, healthy) == ()

    whole_lab.run_on(OTHER, "ip", "address", "add", f"{LOCAL}/32", "dev", "lo")
    server = " ".join(whole_lab.programs.script("echo", "tcp", "9000", LOCAL))
    whole_lab.run_on(OTHER, "sh", "-c", f"timeout 120 {server} >/dev/null 2>&1 &")
    wait_verdict(whole_lab, "OK", "the health check fails on gw-a", owner=OTHER, within_s=40)
    time.sleep(4)  # long enough to pass, if the old owner's check reached the new owner by way of the edge
    wait_verdict(whole_lab, "OK", "the health check fails on gw-a", owner=OTHER, within_s=40)

    write_pool_manifest(whole_lab, configs.to_yaml(configs.POOL))
    wait_verdict(whole_lab, "OK", within_s=40)
    until(lambda: observe.bgplb_rules(whole_lab, OWNER) == rules, "the check's rules to go", 10, 0.2)


def test_health_checks_pass_on_standbys_if_the_pool_has_session_addresses_and_no_output_nat(whole_lab, healthy):
    for gateway in (OWNER, OTHER):
        whole_lab.run_on(gateway, "nft", "flush chain ip service out; flush chain ip6 service out")
    set_check(whole_lab, SERVICE)
    wait_verdict(whole_lab, "OUTAGE", "connect timed out", within_s=40)  # the pod has no route back to clients either
    for address in (SERVICE_IPV6, SERVICE):
        set_check(whole_lab, address, sessionAddresses=["10.10.0.200", "fd10::200"])
        wait_verdict(whole_lab, "DEGRADED", "has no result", within_s=40)
        wait_verdict(whole_lab, "OK", owner=OWNER, within_s=40)
    assert states_entered(whole_lab, healthy) == ()
    write_pool_manifest(whole_lab, configs.to_yaml(configs.POOL))


def test_a_gateway_without_ipv6_keeps_its_ipv4_pool(whole_lab, healthy):
    def no_ipv6():
        return (
            "inet6 fd7" not in "".join(whole_lab.run_on(host, "ip", "-6", "address") for host in (EDGE, OTHER)) or None
        )

    write_pool_manifest(whole_lab, without_ipv6())
    control.wait_for("IPv6 to leave the tunnels", no_ipv6, WITHIN_S, 0.2)
    whole_lab.run_on(OWNER, "sysctl", "-w", "net.ipv6.conf.all.disable_ipv6=1")
    spec = {
        "aggregate": "2001:db8:2::/48",
        "addresses": ["2001:db8:2::/64"],
        "gatewayRef": configs.POOL["spec"]["gatewayRef"],
    }
    manifest = whole_lab.disk_folder / "manifests" / "six.yaml"
    manifest.write_text(configs.to_yaml({**configs.POOL, "metadata": {"name": "six"}, "spec": spec}))

    texts = "2 of 2 pools served", "IPv6 probes fail", "IPv6 is disabled: net.ipv6.conf.bgplb-e0.disable_ipv6"
    four, six = wait_verdict(whole_lab, "DEGRADED", *texts, owner=OWNER, within_s=40)["pools"]
    assert (four["owner_judgement"], four["standby"], six["owner"]) == ("healthy", OTHER, OTHER)

    manifest.unlink()
    wait_verdict(whole_lab, "OK", "1 of 1", owner=OWNER, within_s=40)
    control.wait_for("IPv6 to leave the tunnels", no_ipv6, WITHIN_S, 0.2)
    assert states_entered(whole_lab, healthy) == ()
