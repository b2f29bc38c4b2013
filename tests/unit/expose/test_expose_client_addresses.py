"""A LAN host sees its clients by default, and hiding them is a choice. Packets are tested in tests/e2e."""

import json
from dataclasses import replace
from itertools import count
from unittest.mock import Mock

import pytest

from fsm.records.return_routes import is_next_hop_only
from orchestrator.cli.expose import add, host_step
from orchestrator.client.errors import ExitCode
from orchestrator.expose import progress, workflow
from orchestrator.expose.progress import Outcome, State
from orchestrator.manifests.loader import digest_of
from orchestrator.status.exposure_warnings import hidden_unasked
from tests.support.cli.exposing import HOST, expose, files, folder, pools, run
from tests.support.host_step import HIDDEN, printed_steps

__all__ = ["folder"]

WEB, POOL = f"443/tcp --to {HOST}", "expose-tcp-443"
TRUST = "every client for a host of its LAN"
SERVED, WAITING = Outcome(State.SERVED, owner="gw-a"), Outcome(State.PENDING, needs_step=(HOST,))


def keeps(pool):
    return not any(each.masquerade for each in pool.forwards) and is_next_hop_only(*pool.session_addresses)


def without_a_choice(folder):
    """Write an exposure that relies on the manifest's default."""
    expose(folder, f"{WEB} {HIDDEN}")
    file = folder / f"{POOL}.yaml"
    file.write_text(file.read_text().replace("    masquerade: true\n", ""))
    assert hidden_unasked(pools(folder)[POOL])


@pytest.mark.parametrize(
    "words",
    [
        WEB,
        f"{WEB} --keep-connections",
        f"{WEB} --check none",
        f"{WEB} --backup 192.168.1.21",
        f"{WEB} --backup gateway:8080",
        f"{WEB} --via gw-b,gw-a",
        f"53/tcp+udp --to {HOST}",
        f"80,443/tcp --to {HOST} --share-pool",
        f"5000-5100/udp --to {HOST} --check host",
        "443/tcp --to fd00::20",
    ],
)
def test_a_new_exposure_keeps_client_addresses_without_a_range(folder, words):
    assert printed_steps(expose(folder, words))
    assert all(map(keeps, pools(folder).values()))
    assert len({pool.session_addresses for pool in pools(folder).values()}) == len(pools(folder))
    before = files(folder)
    assert not printed_steps(expose(folder, words))
    assert files(folder) == before


@pytest.mark.parametrize(
    "words",
    [
        "443/tcp --to nas.lan",
        f"{WEB} --backup nas.lan",
        f"{WEB} --spread 2",
        f"{WEB} --no-keep-connections",
        f"53/udp --to {HOST} --backup 192.168.1.21",
        f"443/tcp --to gateway --backup {HOST}",
    ],
)
def test_what_works_only_with_hidden_clients_names_that_choice(folder, words):
    before = files(folder)
    (error,) = expose(folder, words, ExitCode.BAD_INPUT).splitlines()
    assert HIDDEN in error and TRUST in error
    assert files(folder) == before
    assert "takes every client for one host of its LAN" in expose(folder, f"{words} {HIDDEN}")
    (pool,) = pools(folder).values()
    assert pool.forwards[0].masquerade and not hidden_unasked(pool)


def test_a_service_on_the_gateways_needs_no_step_until_it_moves_to_a_host(folder):
    assert not printed_steps(expose(folder, "443/tcp --to gateway"))
    assert not (pools(folder)[POOL].session_addresses or hidden_unasked(pools(folder)[POOL]))
    assert not printed_steps(expose(folder, "80/tcp --to 192.168.1.11", lan_address="192.168.1.11"))
    assert printed_steps(expose(folder, WEB)).keys() == {HOST}
    assert all(map(keeps, pools(folder).values()))


def test_the_step_is_printed_for_a_hosts_first_port_and_its_undo_after_the_last(folder):
    assert printed_steps(expose(folder, WEB))
    assert not printed_steps(expose(folder, f"80/tcp --to {HOST}"))
    assert "its step" not in expose(folder, "remove 443/tcp")
    assert f"bgplb expose routes {HOST}" in expose(folder, "remove 80/tcp")


@pytest.mark.parametrize("second", ["8443/tcp", "443/tcp --address 203.0.113.77"])
@pytest.mark.parametrize("is_first_removed", [True, False])
def test_two_public_ports_lead_to_one_port_of_a_host(folder, second, is_first_removed):
    empty = files(folder)
    expose(folder, f"{WEB} --http-path /")
    assert f"joins the pool {POOL}" in expose(folder, f"{second} --to {HOST}:443 --allow 198.51.100.7")
    (pool,) = pools(folder).values()
    assert keeps(pool) and [each.target for each in pool.forwards] == [f"{HOST}:443"] * 2
    assert "unchanged" in expose(folder, f"{second} --to {HOST}:443")
    one, other = ("443/tcp", second) if is_first_removed else (second, "443/tcp")
    expose(folder, f"remove {one}")
    (pool,) = pools(folder).values()
    assert (len(pool.addresses), len(pool.forwards), pool.health_check is None) == (1, 1, is_first_removed)
    expose(folder, f"remove {other}")
    assert files(folder) == empty


def test_two_public_ports_of_one_command_may_lead_to_one_port(folder):
    expose(folder, f"80,8080/tcp --to {HOST}:80,80")
    (pool,) = pools(folder).values()
    assert keeps(pool) and len(pool.forwards) == 2


@pytest.mark.parametrize("words", [WEB, f"{WEB}:8443", "443/tcp --deny 198.51.100.7", "443/tcp --to nas.lan"])
def test_no_other_change_converts_or_confirms_an_exposure(folder, words):
    without_a_choice(folder)
    assert not printed_steps(expose(folder, words))
    assert hidden_unasked(pools(folder)[POOL]) and not pools(folder)[POOL].session_addresses


def test_confirming_changes_nothing_that_is_in_force(folder):
    without_a_choice(folder)
    before = pools(folder)[POOL]
    expose(folder, f"443/tcp {HIDDEN}")
    after = pools(folder)[POOL]
    assert not hidden_unasked(after)
    assert (replace(after, hiding_ports=()), digest_of(after)) == (before, digest_of(before))


def test_converting_leaves_the_source_of_hidden_clients_alone(folder):
    without_a_choice(folder)
    run(folder, "range 192.168.1.240-242")
    assert printed_steps(expose(folder, "443/tcp --keep-client-address"))
    assert keeps(pools(folder)[POOL])
    expose(folder, f"443/tcp {HIDDEN}")
    assert pools(folder)[POOL].session_addresses == ("192.168.1.240",)


def test_only_hidden_clients_get_a_warning_for_a_well_known_port(folder):
    assert "warning" not in expose(folder, f"22,53/tcp --to {HOST}")
    assert "may resolve names for anyone" in expose(folder, f"53/tcp {HIDDEN}")
    assert pools(folder)["expose-tcp-53"].session_addresses == ()


class Site:
    """Its host takes the step after `polls` of the command. Hidden clients are served at once."""

    def __init__(self, monkeypatch):
        self.polls, self.waited_s = 10**6, 0
        monkeypatch.setattr(workflow, "await_outcomes", self.outcomes)
        monkeypatch.setattr(add, "while_step_is_missing", self.wait)

    def outcomes(self, _env, _config, latest, _wait_s):
        return [WAITING if self.polls and keeps(spec) else SERVED for spec in latest()]

    def wait(self, _env, _config, _specs, wait_s):
        self.waited_s = wait_s
        for _ in range(min(self.polls, 5)):
            self.polls -= 1
            yield


@pytest.fixture
def site(monkeypatch):
    return Site(monkeypatch)


@pytest.fixture
def terminal(monkeypatch):
    """Returns the lines that the person will type."""
    lines = []
    monkeypatch.setattr(add, "is_typed", lambda: True)
    monkeypatch.setattr(host_step, "listen", lambda offer: print(offer) or (lambda: lines.pop() if lines else ""))
    monkeypatch.setattr(host_step, "ask", lambda question, _: print(question) or (lines.pop() if lines else None))
    return lines


def test_a_script_gets_the_step_and_an_exit_code_of_its_own_at_once(folder, site):
    printed = run(folder, WEB, ExitCode.PREREQUISITE)
    assert (list(printed_steps(printed)), site.waited_s) == ([HOST], 0) and HIDDEN in printed
    run(folder, f"{WEB} --wait 90", ExitCode.PREREQUISITE)
    assert site.waited_s == 90 and keeps(pools(folder)[POOL])


def test_a_host_that_has_taken_the_step_is_not_asked_again(folder, site):
    site.polls = 0
    printed = run(folder, WEB)
    assert "is served" in printed and not printed_steps(printed)


def test_a_terminal_waits_for_the_step(folder, site, terminal):
    site.polls = 3
    printed = run(folder, WEB)
    assert printed_steps(printed) and TRUST in printed and "is served" in printed
    assert site.waited_s == host_step.PERSON_WAIT_S and keeps(pools(folder)[POOL])


@pytest.mark.parametrize(("words", "answer"), [(WEB, "hide"), ("443/tcp --to nas.lan", "y")])
def test_a_terminal_hides_clients_only_if_the_person_says_so(folder, site, terminal, words, answer):
    terminal.append("")
    assert TRUST in run(folder, words, ExitCode.PREREQUISITE if words == WEB else ExitCode.BAD_INPUT)
    terminal.append(answer)
    assert "is served" in run(folder, words)
    pool = pools(folder)[POOL]
    assert pool.forwards[0].masquerade and not (hidden_unasked(pool) or pool.session_addresses)
    assert json.loads(run(folder, "list -o json"))["exposures"][0]["keeps_client_address"] is False


@pytest.mark.parametrize(
    ("seen", "result", "polls"),
    [([Outcome(State.PENDING), WAITING], WAITING, 2), ([WAITING, WAITING, SERVED], SERVED, 3), ([WAITING], WAITING, 7)],
)
def test_a_missing_step_ends_the_wait_at_once_unless_it_may_just_have_been_taken(monkeypatch, seen, result, polls):
    clock = Mock(now=lambda: 0)

    def poll(*_):
        for second in count():
            clock.now = lambda now=second: now
            yield seen[min(second, len(seen) - 1)]

    monkeypatch.setattr(progress, "poll_status", poll)
    monkeypatch.setattr(progress, "outcome", lambda status, _: status)
    assert progress.await_outcomes(Mock(clock=clock), None, lambda: [Mock()], 60) == [result]
    assert clock.now() + 1 == polls
