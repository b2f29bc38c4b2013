"""The forwarding checks count what enters a host only on suspicion, and still find a loss in its second round."""

import re
import socket
from dataclasses import replace
from math import inf
from types import SimpleNamespace

import pytest

from dataplane.errors import KernelRefused
from dataplane.host.namespace import in_namespace
from dataplane.nft import path_table
from dataplane.nft.path_table import answered_addresses
from fsm.numbers import DeviceGroup
from fsm.records.forwarding import PortMapping
from orchestrator.gateway.client_evidence import ClientEvidence, read_activity
from orchestrator.monitor.path.inspector import Inspector
from orchestrator.monitor.path.traffic import HOLD_S
from tests.contract.kernel.forward_path import SERVICES, forward_path

pytestmark = [pytest.mark.root, pytest.mark.slow]
RESTING = {"edge": {"forwarded", "output", "arrivals"}, "gateway": {"client_replies", "output", "arrivals"}}
CHECKS = 'iifname "bgplb-p0" accept; oifname "bgplb-p0" accept'
both_hosts = pytest.mark.parametrize("host", sorted(RESTING))


@pytest.fixture
async def site(make_namespace):
    """A site with an exposed port and grouped tunnels, whose checks run on a clock that only the test moves."""
    async with forward_path(make_namespace) as made:
        made.now_s = 0.0
        clock = SimpleNamespace(now=lambda: made.now_s)
        made.evidence = ClientEvidence(clock)
        made.layouts["edge"] = replace(made.layouts["edge"], mappings=(PortMapping("", "udp", 53, 53, SERVICES[0]),))
        options = {"group": DeviceGroup.TUNNELS, "needs_requests": made.evidence.is_watching}
        for host, layout in made.layouts.items():
            made.run(host, f"ip link set {next(iter(layout.tunnels))} group {DeviceGroup.TUNNELS}")
            await made.inspectors[host].close()
            made.inspectors[host] = Inspector(clock, edge=host == "edge", namespace=made.hosts[host], **options)
            assert await rounds(made, host, 3) == [(), (), ()]
        await rounds(made, "edge", 1, clients=0)  # reads the rest of that traffic
        yield made


async def rounds(site, host, count, clients=2):
    """Return the kinds of faults in each round. Before it, that many clients of each IP version try to connect."""
    found = []
    for _ in range(count):
        site.now_s += 1.5
        site.connect(SERVICES * clients)
        found.append(tuple(fault.kind for fault in await site.faults(host, rounds=1)))
    return found


def base_chains(site, host):
    return set(re.findall(r"chain (\w+) \{\s+type ", site.run(host, "nft list table inet bgplb_path")))


def drop(site, host, hook, rule):
    site.run(host, f"nft 'table inet fw {{ chain c {{ type filter hook {hook}; {CHECKS}; {rule} drop; }}; }}'")


@both_hosts
async def test_a_host_rests_with_clients_and_without(site, host):
    assert base_chains(site, host) == RESTING[host]
    await rounds(site, host, 3, clients=0)
    assert base_chains(site, host) == RESTING[host]


async def test_an_edges_probes_do_not_wake_a_gateway(site):
    site.run("gateway", f"nft add rule inet service c ip daddr {SERVICES[0]} tcp dport 7 dnat ip to 169.254.77.2")
    site.listen("probe", 7)
    assert site.connect(SERVICES[:1], [7], host="edge") == 1
    await rounds(site, "gateway", 1, clients=0)
    assert base_chains(site, "gateway") == RESTING["gateway"]


@pytest.mark.parametrize(
    ("host", "hook", "rule"),
    [
        *((host, "forward priority 0", f"tcp {end}port 443") for host in RESTING for end in "ds"),
        ("edge", "prerouting priority raw", "tcp sport 443"),
        ("gateway", "prerouting priority mangle", "tcp sport 443"),
    ],
)
async def test_a_loss_is_found_in_its_second_round_and_the_counters_go_after_it(site, host, hook, rule):
    drop(site, host, hook, rule)
    assert await rounds(site, host, 3) == [(), ("lost", "lost"), ("lost", "lost")]
    assert base_chains(site, host) > RESTING[host]
    site.run(host, "nft delete table inet fw")
    assert not any(await rounds(site, host, 2))
    site.now_s += HOLD_S.first
    assert await rounds(site, host, 1) == [()] and base_chains(site, host) == RESTING[host]


async def test_lost_replies_of_a_gateways_own_service_are_found_as_quickly(site):
    site.run(
        "gateway", "ip route add default via 10.10.0.2; ip route add ::/0 via fd10::2; nft delete table inet service"
    )
    site.run("gateway", f"for a in {' '.join(SERVICES)}; do ip addr add $a dev lo nodad; done")
    site.listen("gateway", 443)
    await site.served()
    assert await rounds(site, "gateway", 1) == [()]
    drop(site, "gateway", "output priority 0", "tcp sport 443")
    assert await rounds(site, "gateway", 2) == [(), ("lost", "lost")]


@both_hosts
async def test_a_dead_service_raises_a_suspicion_but_no_fault(site, host):
    drop(site, "pod", "input priority 0", "tcp dport 443")
    assert not any(await rounds(site, host, 4))
    assert "prerouting" in base_chains(site, host)


async def test_a_firewall_that_blocks_a_gateways_very_first_request_is_found_in_the_second_round(site):
    await site.inspectors["gateway"].inspect(replace(site.layouts["gateway"], tunnels={}, prefixes={}))
    site.filter("gateway", f"policy drop; {CHECKS}")
    assert not any(await rounds(site, "gateway", 3, clients=0))
    assert await rounds(site, "gateway", 2) == [(), ("dropped", "dropped")]


async def test_an_edge_without_conntrack_rests_only_while_handshakes_pass(site):
    site.layouts["edge"] = replace(site.layouts["edge"], mappings=())
    await rounds(site, "edge", 2)
    assert base_chains(site, "edge") == {"prerouting", "forward", "forwarded"}
    site.now_s += HOLD_S.first
    await rounds(site, "edge", 1)
    assert base_chains(site, "edge") == {"forwarded"}
    drop(site, "edge", "forward priority 0", "tcp dport 443")
    assert await rounds(site, "edge", 2) == [(), ("lost", "lost")]


async def test_attaching_keeps_the_records_and_a_flush_keeps_what_is_attached(site):
    drop(site, "edge", "forward priority 0", "tcp dport 443")
    await rounds(site, "edge", 1)
    attached = base_chains(site, "edge")
    assert "forward" in attached and set(answered_addresses(site.hosts["edge"])) == set(SERVICES)
    site.run("edge", "nft delete table inet bgplb_path")
    await rounds(site, "edge", 1)
    assert base_chains(site, "edge") == attached


async def test_answers_are_always_recorded_and_requests_while_a_check_fails(site):
    async def recorded():
        with in_namespace(site.hosts["client"]):
            socket.create_connection((SERVICES[0], 443), timeout=10).close()
        activity = (await read_activity(site.hosts["gateway"]))[SERVICES[0], "tcp"][443]
        return activity.answered_s < inf, activity.requested_s < inf

    assert await recorded() == (True, False)
    site.evidence.watch()
    await rounds(site, "gateway", 1)
    assert await recorded() == (True, True)
    await rounds(site, "gateway", 15)
    assert base_chains(site, "gateway") == RESTING["gateway"]


@both_hosts
async def test_refused_counters_disturb_no_client_and_are_tried_again(site, host, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(path_table, "_errors", lambda: "chain output { type nat hook forward priority 0; }")
        site.run(host, "nft delete table inet bgplb_path")
        with pytest.raises(KernelRefused):
            await rounds(site, host, 1)
        assert site.connect() == 2
    assert await rounds(site, host, 1) == [()] and base_chains(site, host) == RESTING[host]
