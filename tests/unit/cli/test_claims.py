"""`bgplb claim`."""

import json

import pytest

from fsm.records.claims import CLAIMS_KIND, Claim, ClaimBucket
from tests.support.cli.fakes import KEYS


@pytest.fixture(autouse=True)
def claims(cli_site):
    claims = {
        "Service/shops/live": Claim(("192.0.2.1",)),
        "Service/shops/shop": Claim(("192.0.2.2",), vanished_ms=1),
        "EIPPool/web": Claim(("192.0.2.0/26",), vanished_ms=1),
    }
    cli_site.put(KEYS.spec(CLAIMS_KIND, "1"), ClaimBucket(claims))


def test_list_shows_vanished_objects_and_when_their_claims_end(bgplb):
    found = {each["owner"]: each["expires"] for each in json.loads(bgplb("claim", "list", "-ojson").stdout)["claims"]}
    assert found == {"EIPPool/web": None, "Service/shops/shop": "1970-01-08T00:00:00.001Z"}
    assert bgplb("claim", "list").stdout.splitlines()[1].split() == ["EIPPool/web", "192.0.2.0/26", "released"]


def test_release_sends_nothing_unless_all_objects_have_vanished(bgplb, cli_site):
    refused = bgplb("claim", "release", "EIPPool/web", "Service/shops/live", "--reason=closed")
    assert (refused.exit_code, cli_site.leader.requests) == (4, [])
    assert bgplb("claim", "release", "service/shops/shop", "--reason=closed").exit_code == 0
    assert [(each.target, each.subject) for each in cli_site.leader.requests] == [("Service", "shops.shop")]
