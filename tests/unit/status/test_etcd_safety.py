"""Which etcd a new site refuses, and what an existing site says about it."""

from unittest.mock import AsyncMock

import pytest

from fsm.problems import WarningKind
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.config.etcd_service import BUNDLED, HOST
from orchestrator.config.sections import Etcd
from orchestrator.process.etcd_warnings import INTERVAL_S, RoleEnforcement
from orchestrator.site import preflight
from orchestrator.status.host_warnings import add_host_warnings
from orchestrator.status.turns import site_state
from orchestrator.status.verdict import with_verdict
from orchestrator.store.port import Unavailable
from tests.support.cli.documents import gateway, pool, site

DEBIAN, READS_ONLY, FIXED = "3.4.23", "3.5.36", "3.5.37"


class Members:
    """Also the clock."""

    def __init__(self):
        self.now_s, self.versions, self.has_access_control = 0.0, AsyncMock(), AsyncMock(return_value=True)
        self.watched = RoleEnforcement(self, self)

    def now(self):
        return self.now_s

    async def levels(self, *versions):
        self.versions.return_value = set(versions)
        return [each.urgent for each in await self.watched.check()]


@pytest.mark.parametrize(
    ("versions", "levels"),
    [([DEBIAN], [True]), ([FIXED, DEBIAN, READS_ONLY], [True]), ([READS_ONLY], [False]), ([FIXED, "custom"], [])],
)
async def test_the_member_that_lacks_most_decides(versions, levels):
    assert await Members().levels(*versions) == levels


async def test_a_warning_outlasts_an_outage_and_ends_with_the_next_check():
    members = Members()
    assert [await members.levels(*each) for each in ([], [DEBIAN], [], [FIXED])] == [[], [True], [True], []]


async def test_fixed_members_are_seldom_asked():
    members = Members()
    assert await members.levels(FIXED) == await members.levels(DEBIAN) == []
    members.now_s += INTERVAL_S
    assert await members.levels(DEBIAN) == [True]


async def test_access_control_is_asked_for_until_it_is_on():
    members = Members()
    members.has_access_control.side_effect = [Unavailable("down"), False, Unavailable("down"), True]
    assert [await members.levels(FIXED) for _ in range(5)] == [[], [True], [True], [], []]


@pytest.mark.parametrize(
    ("service", "version", "is_refused"),
    [(HOST, (3, 4, 23), True), (HOST, (3, 5, 36), True), (HOST, (3, 5, 37), False), (BUNDLED, (3, 4, 23), False)],
)
async def test_a_new_member_needs_all_fixes(monkeypatch, service, version, is_refused):
    monkeypatch.setattr(preflight, "etcd_service", lambda: service)
    monkeypatch.setattr(preflight, "installed", AsyncMock(return_value=version))
    if not is_refused:
        await preflight.check_etcd_fixes()
        return
    with pytest.raises(
        BgplbError, match=r"lacks security fixes.*docs/guides/fixed-etcd.md#run-a-fixed-etcd"
    ) as refused:
        await preflight.check_etcd_fixes()
    assert refused.value.code == ExitCode.PREREQUISITE


@pytest.mark.parametrize(
    ("endpoints", "unprotected"),
    [
        ("http://127.0.0.1:2379 127.0.0.77:2379 [::1]:2379 http://LocalHost:2379", None),
        ("https://192.0.2.1:2379", None),
        ("http://127.0.0.1:2379 http://192.0.2.1:2379", "http://192.0.2.1:2379"),
        ("[2001:db8::1]:2379", "http://[2001:db8::1]:2379"),
        ("localhost.example.net:2379", "http://localhost.example.net:2379"),
    ],
)
def test_only_loopback_needs_no_tls(endpoints, unprotected):
    assert Etcd(endpoints=endpoints.split()).unprotected_endpoint == unprotected
    assert Etcd(endpoints=endpoints.split(), allow_plaintext=True).unprotected_endpoint is None


def judged(warning):
    status = site(pool(), gateways=[gateway("gw-a", carries=["web"], agent="fresh")])
    return with_verdict(add_host_warnings(status, [(host, [warning]) for host in ("gw-a", "orch-1")]))


def test_a_standing_warning_is_one_problem_and_does_not_stop_an_upgrade():
    standing, failure = judged(WarningKind.ETCD_PLAINTEXT.report()), judged(WarningKind.INODES.report("/var"))
    assert standing["verdict"]["word"] == "DEGRADED"
    assert [len(each["verdict"]["problems"]) for each in (standing, failure)] == [1, 2]
    assert [len(site_state(each, "node", "gw-a").faults) for each in (standing, failure)] == [0, 2]
