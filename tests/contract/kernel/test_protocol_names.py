"""A minimal host has no /etc/protocols, from which nft takes most protocol names, both to read and to print them."""

import json

import pytest

from dataplane.nft.egress import GatewayEgressRules, SnatMapping
from dataplane.nft.return_routes import return_route_rules
from dataplane.nft.rules import normalise, transaction
from fsm.records.forwarding import Forward
from tests.support.kernel.namespaces import inside, need

MAPPINGS = (SnatMapping("100.64.0.0/18", "192.0.2.200"), SnatMapping("fd64::/64", "2001:db8:2::1"))
FORWARDS = [Forward("192.0.2.1", protocol, 53, 53, "192.168.1.20", 53) for protocol in ("tcp", "udp")]
RULESETS = {
    "egress": GatewayEgressRules("fab0", ("bgplb-e0",), "fcbb:bb00::/32", MAPPINGS).ruleset(),
    "return routes": return_route_rules(FORWARDS, [], "bgplb-p0"),
}


def protocol_matches(ruleset):
    expressions = (each for item in json.loads(ruleset)["nftables"] for each in item.get("rule", {}).get("expr", ()))
    return [each for each in expressions if "l4proto" in json.dumps(each)]


@pytest.mark.parametrize("name", RULESETS)
def test_rules_load_without_the_file_and_read_back_alike_with_it(namespace, tmp_path, name):
    need("nft")
    commands, listing = tmp_path / "commands.json", "nft -j list table inet bgplb"
    commands.write_text(transaction(RULESETS[name]))
    hidden = "[ ! -e /etc/protocols ] || mount --bind /dev/null /etc/protocols"  # `ip netns exec` has its own mounts
    without = inside(namespace, "sh", "-ec", f"{hidden}; nft -j -f {commands}; {listing}")
    assert without.returncode == 0, without.stderr
    assert (expected := protocol_matches(RULESETS[name]))
    for done in (without, inside(namespace, *listing.split())):
        assert protocol_matches(normalise(done.stdout)) == expected
