"""The edge's rules and checks for an active-active pool, beside the rules of firewalls and VPN clients."""

import pytest

from fsm.records.forwarding import PortMapping
from tests.contract.kernel.forward_path import SERVICES
from tests.contract.kernel.spreading_edge import CLIENTS, site

pytestmark = pytest.mark.slow

__all__ = ["site"]

RESTORE_MARK = """nft 'table inet vpn { chain c { type filter hook prerouting priority mangle
    ct state established,related meta mark set ct mark & 0xff0000; }; }'"""
"""Tailscale overwrites the whole mark like this, and wg-quick does for UDP."""


async def test_replies_pass_a_reverse_path_filter_although_a_vpn_overwrites_their_mark(site):
    before = site.ask()
    site.run(RESTORE_MARK)
    for hook in ("prerouting priority raw", "prerouting priority filter + 10", "forward priority filter"):
        site.filter(hook, "fib saddr . mark . iif oif missing drop")
        assert site.ask() == before and not await site.faults(), hook
        site.run("nft delete table inet fw")


async def test_a_reverse_path_filter_that_ignores_marks_is_reported(site):
    site.filter("prerouting priority raw", "fib saddr . iif oif missing drop")
    assert set(site.ask().values()) == {"g0"}
    assert [(fault.certain, "--validmark" in fault.fix) for fault in await site.faults()] == [(True, True)] * 2
    assert not await site.faults(shards={})


@pytest.mark.parametrize("rule", ["table main suppress_prefixlength 0", "priority 5270 table 52"])
async def test_a_policy_rule_that_hides_the_shards_is_reported_with_a_fix_that_works(site, rule):
    """The first rule is wg-quick's. Without a priority, it comes before all others."""
    before = site.ask()
    site.run(f"for v in 4 6; do ip -$v route add default dev eth0 table 52; ip -$v rule add {rule}; done")
    answers, faults = site.ask(), await site.faults()
    assert set(answers.values()) <= {"g0"}
    assert [(fault.kind, fault.certain) for fault in faults] == [("misrouted", not answers)] * 2
    for fault in faults:
        site.run(fault.fix)
    assert site.ask() == before and not await site.faults()


@pytest.mark.parametrize("match", ["meta nfproto ipv4", "udp dport 9000"])
async def test_a_firewall_that_blocks_any_shards_tunnel_is_an_outage(site, match):
    site.filter("forward priority filter", f"oifname bgplb-g2 {match} drop")
    assert len(site.ask()) < len(CLIENTS)
    (fault,) = await site.faults(mappings=(PortMapping("", "udp", 9000, 9000, SERVICES[0]),))
    assert (fault.kind, fault.certain) == ("dropped", True)
