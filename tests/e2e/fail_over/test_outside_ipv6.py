"""Tunnels that travel over IPv6: the same failover, drain and reboot, with both families inside."""

import os
from collections.abc import Iterator

import pytest
from bgplb_lab import control, observe, standard
from bgplb_lab.counting import ProbeStats
from bgplb_lab.demo import EDGE, cut_and_return, drain_back, settle_at_owner
from bgplb_lab.faults import catalog as faults
from bgplb_lab.lab import Lab
from bgplb_lab.probes import RouteWatch
from bgplb_lab.standard import Family

from tests.support.lab.lifecycle import lab_options, running_lab
from tests.support.lab.under_fault import QUIET_PROBES, outage_target, quiet_prober

pytestmark = [pytest.mark.alone, pytest.mark.chaos]

BOOT_S = 20.0


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    """A lab whose tunnels travel over IPv6."""
    with running_lab(Lab(f"out6{os.getpid()}", print, standard.topology(lab_options(outside=Family.IPV6)))) as lab:
        yield lab


def endpoints(lab: Lab) -> list[str]:
    """Where the edge last heard its gateways from."""
    devices = observe.gateway_devices(lab, EDGE)
    dumps = [lab.run_on(EDGE, "wg", "show", device, "endpoints") for device in devices]
    return [line.split("\t")[1] for dump in dumps for line in dump.splitlines() if "(none)" not in line]


def heard_over_ipv6(lab: Lab) -> bool:
    """Whether the edge has heard both gateways, over IPv6."""
    found = endpoints(lab)
    return len(found) == 2 and all(endpoint.startswith("[2001:db8:b") for endpoint in found)


def clean(counts: ProbeStats) -> bool:
    """Whether probes were sent and all answered."""
    return counts.sent > 0 and counts.lost == 0


@pytest.mark.timed
def test_failover_and_drain_work_over_an_ipv6_underlay(lab: Lab) -> None:
    before = settle_at_owner(lab, "a test begins")
    assert heard_over_ipv6(lab), endpoints(lab)
    watch = RouteWatch(lab, EDGE)
    cut = cut_and_return(lab, watch, before, lambda: None)
    watch.stop()
    outage_target(cut.outage, cut.baseline_ms, 1.3)
    assert clean(cut.recovery), cut.recovery
    drain = drain_back(lab, 4_000, QUIET_PROBES)
    assert clean(drain.counts), drain.counts


def test_rebooted_edge_reconnects_to_its_gateways_over_an_ipv6_underlay(lab: Lab) -> None:
    settle_at_owner(lab, "a test begins")
    faults.inject(lab, "edge-reboot", EDGE)

    def answered() -> bool | None:
        prober = quiet_prober(lab)
        return True if clean(prober.stop().counts) else None

    control.wait_for("both families to be answered again", answered, BOOT_S)
    assert heard_over_ipv6(lab), endpoints(lab)
