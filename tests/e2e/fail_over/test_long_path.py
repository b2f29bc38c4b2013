"""Failover with default settings on a 160 ms path, behind one NAT and default-deny firewalls."""

from dataclasses import replace
from typing import Any

import pytest
from bgplb_lab import addresses, demo, observe
from bgplb_lab.conditions import WAN
from bgplb_lab.demo import MOVE_TIMEOUT_S, OWNER
from bgplb_lab.errors import LabError
from bgplb_lab.lab import Lab
from bgplb_lab.probes import Prober, RouteWatches
from bgplb_lab.recorders import OwnerRecorder, StatusRecorder
from bgplb_lab.standard import Options

from tests.support.lab.rented_server import connect_ms

NETWORK = replace(WAN, rtt_ms=160)
OPTIONS = Options(network=NETWORK)

pytestmark = [pytest.mark.alone, pytest.mark.timeout(240)]


@pytest.mark.chaos
def test_long_path_site_survives_power_cut_reboot_and_planned_move(whole_lab: Lab, healthy: dict[str, Any]) -> None:
    lab, status = whole_lab, StatusRecorder(whole_lab)
    with status:
        status.wait_ok(MOVE_TIMEOUT_S)
    before, owners = observe.wait_armed(lab, MOVE_TIMEOUT_S, OWNER), OwnerRecorder(lab)

    cut = demo.cut_and_return(lab, RouteWatches(lab), before, lambda: None)
    assert cut.outage.lost > 0
    assert (cut.pre_cut.lost, cut.recovery.lost, cut.executed) == (0, 0, 1)

    prober = Prober(lab)
    demo.move_pool(lab, OWNER, "back after the power cut")
    prober.wait_until(prober.current_seq() + demo.BASELINE_PROBES)
    assert prober.stop().counts.lost == 0
    assert [gateway for _, gateway in owners.route_changes()] == [cut.target, OWNER]
    assert len(owners.history_moves()) == 2

    # The rebooted gateway still has its delay, in the tunnel and to etcd, and its firewall.
    shortest_ms = NETWORK.rtt_ms - NETWORK.jitter_ms
    assert connect_ms(lab, "client", addresses.SERVICE, addresses.TCP_PORT) >= shortest_ms
    assert connect_ms(lab, OWNER, addresses.ETCD["etcd-1"], 2379) >= shortest_ms
    with pytest.raises(LabError, match="timed out"):
        connect_ms(lab, "worker-1", addresses.GATEWAYS[OWNER], 9)
