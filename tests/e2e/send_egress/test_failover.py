"""One egress failover over SRv6 and kernel WireGuard, in the guest kernel on virtual time."""

import json
import sys

import pytest
from bgplb_lab import observe, usermode
from bgplb_lab.checks import UNPLANNED_STATES
from bgplb_lab.egress.tenants import PREFIXES

WITHIN_S = 900.0
pytestmark = [pytest.mark.smoke, pytest.mark.early, pytest.mark.root, pytest.mark.timeout(WITHIN_S + 60)]


def test_tenant_connections_survive_a_power_cut_of_their_gateway(tmp_path):
    record = tmp_path / "failover.json"
    code = usermode.run(
        (sys.executable, "-m", "tests.e2e.send_egress.failover", str(record)), tmp_path, print, WITHIN_S
    )
    assert code == 0, (tmp_path / "said").read_text().splitlines()[-1]
    result = json.loads(record.read_text())
    before, after, traffic = result["before"], result["after"], result["traffic"]
    assert observe.states_since(after, observe.last_seq(before)) == UNPLANNED_STATES
    assert after["epoch"] > before["epoch"]
    assert [traffic["owner"]] == result["allowed"] == [before["standby"]]
    assert (traffic["connections"], traffic["reset"], traffic["hung"]) == (120, 0, 0)
    assert 0 < traffic["lost"] < traffic["datagrams"], "the traffic must have used the gateway that died"
    assert set(traffic["seen"]) == {prefix.partition("/")[0] for prefix in PREFIXES}
    assert result["upstream"]["packets"] > 0 == result["upstream"]["private"]
