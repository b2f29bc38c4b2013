"""The server remembers when an absent gateway's certificate ends, and blames it only where it is the cause."""

import json

import pytest

from dataplane.wireguard.keys import parking_key
from orchestrator.leader.intent import identity_writes
from orchestrator.status.certificates import expired_reasons
from orchestrator.status.view import cache_from_snapshots
from orchestrator.store.certificate_dates import RENEWS
from orchestrator.store.port import Delete
from tests.support.cli.fakes import KEYS
from tests.support.cli.stored_site import days, register


def vanish(site, names, days_left):
    """The leader sees the gateways' registrations, and then their leases end."""
    for name in names:
        register(site, "node", name, public_key=parking_key(), certificate_ends_ms=days(days_left))
    for write in identity_writes(cache_from_snapshots({}, site.server.items, KEYS)):
        site.put(KEYS.path(write.key), write.value)
    for name in names:
        site.store.heartbeat_keys.remove(KEYS.heartbeat("node", name))
        site.server.commit([Delete(KEYS.agent("node", name)), Delete(KEYS.heartbeat("node", name))])


@pytest.mark.parametrize("names", [["gw-b"], ["gw-a", "gw-b"]])
def test_an_expired_certificate_is_the_cause_of_a_running_gateways_silence(cli_site, bgplb, names):
    vanish(cli_site, names, -2)
    status = json.loads(bgplb("status", "-o", "json").stdout)
    assert [each["ids"] for each in status["verdict"]["problems"]] == [[f"CertificateExpired/{x}"] for x in names]
    for command in (["status"], ["doctor", "--all"]):
        text = bgplb(*command).stdout
        assert "its certificate expired on" in text and "etcd's port" not in text
    for gateway in status["gateways"]:
        gateway |= {"session": "down", "probe": "failing"}
    assert not list(expired_reasons(status))


def test_an_absent_gateways_date_is_shown_before_it_has_passed(cli_site, bgplb):
    register(cli_site, "edge", "edge-1", certificate_ends_ms=days(800), capabilities=(RENEWS,))
    assert "renewed automatically; next expiry" in bgplb("status").stdout
    vanish(cli_site, ["gw-b"], 2)
    text = bgplb("status").stdout
    assert "(gw-b, absent)" in text and "certificate expired" not in text


def test_status_promises_no_renewal_where_one_daemon_has_none(cli_site, bgplb):
    register(cli_site, "edge", "edge-1", certificate_ends_ms=days(80), capabilities=(RENEWS,))
    register(cli_site, "node", "gw-a", certificate_ends_ms=days(800))
    assert "automatically" not in bgplb("status").stdout
