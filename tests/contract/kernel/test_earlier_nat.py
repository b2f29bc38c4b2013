"""A foreign NAT rule that precedes bgplb's, as the real nft lists it."""

import pytest

from dataplane.firewall.earlier_nat import EarlierNat
from fsm.records.forwarding import PortMapping
from tests.support.kernel.namespaces import need, shell

WEB = PortMapping("", "tcp", 443, 443, "10.79.0.1")
DNAT = "tcp dport 443 dnat to 172.17.0.2"


@pytest.mark.parametrize(
    ("priority", "rules", "is_taken"),
    [
        (-110, DNAT, True),
        (-150, f'iifname "eth0" ip daddr 203.0.113.10 {DNAT}', True),
        (-199, "tcp dport 400-500 redirect to :8443", True),
        (-100, DNAT, False),
        (-110, f"ip saddr 198.51.100.2 {DNAT}", False),
        (-110, f'iifname "docker0" {DNAT}', False),
        (-110, f"ip daddr 203.0.113.11 {DNAT}", False),
        (-110, "tcp dport 443 accept; tcp dport 1-1000 dnat to 172.17.0.2", False),
    ],
)
def test_only_a_rule_that_certainly_gets_every_client_first_takes_the_port(namespace, priority, rules, is_taken):
    need("nft")
    table = f"table ip other {{ chain c {{ type nat hook prerouting priority {priority}; {rules}; }}; }}"
    listing = shell(namespace, f"nft '{table}'; nft --handle list ruleset")
    found = EarlierNat(listing).taken(WEB, ("eth0",), ["203.0.113.10", "2001:db8::1"])
    assert (found is not None and found[0] == 443 and "table ip other" in found[1]) is is_taken
