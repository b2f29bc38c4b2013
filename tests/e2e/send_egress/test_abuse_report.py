"""`bgplb egress lookup` on the gateway that is left after a power cut, in the guest kernel on virtual time."""

import json
import sys
from ipaddress import ip_address

import pytest
from bgplb_lab import usermode
from bgplb_lab.egress.tenants import ISOLATED_TENANT, TENANTS

WITHIN_S = 900.0
pytestmark = [pytest.mark.root, pytest.mark.timeout(WITHIN_S + 60)]


def test_surviving_gateway_names_the_tenant_of_that_time(tmp_path):
    record = tmp_path / "abuse.json"
    code = usermode.run(
        (sys.executable, "-m", "tests.e2e.send_egress.abuse_report", str(record)), tmp_path, print, WITHIN_S
    )
    assert code == 0, (tmp_path / "said").read_text().splitlines()[-1]
    result = json.loads(record.read_text())

    (first,), (second,) = (result["knocks"][name]["matches"] for name in ("first", "second"))
    assert first["inner"] == second["inner"], "the test needs a reused inner address"
    network = {"vpc": ISOLATED_TENANT.name, "attachment": "lan", "node": ISOLATED_TENANT.node}
    assert first["tenants"] == [{"policy": "first/internet", **network}]
    assert second["tenants"] == [{"policy": "second/internet", **network}]

    assert (result["traffic"]["reset"], result["traffic"]["hung"]) == (0, 0)
    matches = [match for answer in result["after"] for match in answer["matches"]]
    reported = {(ip_address(address), int(port)) for address, port in result["reported"]}
    assert {(ip_address(each["address"]), each["port"]) for each in matches} == reported
    policies = sorted(tenant["policy"] for each in matches for tenant in each["tenants"])
    assert policies == sorted(f"{tenant.name}/internet" for tenant in TENANTS for _ in ("IPv4", "IPv6"))
    (before,) = result["before"]["matches"]
    assert before in matches, "one record spans the failover"
    assert [answer["gaps"] for answer in (result["before"], *result["after"])] == [[], [], []]
