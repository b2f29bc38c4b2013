"""Firewall rules that match named sets, evaluated with the members that a real kernel has."""

from contextlib import closing
from dataclasses import replace

import pytest

from dataplane.firewall.evaluation import Firewall, Packets
from dataplane.nft.path_table import Handshakes
from dataplane.nft.set_members import SetMembers
from fsm.overlap import span
from tests.support.kernel.namespaces import inside, need

pytestmark = pytest.mark.root


@pytest.mark.parametrize(
    ("family", "declaration", "rule", "other", "member", "blocks"),
    [
        ("inet", "type ifname", "iifname @listed drop", "vrf10", "vrf1", True),
        ("inet", "type ifname", "iifname != @listed drop", "vrf2", "vrf1", False),
        ("inet", "type ifname; flags interval", "iifname @listed accept; drop", '"eth*"', '"vrf*"', False),
        ("ip", "type ipv4_addr; flags timeout", "ip saddr @listed drop", "192.0.2.201", "192.0.2.200", True),
        ("inet", "type ipv4_addr; flags interval", "ip saddr @listed drop", "192.0.2.0/26", "192.0.2.128/25", True),
        ("inet", "type ipv4_addr; flags interval", "ip saddr @listed drop", "192.0.2.192/29", "192.0.2.200", True),
        ("ip6", "type ipv6_addr; flags interval", "ip6 saddr @listed drop", "fd00::/8", "2001:db8::/32", True),
    ],
)
async def test_a_verdict_follows_the_sets_members(make_namespace, family, declaration, rule, other, member, blocks):
    need("nft")
    name, source = make_namespace(), span("2001:db8::1" if family == "ip6" else "192.0.2.200")
    packets = Packets(source[0], iif=("vrf1",), saddr=source, in_sets=True)
    listed = f"set listed {{ {declaration}; elements = {{ {other} }}; }}"
    chain = f"chain pass {{ type filter hook forward priority 0; {rule}; }}"
    inside(name, "nft", f"table {family} host {{ {listed}; {chain}; }}").check_returncode()
    with closing(SetMembers(name)) as sets, closing(Handshakes(name)) as nft:
        firewall = Firewall(await nft.listing(), sets.contains)
        assert bool(firewall.evaluate(packets, "forward").blocked) != blocks
        assert not sets.has_changed()

        inside(name, "nft", f"add element {family} host listed {{ {member} }}").check_returncode()
        assert sets.has_changed()
        sets.forget()
        assert bool(firewall.evaluate(packets, "forward").blocked) == blocks
        assert not firewall.evaluate(replace(packets, in_sets=False), "forward").blocked
        assert not firewall.evaluate(Packets(source[0], in_sets=True), "forward").blocked
