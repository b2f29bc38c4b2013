"""What the leader and the status make of the gateways' answers for a backend's name."""

from dataclasses import replace

import pytest

from fsm.health.names import name_conditions
from fsm.pool.backend_history import MAX_NAME_CHANGES
from fsm.records import HealthCheck
from fsm.records.backends import NameAnswer, NameProblem
from fsm.records.forwarding import Forward, PortMapping, digest
from fsm.records.lans import Lan
from orchestrator.cli.expose.listing import print_list, rows
from orchestrator.cli.status_tables import show
from orchestrator.expose.progress import outcome
from orchestrator.status.exposures import exposures
from orchestrator.status.history import summaries
from tests.support.leader.model import Gateway, World, group, pool, settled
from tests.unit.leader.status import conditions, status

OLD, NEW, ADDRESS = "192.168.1.20", "192.168.1.21", "192.0.2.1"
KNOWN = NameAnswer("nas.lan", 4, OLD)
MOVED = replace(KNOWN, address=NEW)
UNKNOWN = replace(KNOWN, address="", problem=NameProblem.NOT_FOUND, detail="the name does not exist")
NAS = pool("web", f"{ADDRESS}/32", forwards=(Forward(ADDRESS, "tcp", 443, 443, "nas.lan", 443),))


class ResolvingWorld(World):
    """The gateways report `answers`. The check passes on those whose address is `live`."""

    def __init__(self):
        self.answers = dict.fromkeys(("gw-a", "gw-b"), KNOWN)
        self.live = {OLD, NEW}
        super().__init__()

    async def hear(self, on_a, on_b):
        self.answers |= {"gw-a": on_a, "gw-b": on_b}
        await self.round(self.replica, ticks=8)
        return status(self)["verdict"]

    def changes(self):
        dump = self.dump(50)
        return [f"{row['what']}: {row['why']}" for row in summaries(dump["machines"]) if "nas.lan is" in row["what"]]


@pytest.fixture
async def site(monkeypatch):
    world, plain = ResolvingWorld(), Gateway.pool_report

    def report(self, name):
        answer, forwarded = world.answers[self.name], digest(self.commands[name].forwards)
        service = "passing" if answer.address in world.live else "failing"
        return replace(plain(self, name), service=service, forwarded=forwarded, names=(answer,))

    monkeypatch.setattr(Gateway, "pool_report", report)
    _, world.replica = await settled(group(), NAS, world=world)
    world.submit("move", "web", "gw-a")
    assert (await world.hear(KNOWN, KNOWN))["word"] == "OK"
    return world


async def test_status_page_list_and_history_show_the_address(site, capsys):
    assert (await site.hear(MOVED, MOVED))["word"] == "OK"
    found = status(site)
    gateways = {"gw-a": NEW, "gw-b": NEW}
    assert found["pools"][0]["names"] == [{"name": "nas.lan", "ip_version": 4, "address": NEW, "gateways": gateways}]
    assert exposures(found)[0]["target"] == f"nas.lan:443 ({NEW})"
    (row,) = rows(replace(NAS, port_mappings=(PortMapping("", "tcp", 443, 443, ADDRESS),)), outcome(found, NAS))
    assert (row["target"], row["target_address"]) == ("nas.lan:443", NEW)
    show(found, 0, wide=False)
    print_list([row], [])
    output = capsys.readouterr().out
    assert f"nas.lan is {NEW}" in output and f"nas.lan:443 ({NEW})" in output
    assert site.changes()[1:] == [f"nas.lan is {NEW}: resolved by gw-a; it was {OLD}"]


@pytest.mark.parametrize(
    "fields", [{"backups": ("gw-b",), "failback_delay_s": 1}, {"preempt": True, "preempt_delay_s": 0}]
)
async def test_no_failback_or_preemption_takes_the_clients_to_another_address(site, fields):
    """gw-a has booted without DNS, and another device answers at the address that it had saved."""
    site.submit("move", "web", "gw-b")
    await site.hear(replace(KNOWN, problem=NameProblem.NO_ANSWER), MOVED)
    site.replica.offer(group(**fields), NAS)
    await site.round(site.replica, ticks=30)
    assert site.machine().owner == "gw-b"
    outlooks = [each.message for each in site.machine().conditions if each.type == "OnBackup"]
    assert ["does not return to gw-a while" in each for each in outlooks] == [True] * ("backups" in fields)
    await site.hear(MOVED, MOVED)
    assert site.machine().owner == "gw-a"


async def test_history_keeps_only_the_latest_changes(site):
    for answer in (MOVED, KNOWN) * MAX_NAME_CHANGES:
        site.answers["gw-a"] = answer
        await site.round(site.replica)
    assert len(site.changes()) == MAX_NAME_CHANGES and site.changes()[-1].startswith(f"nas.lan is {OLD}")


async def test_disagreement_is_reported_and_moves_nothing(site):
    verdict = await site.hear(KNOWN, MOVED)
    assert verdict["word"] == "DEGRADED" and site.machine().owner == "gw-a" and conditions(site) == {"NameDisputed"}
    assert verdict["reasons"] == [f"web: NameDisputed: nas.lan is {OLD} on gw-a, but {NEW} on gw-b"]
    assert (await site.hear(KNOWN, replace(MOVED, alternatives=(OLD,))))["word"] == "OK"
    site.power_cut("gw-b")
    assert "NameDisputed" not in (await site.hear(KNOWN, MOVED))["reason_codes"]


async def test_a_standby_that_is_first_at_the_new_address_gets_the_pool_only_if_the_owner_does_not_follow(site):
    site.live = {NEW}
    await site.hear(KNOWN, replace(MOVED, is_new=True))
    assert site.machine().owner == "gw-a"
    await site.hear(KNOWN, MOVED)
    assert site.machine().owner == "gw-b"


def test_gateways_of_different_houses_do_not_disagree():
    answers = {KNOWN.key: {"gw-a": KNOWN, "gw-b": MOVED}}
    assert name_conditions("gw-a", answers, replace(group(), lans=(Lan("home", ("gw-a", "gw-b")),)))
    assert not name_conditions("gw-a", answers, replace(group(), lans=(Lan("a", ("gw-a",)), Lan("b", ("gw-b",)))))


async def test_a_gateway_without_an_address_is_no_standby_and_gives_the_pool_up(site):
    verdict = await site.hear(KNOWN, UNKNOWN)
    assert (verdict["word"], site.machine().standby) == ("DEGRADED", None)
    (incident,) = verdict["incidents"]
    assert incident["text"] == "web: NameUnresolved: nas.lan has no address on gw-b: the name does not exist"
    await site.hear(UNKNOWN, KNOWN)
    assert site.machine().owner == "gw-b"
    verdict = await site.hear(UNKNOWN, UNKNOWN)
    assert (verdict["word"], verdict["reason_codes"][0]) == ("OUTAGE", "NameUnresolved")


async def test_an_optional_host_may_lose_its_name(site):
    site.replica.offer(group(), replace(NAS, optional=True))
    assert (await site.hear(UNKNOWN, UNKNOWN))["word"] == "OK"


@pytest.mark.parametrize(("problem", "word"), [("NoAnswer", "OK"), ("NotFound", "DEGRADED"), ("Refused", "DEGRADED")])
async def test_a_kept_address_moves_nothing(site, problem, word):
    verdict = await site.hear(replace(KNOWN, problem=problem, detail="why"), KNOWN)
    assert (verdict["word"], site.machine().owner, site.machine().standby) == (word, "gw-a", "gw-b")
    assert verdict["reasons"] == [f"web: NameOutdated: nas.lan stays at {OLD} on gw-a: why"] * (word != "OK")


async def test_gateways_learn_the_address_at_which_clients_connect(site):
    mapping = PortMapping("203.0.113.11", "tcp", 443, 443, ADDRESS)
    site.replica.offer(group(), replace(NAS, port_mappings=(mapping,)))
    await site.hear(KNOWN, KNOWN)
    assert site.gateways["gw-b"].commands["web"].public_addresses == ("203.0.113.11",)


@pytest.mark.parametrize("sync", [None, {"peers": {}, "unencrypted": []}])
async def test_expose_promises_to_keep_connections_only_once_conntrack_sync_runs(site, sync):
    site.replica.offer(group(), kept := replace(NAS, session_addresses=("192.168.1.240",)))
    await site.hear(KNOWN, KNOWN)
    shown = status(site)
    result = outcome(shown | {"gateways": [each | {"conntrack_sync": sync} for each in shown["gateways"]]}, kept)
    is_waiting = any("conntrack sync has not started" in each for each in result.reasons)
    assert (result.keeps_connections, is_waiting) == (bool(sync), not sync)


@pytest.mark.parametrize(
    "change",
    [{"session_addresses": ("192.168.1.240",)}, {"health_check": HealthCheck(NAS.forwards[0].address, 80, "/")}],
)
async def test_expose_waits_for_a_change_that_leaves_the_ports_as_they_are(site, change):
    def is_awaited(spec):
        return any("has not accepted" in each for each in outcome(status(site), spec).reasons)

    changed = replace(NAS, **change)
    assert (is_awaited(NAS), is_awaited(changed)) == (False, True)
    site.replica.offer(group(), changed)
    await site.hear(KNOWN, KNOWN)
    assert (is_awaited(NAS), is_awaited(changed)) == (True, False)
