"""The server state machine: what moves a server between its states, and which servers a name then lists."""

from dataclasses import astuple, replace
from random import Random

import pytest

from fsm.health.servers import ServerState, next_listed
from fsm.records import EdgePoolReport, EdgeReport, GatewayObservation, PathFault, PoolSpec
from fsm.records.forwarding import PortMapping, digest
from fsm.records.outbound import Outbound, SourceNat
from fsm.records.servers import ServerRecord, ServerTransition
from fsm.server.core import Machine, Observation, Report, Service, failing, services_of, step, unproved
from fsm.server.history import merged, up_to_date
from fsm.server.listing import Listing, listings
from fsm.server.table import SERVER

UP, SETTLING, DOWN, UNKNOWN = ServerState
SERVICES = (
    Service(4, "443/tcp", "web", "10.79.0.1", "d"),
    Service(4, "5000-5010/udp", "game", "10.79.0.2", "d"),
    Service(6, "443/tcp", "web6", "fd79::1", "d"),
)
ALL = WEB, GAME, WEB6 = "443/tcp", "5000-5010/udp", "443/tcp over IPv6"
WELL = Observation(True, Report(), {WEB: True})
DEAD, UNHEARD, NO_AGENT = Observation(False), Observation(None, Report()), Observation(True)
DRAINED, CLOSED = replace(WELL, drain="why"), replace(WELL, answered={WEB: False})
NO_PROBE = Observation(True, Report(unproved={WEB: "no answer"}))


def broken(*services, kind="dropped"):
    return Observation(True, Report({name: PathFault(kind, f"{name} fails") for name in services}))


class WatchedServer:
    """Servers that are observed once a second, and a name for the IPv4 services."""

    def __init__(self, names="ab"):
        self.machines = [Machine(ServerRecord(name, "g")) for name in names]
        self.now_s, self.listed, self.changes = 100, set(names), 0
        self.run(31)

    @property
    def a(self):
        return self.machines[0].record

    def run(self, seconds, **seen):
        """Return the state of server a, and the listed servers."""
        for _ in range(seconds):
            self.now_s += 1
            step(self.machines, dict.fromkeys("abc", WELL) | seen, SERVICES, self.now_s, self.now_s * 1000)
            states = {name: each.state for name, each in listings(self.machines, (WEB, GAME)).items()}
            before, self.listed = self.listed, next_listed(self.listed, states)
            self.changes += before != self.listed
        return self.a.state, "".join(sorted(self.listed))

    def listing(self, *services):
        return listings(self.machines, services)["a"]


@pytest.fixture
def site():
    return WatchedServer()


@pytest.mark.parametrize(
    ("seen", "after_s", "state", "event", "cause"),
    [
        (DEAD, 0, "Down", "Lost", "no gateway hears it"),
        (broken(WEB), 5, "Faulty", "OwnFault", "443/tcp fails"),
        (broken(*ALL, kind="no-family"), 5, "Faulty", "OwnFault", "443/tcp fails"),
        (NO_PROBE, 20, "Faulty", "OwnFault", "443/tcp: no answer"),
    ],
)
def test_a_server_leaves_for_its_own_fault_and_returns_after_thirty_seconds(site, seen, after_s, state, event, cause):
    assert site.run(after_s, a=seen) == ("Serving", "ab") and site.a.event == "Proved"
    assert site.run(1, a=seen) == (state, "b")
    assert (site.a.event, site.a.cause, site.a.since_ms, site.a.was_serving) == (event, cause, site.now_s * 1000, False)
    assert site.listing(WEB) == (DOWN, cause)
    assert site.run(29 if seen.heard else 30) == ("Proving", "b") and not site.a.faults
    assert site.run(1) == ("Serving", "ab") and site.listing(WEB) == (UP, "")
    assert site.a.cause == "it has proved its ports"


def test_a_return_waits_for_the_tunnels_and_for_a_report(site):
    site.run(1, a=DEAD)
    assert site.run(40, a=UNHEARD) == ("Down", "b")
    assert site.run(40, a=NO_AGENT) == ("Unknown", "b")
    assert site.run(29) == ("Proving", "b")
    assert site.run(1) == ("Serving", "ab")


@pytest.mark.parametrize("interruption", [DEAD, UNHEARD, "stall", "restart"])
def test_a_return_must_last_thirty_observed_seconds(site, interruption):
    site.run(1, a=DEAD)
    site.run(25)
    if interruption == "stall":
        site.now_s += 3
    elif interruption == "restart":
        site.machines[0] = Machine(site.a)
    else:
        site.run(1, a=interruption)
    assert site.run(30) == ("Proving", "b")
    assert site.run(1) == ("Serving", "ab")


@pytest.mark.parametrize("seen", [broken(WEB), NO_PROBE, CLOSED])
def test_a_server_that_cannot_serve_never_enters(site, seen):
    site.run(1, a=DEAD)
    assert site.run(1, a=seen) == ("Proving", "b") and site.listing(WEB).state == UNKNOWN
    assert site.run(60, a=seen)[1] == "b" and site.changes == 1


def test_a_closed_port_is_reported_but_removes_nothing(site):
    assert site.run(20, a=CLOSED) == ("Serving", "ab") and not site.a.closed
    assert site.run(1, a=CLOSED) == ("Serving", "ab") and site.a.closed == (WEB,)
    assert "does not answer" in site.listing(WEB).reason and site.listing(GAME) == (UP, "")
    site.machines[0] = Machine(site.a)
    site.run(1, a=CLOSED, b=CLOSED)
    assert site.a.closed == (WEB,)
    site.run(1)
    site.run(30, a=CLOSED, b=CLOSED)
    assert not site.a.closed
    site.run(30, a=replace(broken(WEB), answered={WEB: False}))
    assert (site.a.closed, site.a.faults) == ((), (WEB,))


@pytest.mark.parametrize(
    ("seen", "state"),
    [
        (broken(*ALL), "Blocked"),
        (broken(WEB), "Serving"),
        (NO_PROBE, "Serving"),
        (UNHEARD, "Unknown"),
        (NO_AGENT, "Unknown"),
    ],
)
def test_what_all_share_changes_no_record_even_if_it_reaches_them_one_by_one(site, seen, state):
    site.run(5, b=seen)
    assert site.run(10, a=seen, b=seen)[0] == "Serving"
    assert site.run(1, a=seen, b=seen)[0] == state
    site.run(60, a=seen, b=seen)
    site.run(5, a=seen)
    assert site.run(1) == ("Serving", "ab") and not site.changes
    assert (site.a.cause == "it serves again") == (state != "Serving")


def test_a_fault_that_spreads_brings_nobody_back(site):
    site.run(6, a=broken(*ALL))
    assert site.run(60, a=broken(*ALL), b=broken(*ALL)) == ("Faulty", "b") and site.changes == 1
    assert site.run(1, b=broken(*ALL)) == ("Proving", "ab")
    assert site.run(5, b=broken(*ALL)) == ("Proving", "a")


def test_a_port_that_no_server_can_serve_keeps_nobody_out(site):
    site.run(1, a=DEAD)
    assert site.run(31, a=broken(GAME), b=broken(GAME)) == ("Serving", "ab")
    assert site.listing(GAME).state == SETTLING
    assert site.run(60, a=broken(GAME), b=NO_AGENT) == ("Serving", "ab")


@pytest.mark.parametrize(("kind", "state"), [("dropped", "Faulty"), ("no-family", "Serving"), ("kept-port", "Serving")])
def test_a_server_leaves_only_the_names_and_families_that_it_fails(site, kind, state):
    site.run(1, a=DEAD)
    assert site.run(31, a=broken(WEB6, kind=kind)) == (state, "ab")
    assert site.listing(WEB6).state == DOWN
    assert site.machines[0].lacking == ({WEB6} if kind == "no-family" else set())


@pytest.mark.parametrize(
    ("a", "b", "listed"),
    [
        (broken(GAME), DEAD, "a"),
        (CLOSED, DEAD, "a"),
        (DRAINED, DEAD, "a"),
        (DRAINED, broken(WEB, GAME), "a"),
        (DRAINED, broken(GAME), "b"),
        (DRAINED, UNHEARD, "b"),
        (broken(GAME), UNHEARD, "b"),
        (DEAD, DEAD, "b"),
        (DEAD, broken(*ALL), "b"),
    ],
)
def test_the_best_of_what_is_left_is_listed(site, a, b, listed):
    site.run(6, a=a)
    assert site.run(60, a=a, b=b)[1] == listed
    assert (site.listing(WEB, GAME).state == UP) == (a is CLOSED)


def test_one_failed_port_does_not_move_a_name_to_a_server_behind_a_closed_firewall(site):
    site.run(1, a=DEAD)
    site.run(21, a=CLOSED)
    assert site.run(60, a=CLOSED, b=broken(GAME)) == ("Proving", "b")


def test_the_last_live_server_is_listed_even_if_it_seems_closed(site):
    site.run(1, a=DEAD)
    site.run(21, a=CLOSED)
    assert site.run(1, a=CLOSED, b=DEAD) == ("Proving", "a")


def test_only_a_server_that_is_reached_and_has_reported_speaks_against_another(site):
    assert site.run(9, a=broken(WEB), b=UNHEARD) == ("Serving", "ab")
    site.machines = [Machine(each.record) for each in site.machines]
    assert site.run(9, a=broken(WEB), b=NO_AGENT) == ("Serving", "ab") and site.machines[1].lacking == set()


def test_what_is_stored_keeps_its_names_and_stays_small(site):
    events = "Rebooted Lost DrainWanted Unheard Unreported OwnFault Doubted SharedFault Proved Passing"
    assert (SERVER.name, " ".join(SERVER.events)) == ("server", events)
    assert astuple(Service(6)) == (6, "", "", "", "", False, None) and Listing(UP).reason == site.a.drain == ""
    site.run(6, a=broken(*(f"{port}/tcp" for port in range(1, 21))))
    assert len(site.a.faults) == 16


def test_a_drained_stand_in_stays_until_the_returning_server_is_proved(site):
    site.run(1, a=DRAINED, b=DEAD)
    assert site.run(30, a=DRAINED) == ("Drained", "a")
    assert site.run(1, a=DRAINED) == ("Drained", "b")


def test_a_fault_outlasts_a_restart_of_the_orchestrator_without_etcd(site):
    site.run(6, a=broken(GAME))
    site.machines = [Machine(each.record) for each in site.machines]
    assert site.run(1, a=NO_AGENT, b=NO_AGENT)[1] == "b" and site.listing(GAME).reason == f"{GAME} fails"
    assert site.run(60, a=broken(GAME), b=NO_AGENT) == ("Faulty", "b")


def test_servers_that_each_fail_another_port_stay_while_a_dead_one_goes():
    assert WatchedServer("abc").run(60, a=broken(WEB), b=broken(GAME), c=DEAD) == ("Faulty", "ab")


def test_without_etcd_a_server_leaves_only_for_a_fault_on_its_own_host(site):
    assert site.run(60, a=NO_PROBE, b=NO_AGENT) == ("Serving", "ab")
    assert site.run(6, a=broken(WEB), b=NO_AGENT) == ("Faulty", "b")


def test_a_report_from_before_a_servers_death_speaks_against_no_other(site):
    site.run(1, b=DEAD)
    assert site.run(60, a=broken(WEB), b=NO_AGENT) == ("Serving", "a")


@pytest.mark.parametrize(("before", "now"), [(broken(WEB), NO_AGENT), (broken(WEB), UNHEARD), (DEAD, UNHEARD)])
def test_old_news_removes_no_record_that_another_orchestrator_has_added(site, before, now):
    state, _ = site.run(6, a=before)
    site.listed.add("a")
    assert site.run(60, a=now) == (state, "ab")


def test_a_drain_outlasts_a_reboot_and_its_end_needs_the_proof(site):
    assert site.run(1, a=DRAINED) == ("Drained", "b") and site.a.drain == site.a.cause == "why"
    assert not site.a.was_serving
    for heard, state in ((False, "Down"), (None, "Down"), (True, "Drained")):
        assert site.run(20, a=Observation(heard, drain="why")) == (state, "b") and site.listing(WEB).state == DOWN
    assert site.run(29) == ("Proving", "b") and not site.a.drain
    assert site.run(1) == ("Serving", "ab")


def test_a_server_that_has_rebooted_must_prove_itself_to_its_own_orchestrator(site):
    site.machines[0] = Machine(site.a)
    site.machines[0].restart(7)
    assert not site.a.was_serving
    assert (site.a.state, site.a.event, site.a.since_ms, site.a.cause) == ("Proving", "Rebooted", 7, "it has rebooted")


@pytest.mark.parametrize(("seen", "after_s"), [(broken(WEB), 5), (UNHEARD, 10)])
def test_a_stall_of_the_observer_does_not_count(site, seen, after_s):
    site.run(after_s, a=seen)
    site.now_s += 3
    assert site.run(after_s, a=seen) == ("Serving", "ab")


def test_the_cause_says_what_is_wrong_now(site):
    site.run(6, a=broken(WEB, GAME))
    site.run(1, a=broken(GAME))
    assert site.a.cause == f"{GAME} fails"
    site.run(1, a=DEAD)
    assert site.listing(GAME).reason == "no gateway hears it"
    site.run(1)
    site.run(1, a=NO_PROBE)
    assert site.a.cause == "443/tcp: no answer"


def test_any_evidence_leaves_a_record_and_uses_only_the_tables_transitions():
    random, site, used = Random(1), WatchedServer("abc"), set()
    choices = (WELL, WELL, DEAD, UNHEARD, NO_AGENT, DRAINED, CLOSED, NO_PROBE, broken(WEB), broken(*ALL), broken(*ALL))
    for _ in range(150):
        seen = {name: random.choice(choices) for name in "abc"}
        for _ in range(random.choice((1, 6, 12, 31))):
            before, listed = site.a.state, site.listed
            site.run(1, **seen)
            used.add((site.a.event, before, site.a.state))
            assert site.listed and all(seen[name].heard for name in site.listed - listed)
            assert all(seen[name] not in (WELL, CLOSED, NO_AGENT, UNHEARD) for name in listed - site.listed)
    assert {each for each in used if each[1] != each[2]} <= SERVER.transitions
    assert site.run(31) == ("Serving", "abc")


def spec(name, address, *mappings, **fields):
    return PoolSpec(name, address, (address,), "g", port_mappings=mappings, **fields)


def test_the_services_are_the_ports_that_every_server_maps():
    shared = PortMapping("", "tcp", 443, 443, "10.79.0.1", ("192.0.2.0/24",))
    source_nat = (SourceNat("10.79.0.1/32", ""),)
    web = spec("web", "10.79.0.1/32", shared, proxy_neighbors=True, outbound=Outbound(edge=source_nat))
    tied = spec("tied", "fd79::1/128", PortMapping("2001:db8::1", "tcp", 80, 80, "fd79::1"))
    expected = Service(4, WEB, "web", "10.79.0.1", digest((shared,), True, source_nat), restricted=True)
    expected = replace(expected, unfiltered=digest((shared.unrestricted(),), True, source_nat))
    assert services_of([web, replace(tied, deleted=True)]) == (expected,)
    assert [each.name for each in services_of([web, tied])] == [WEB, "IPv6"]
    assert [each.name for each in services_of([])] == ["IPv4", "IPv6"]


@pytest.mark.parametrize(
    ("ports", "used"),
    [
        ("", True),
        ("5000/udp", True),
        ("1/tcp 5010-5011/udp", True),
        ("1-5000/udp", True),
        ("4999/udp 5011/udp 5000/tcp", False),
    ],
)
def test_a_name_uses_the_services_that_overlap_its_ports(ports, used):
    assert SERVICES[1].is_among(ports.split()) == used and Service(4).is_among(ports.split())


@pytest.mark.parametrize(
    ("fault", "stopped"),
    [
        (PathFault("uplink", ""), {*ALL, "IPv6"}),
        (PathFault("lost", "", certain=False), set()),
        (PathFault("dropped", "", ("::/0",)), {WEB6, "IPv6"}),
        (PathFault("dropped", "", ("10.79.0.2/32",)), {GAME}),
        (PathFault("in-use", "", ("10.79.0.1/32",), mapping=WEB), {WEB}),
        (PathFault("in-use", "", ("10.79.0.1/32",), mapping="80/tcp"), set()),
    ],
)
def test_a_fault_stops_only_the_services_that_it_certainly_blocks(fault, stopped):
    assert failing((*SERVICES, Service(6)), (fault,)) == dict.fromkeys(stopped, fault)


def test_a_missing_family_explains_its_other_faults():
    faults = PathFault("no-family", "", ("::/0",)), PathFault("uplink", "", ("::/0",))
    assert failing(SERVICES, faults) == {WEB6: faults[0]}


@pytest.mark.parametrize(
    ("pool", "path", "missing"),
    [
        ({}, {}, ""),
        ({}, {"probe": "doubtful"}, ""),
        (None, {}, "mapping"),
        ({"mapped": "old"}, {}, "mapping"),
        ({"installed": False}, {}, "route"),
        ({"owner": None}, {}, "route"),
        ({}, {"probe": "unknown"}, "probes of gw"),
        ({}, {"new_connections": "failing"}, "probes of gw"),
    ],
)
def test_a_port_needs_its_mapping_its_route_and_the_probes_of_its_family(pool, path, missing):
    edge = EdgeReport("i", {"gw": GatewayObservation(ipv4=GatewayObservation(**{"probe": "passing"} | path))})
    pools = {} if pool is None else {"web": replace(EdgePoolReport(1, "gw", installed=True, mapped="d"), **pool)}
    found = unproved((SERVICES[0], Service(6)), edge, pools)
    assert [missing in each for each in found.values()] == [True] * bool(missing)


def entries(*pairs):
    return tuple(ServerTransition(at_ms, "", state, "", "") for at_ms, state in pairs)


def test_the_histories_of_several_observers_become_one():
    stored, own = entries((1, "Serving"), (9, "Proving")), entries((5, "Down"), (8, "Proving"))
    assert merged(stored, own) == entries((1, "Serving"), (5, "Down"), (8, "Proving"))
    long = entries(*enumerate(["Down", "Proving"] * 40))
    assert merged(long) == long[-50:]


@pytest.mark.parametrize(("since_ms", "at_ms"), [(3, 9), (12, 12)])
def test_a_history_ends_in_the_present_state_even_if_a_clock_is_behind(since_ms, at_ms):
    history, record = (
        entries((1, "Down"), (2, "Proving"), (9, "Serving")),
        ServerRecord("a", "g", "Down", since_ms, "E", "c"),
    )
    assert up_to_date(history, record) == (*history, ServerTransition(at_ms, "Serving", "Down", "E", "c"))
    assert up_to_date((), record) == (ServerTransition(since_ms, "Unknown", "Down", "E", "c"),)
    assert up_to_date((), ServerRecord("a", "g")) == ()
