"""`orchestrator.api` on a fake store, and its page. tests/contract/daemons/test_api.py runs it against a real site."""

import inspect
import re
import subprocess
import sys
from dataclasses import replace

import pytest

from fsm.records import HistoryEntry, PoolRecord
from orchestrator import api
from orchestrator.store.port import Put
from orchestrator.store.schema.records import decode, encode
from tests.support.cli.documents import assert_conforms
from tests.support.cli.fakes import KEYS, NOON_MS, POOL, FakeSite
from tests.support.cli.stored_site import put_pool
from tests.support.repository.pages import read_page

PAGE = read_page("docs/reference/python.md")


@pytest.fixture
def client(cli_site: FakeSite, monkeypatch: pytest.MonkeyPatch) -> api.Client:
    monkeypatch.setattr(api, "Environment", lambda: cli_site.environment)
    return api.Client()


def first_column(section: str) -> list[str]:
    return re.findall(r"(?m)^\| `([^`]+)` \|", PAGE.section(section).text)


def record_hold(fake_site: FakeSite, pool: str = POOL) -> int:
    """Add a transition to a pool's history in one transaction, as the leader does, and return its revision."""
    key = KEYS.machine("pool", pool)
    record = (
        decode(fake_site.server.items[key].value, PoolRecord)
        if key in fake_site.server.items
        else PoolRecord(pool, "Held")
    )
    entry = HistoryEntry(record.seq + 1, "ActiveHealthy", "Held", "HoldWanted", "", {}, 7, "gw-a", None, NOON_MS)
    record = replace(record, seq=entry.seq)
    fake_site.server.commit([Put(key, encode(record)), Put(KEYS.history("pool", pool, entry.seq), encode(entry))])
    return fake_site.server.items[key].mod_revision


def test_python_api_page_lists_exactly_the_exported_names() -> None:
    assert sorted(first_column("Names")) == sorted(api.__all__)


def test_python_api_page_lists_every_method_with_its_parameters() -> None:
    documented = []
    for name, method in vars(api.Client).items():
        if not name.startswith("_"):
            _, *parameters = inspect.signature(method).parameters.values()
            bare = inspect.Signature([each.replace(annotation=each.empty) for each in parameters])
            documented.append(f"{name}{bare}")
    assert first_column("Client methods") == documented


def test_importing_the_api_does_not_load_the_command_line() -> None:
    program = "import sys, orchestrator.api; print({'typer', 'orchestrator.cli'} & set(sys.modules))"
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "set()\n"


@pytest.mark.parametrize("end", ["ActiveHealthy", "Idle", "Held"])
def test_python_api_move_returns_only_when_the_pool_has_settled_on_the_target_gateway(
    client: api.Client, cli_site: FakeSite, monkeypatch: pytest.MonkeyPatch, end
) -> None:
    sleep, began_s = cli_site.clock.sleep, cli_site.clock.now()

    async def progress(seconds: float) -> None:
        await sleep(seconds)
        put_pool(cli_site, owner="gw-b", state=end if cli_site.clock.now() > began_s + 2 else "Draining")

    monkeypatch.setattr(cli_site.clock, "sleep", progress)
    pool = client.move(POOL, to="gw-b", reason="maintenance")
    assert (pool["owner"], pool["state"]) == ("gw-b", end)
    (request,) = cli_site.leader.requests
    assert (request.verb, request.subject, request.target, request.reason) == ("move", POOL, "gw-b", "maintenance")


@pytest.mark.parametrize(
    ("to", "answer", "accepted", "code"),
    [
        ("gw-z", "done", True, api.ExitCode.NOT_FOUND),
        ("gw-b", "it is held", False, api.ExitCode.REFUSED),
        ("gw-b", None, False, api.ExitCode.TIMED_OUT),
        ("gw-b", "accepted, but the pool never moves", True, api.ExitCode.TIMED_OUT),
    ],
)
def test_failed_python_api_move_raises_an_error_with_the_matching_exit_code(
    client: api.Client, cli_site: FakeSite, to, answer, accepted, code
) -> None:
    cli_site.leader.answer, cli_site.leader.accepted = answer, accepted
    with pytest.raises(api.BgplbError) as raised:
        client.move(POOL, to=to, reason="maintenance", timeout_s=1)
    assert raised.value.code == code


def test_history_is_ordered_across_pools_and_can_be_limited_to_one(client: api.Client, cli_site: FakeSite) -> None:
    revisions = [record_hold(cli_site), record_hold(cli_site, "another"), record_hold(cli_site)]
    history = client.history()
    assert_conforms(history, list[api.PoolTransition])
    assert [each["revision"] for each in history[-3:]] == revisions
    assert [each["revision"] for each in client.history("another")] == revisions[1:2]
    assert client.history("unknown") == []


def test_watch_history_yields_each_new_transition_of_a_pool_once(client: api.Client, cli_site: FakeSite) -> None:
    watch = client.watch_history(POOL)
    first, _, second = record_hold(cli_site), record_hold(cli_site, "another"), record_hold(cli_site)
    assert [next(watch)["revision"], next(watch)["revision"]] == [first, second]
    third = record_hold(cli_site)
    assert next(watch)["revision"] == third


def test_watch_history_raises_without_etcd_and_can_resume_from_a_revision(
    client: api.Client, cli_site: FakeSite
) -> None:
    seen, missed = record_hold(cli_site), record_hold(cli_site)
    watch = client.watch_history()
    cli_site.store.reachable = False
    with pytest.raises(api.BgplbError) as raised:
        next(watch)
    assert raised.value.code == api.ExitCode.UNREACHABLE
    cli_site.store.reachable = True
    assert next(client.watch_history(after_revision=seen))["revision"] == missed


def test_python_api_pool_fsm_contains_every_transition_of_a_recorded_history(client: api.Client) -> None:
    steps = {(each["event"], each["from"], each["to"]) for each in client.history()}
    assert steps
    assert steps <= api.POOL_FSM.transitions
    assert set(api.POOL_FSM.states) == set(api.PoolState)


def test_egress_policy_fsm_lists_exactly_its_initial_state_and_transition_targets() -> None:
    table = api.EGRESS_POLICY_FSM
    assert table.states.keys() != api.POOL_FSM.states.keys()
    assert {table.initial, *(destination for _, _, destination in table.transitions)} == table.states.keys()
