"""The chart on real nodes whose plugin detects addresses like Calico, and the MTU like Cilium. Tests run in order."""

import json
import os
from collections.abc import Iterator

import pytest
from bgplb_lab import addresses, control, demo, kubectl, observe, standard, verify
from bgplb_lab.lab import Lab
from bgplb_lab.pods import autodetection, events
from bgplb_lab.topology import Cni

from tests.support.internals import CALICO_NODE_ADDRESS, CILIUM_MTU
from tests.support.lab.lifecycle import lab_options, need_machine, or_skip, running_lab
from tests.support.waiting import until

pytestmark = [pytest.mark.alone, pytest.mark.root, pytest.mark.lab]


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    need_machine()
    topology = standard.topology(lab_options(pods=True, cni=Cni.AUTODETECT, health_check=True))
    with or_skip(), running_lab(Lab(f"auto{os.getpid()}", print, topology)) as lab:
        yield lab


def assert_undisturbed(lab: Lab) -> None:
    for name in lab.topology.gateways:
        log = (lab.log_folder(name) / f"{autodetection.SERVICE}.log").read_text().splitlines()
        lan = addresses.GATEWAYS[name]
        assert {line for line in log if line.startswith(("detected", "lowered"))} == {
            f"detected {lan}/24 fd10::{lan.rpartition('.')[2]}/64"
        }


def wait_for_status(lab: Lab, text: str, *, shown: bool = True) -> None:
    def matches() -> bool | None:
        status = observe.query_orchestrator(lab, {"cmd": "status"})
        return (text in json.dumps(status)) is shown or None

    control.wait_for(f"a status {'with' if shown else 'without'} {text!r}", matches, events.SETTLE_TIMEOUT_S, 0.5)


def test_clients_are_served_and_the_nodes_keep_their_addresses_and_mtu(lab: Lab) -> None:
    if events.wait_settled(lab)[0] != demo.OWNER:
        events.drain_owner(lab)
    assert [row for row in verify.run_traffic_tests(lab) if not row.ok] == []
    assert_undisturbed(lab)


def test_session_addresses_keep_connections_and_are_not_detected(lab: Lab) -> None:
    events.enable_session_addresses(lab)
    assert events.sources(lab) == list(events.SESSION_ADDRESSES)
    cost = events.drain_owner(lab)
    assert (cost.lost, cost.broken) == (0, 0), cost
    assert_undisturbed(lab)


def test_a_deleted_address_holder_is_restored(lab: Lab) -> None:
    _, standby = events.wait_settled(lab)
    lab.run_on(standby, "ip", "link", "delete", "lo-bgplb")
    until(lambda: "inet6 fd77:" in lab.run_on(standby, "ip", "address"), "its address", 30, 0.2)
    events.wait_settled(lab)
    assert_undisturbed(lab)


def test_a_node_that_has_taken_a_tunnel_address_is_reported_with_the_setting(lab: Lab) -> None:
    _, standby = events.wait_settled(lab)
    address = lab.run_on(standby, "ip", "-4", "-brief", "address", "show", "lo-bgplb").split()[2]
    lab.run_on(standby, "ip", "link", "add", "visible", "type", "bridge")
    lab.run_on(standby, "ip", "address", "add", address, "dev", "visible")
    wait_for_status(lab, f"Node {standby}: {CALICO_NODE_ADDRESS}")
    lab.run_on(standby, "ip", "link", "delete", "visible")
    wait_for_status(lab, CALICO_NODE_ADDRESS, shown=False)


def test_a_plugin_that_has_taken_the_tunnel_mtu_is_reported_with_the_setting(lab: Lab) -> None:
    _, standby = events.wait_settled(lab)

    def is_lowered() -> bool | None:
        lab.run_on(standby, "ip", "link", "set", "bgplb-e0", "mtu", "1280")  # the agent keeps undoing this
        return "mtu 1280" in lab.run_on(standby, "ip", "link", "show", "cilium_host") or None

    control.wait_for("the plugin to take the MTU", is_lowered, 30, 0.2)
    wait_for_status(lab, CILIUM_MTU)
    assert kubectl.wait_reachable(lab, *addresses.SERVICES)
