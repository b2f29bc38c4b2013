"""A gateway that looks healthy but forwards nothing, and one that is drained while it carries all traffic."""

from typing import Any

import pytest
from bgplb_lab import control, observe
from bgplb_lab.checks import UNPLANNED_STATES
from bgplb_lab.demo import OWNER
from bgplb_lab.faults.services import is_stopped
from bgplb_lab.lab import Lab

from tests.support.lab.under_fault import LONG_S, OTHER, QUIET_PROBES, moved, quiet_prober, states_entered

pytestmark = [pytest.mark.alone, pytest.mark.chaos]

TABLE = ("table", "inet", "drill")
HOOK = ("forward", "{ type filter hook forward priority 0; policy drop; }")


def test_pool_leaves_a_gateway_that_forwards_nothing(whole_lab: Lab, healthy: dict[str, Any]) -> None:
    """Tunnel, BFD, BGP, store and heartbeat are fine: nothing but the probe through its forwarding path tells."""
    prober = quiet_prober(whole_lab)
    whole_lab.run_on(OWNER, "nft", "add", *TABLE)
    whole_lab.run_on(OWNER, "nft", "add", "chain", *TABLE[1:], *HOOK)
    control.wait_for("the pool to leave", lambda: moved(whole_lab), LONG_S, 0.1)
    assert states_entered(whole_lab, healthy) == UNPLANNED_STATES
    whole_lab.run_on(OWNER, "nft", "delete", *TABLE)
    healed = prober.current_seq()
    observe.wait_settled(whole_lab, LONG_S, OTHER)
    prober.wait_until(prober.current_seq() + QUIET_PROBES)
    run = prober.stop()
    assert run.counts.lost > 0, "it did carry nothing"
    assert run.subrange(healed, len(run.sent_ns)).counts.lost == 0
    assert states_entered(whole_lab, healthy) == UNPLANNED_STATES


def test_stopped_node_agent_hands_over_without_packet_loss(whole_lab: Lab, healthy: dict[str, Any]) -> None:
    prober = quiet_prober(whole_lab)
    whole_lab.command(OWNER, {"cmd": "stop", "name": "node-agent"})
    control.wait_for("its agent to end", lambda: is_stopped(whole_lab, OWNER, "node-agent"), LONG_S, 0.05)
    assert observe.check_settled(whole_lab, OTHER, with_standby=False)[0] is not None, "it had handed over by then"
    whole_lab.command(OWNER, {"cmd": "start", "name": "node-agent"})
    observe.wait_settled(whole_lab, LONG_S, OTHER)
    prober.wait_until(prober.current_seq() + QUIET_PROBES)
    assert prober.stop().counts.lost == 0
    assert states_entered(whole_lab, healthy).count("ActiveHealthy") == 1
