"""Widening, splitting and shrinking a pool loses no probe to an address that stays in it, in either IP version."""

import pytest
from bgplb_lab import addresses, control
from bgplb_lab.demo import EDGE
from bgplb_lab.faults import catalog as faults
from bgplb_lab.probes import Prober

from tests.e2e.route_prefixes.crowd import ROUTED, Crowd, end_remaining_connections, set_spread, spread_lab, wait_ok
from tests.support.waiting import until

pytestmark = [pytest.mark.alone, pytest.mark.lab, pytest.mark.timeout(600)]
SIZES = {
    "widened": ("192.0.2.0/25", "2001:db8:2::/63"),
    "split": ("192.0.2.0/28", "192.0.2.32/28", "2001:db8:2::/66", "2001:db8:2:0:8000::/66"),
    "joined": ("192.0.2.0/25", "2001:db8:2::/63"),
    "shrunk": addresses.POOL_PREFIXES,
}


@pytest.fixture(scope="module")
def lab():
    with spread_lab() as site:
        yield site


def resize(lab, spread, prefixes):
    def is_routed():
        words = lab.run_on(EDGE, "sh", "-c", "ip route show proto 77; ip -6 route show proto 77").split()
        return {word for word in words if word.startswith(("192.0.2.", "2001:db8:2:"))} == set(prefixes) or None

    set_spread(lab, spread, addresses=list(prefixes))
    control.wait_for("the new routes", is_routed, 60)
    wait_ok(lab)


def clients(lab):
    """Return a client address for each service address and serving gateway."""
    found = {}
    for target in ROUTED:
        with Crowd(lab, target) as crowd:
            found |= {(target, gateway): source for gateway, source in crowd.one_per_gateway().items()}
    return found


@pytest.mark.parametrize("spread", [1, 2])
def test_resizing_a_pool_loses_no_probe(lab, spread):
    resize(lab, spread, addresses.POOL_PREFIXES)
    sources, lost = clients(lab), {}
    for name, prefixes in SIZES.items():
        probers = [Prober(lab, services={"": to}, source=x, interval_us=4000) for (to, _), x in sources.items()]
        resize(lab, spread, prefixes)
        runs = [prober.stop() for prober in probers]
        lost[name] = sum(run.counts.lost for run in runs)
        print(f"spread {spread}, {name}: lost {lost[name]} of {sum(len(run.sent_ns) for run in runs)}")
    assert lost == dict.fromkeys(SIZES, 0)
    assert clients(lab).keys() == sources.keys()


def test_a_failover_takes_a_widened_pools_old_prefix_too(lab):
    def senders():
        lines = lab.run_on(EDGE, "wg", "show", "all", "allowed-ips").splitlines()
        # Only a gateway's peer has a host route, its tunnel address; the parking peer has none.
        return {line.split()[0] for line in lines if "/32" in line and "192.0.2." in line}

    resize(lab, 1, addresses.POOL_PREFIXES)
    owner = end_remaining_connections(lab)
    until(lambda: len(senders()) == 1, "the former owners' fence", 10)
    resize(lab, 1, SIZES["widened"])
    (tunnel,) = senders()
    faults.inject(lab, "power-cut", owner)
    until(lambda: (found := senders()) and tunnel not in found, "the failover, which may follow a detour", 10)
    assert all(gateway for _, gateway in clients(lab))
