"""A minimal host has no /etc/protocols, from which nft takes most protocol names, both to read and to print them."""

import pytest

from dataplane.nft.egress import GatewayEgressRules, SnatMapping
from dataplane.nft.return_routes import return_route_rules
from dataplane.nft.table import transaction
from fsm.records.forwarding import Forward
from tests.support.kernel.namespaces import inside, need

MAPPINGS = (SnatMapping("100.64.0.0/18", "192.0.2.200"), SnatMapping("fd64::/64", "2001:db8:2::1"))
FORWARDS = [Forward("192.0.2.1", protocol, 53, 53, "192.168.1.20", 53) for protocol in ("tcp", "udp")]
RULESETS = {
    "egress": GatewayEgressRules("fab0", ("bgplb-e0",), "fcbb:bb00::/32", MAPPINGS).ruleset(),
    "return routes": return_route_rules(FORWARDS, [], "bgplb-p0"),
}


@pytest.mark.parametrize("name", RULESETS)
def test_rules_load_without_the_file_and_mean_the_same(namespace, tmp_path, name):
    need("nft")
    (script := tmp_path / "rules.nft").write_text(transaction("inet bgplb", RULESETS[name]))
    listings = []
    # `ip netns exec` has its own mounts.
    for preparation in ("[ ! -e /etc/protocols ] || mount --bind /dev/null /etc/protocols", "true"):
        done = inside(namespace, "sh", "-ec", f"{preparation}; nft -f {script}; nft --numeric-protocol list ruleset")
        assert done.returncode == 0, done.stderr
        listings.append(done.stdout)
    assert "l4proto" in RULESETS[name]
    assert listings[0] == listings[1]
