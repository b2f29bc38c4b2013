"""`bgplb store` gives a rejected store a generation that daemons accept, and epochs above all earlier ones."""

from fsm.records import AgentRecord
from orchestrator.store.identity.generation import Meta
from orchestrator.store.port import Put
from orchestrator.store.schema.records import decode, encode
from tests.support.cli.fakes import KEYS, FakeSite
from tests.support.cli.fixtures import Run

REFUSAL = "the store went back to revision 5"


def refuse(fake_site: FakeSite, *who: tuple[str, str], highest: int = 0, generation: str = "old") -> None:
    for role, name in who:
        record = AgentRecord(name, role, "i", "1", generation=generation, refuses=REFUSAL, highest_epoch=highest)
        fake_site.put(KEYS.agent(role, name), record)


def meta(fake_site: FakeSite) -> Meta:
    return decode(fake_site.server.items[KEYS.meta].value, Meta)


def counter(fake_site: FakeSite) -> int:
    return int(fake_site.server.items[KEYS.epoch_counter].value)


def rejoin_when_accepted(fake_site: FakeSite) -> None:
    """Make the fake daemons check the store again at each clock tick."""
    sleep = fake_site.clock.sleep

    async def and_look(seconds: float) -> None:
        await sleep(seconds)
        if KEYS.meta in fake_site.server.items:
            for key, kv in list(fake_site.server.items.items()):
                if key.startswith(KEYS.agents_prefix):
                    record = decode(kv.value, AgentRecord)
                    if record.generation in meta(fake_site).accepts:
                        fake_site.put(key, AgentRecord(record.name, record.role, "i", "1", generation="new"))

    fake_site.clock.sleep = and_look  # type: ignore[method-assign]


def test_store_accept_raises_the_epoch_counter_and_lists_old_generations(bgplb: Run, cli_site: FakeSite) -> None:
    cli_site.put(KEYS.meta, Meta("present", accepts=("ancient",)))
    cli_site.put(KEYS.epoch_counter, encode(7))
    refuse(cli_site, ("edge", "edge-1"), highest=12)
    refuse(cli_site, ("node", "gw-a"), ("orchestrator", "orch-1"), generation="older")
    rejoin_when_accepted(cli_site)
    result = bgplb("store", "accept")
    assert result.exit_code == 0, result.stderr
    assert "edge edge-1: highest epoch 12" in result.stdout
    assert "the next epoch is 13" in result.stdout
    assert "all registered daemons have accepted it" in result.stdout
    assert counter(cli_site) == 12
    assert meta(cli_site).accepts == ("ancient", "old", "older", "present")
    assert meta(cli_site).generation not in meta(cli_site).accepts


def test_store_accept_never_lowers_the_epoch_counter(bgplb: Run, cli_site: FakeSite) -> None:
    cli_site.put(KEYS.epoch_counter, encode(40))
    refuse(cli_site, ("edge", "edge-1"), highest=12)
    rejoin_when_accepted(cli_site)
    assert bgplb("store", "accept").exit_code == 0
    assert counter(cli_site) == 40


def test_store_accept_waits_for_every_edge_and_names_a_missing_one(bgplb: Run, cli_site: FakeSite) -> None:
    refuse(cli_site, ("edge", "edge-1"), highest=12)
    rejoin_when_accepted(cli_site)
    began = cli_site.clock.now()
    result = bgplb("store", "accept", "--edge", "edge-2")
    assert result.exit_code == 6
    assert "edge-2" in result.stderr
    assert "--without" in result.stderr
    assert cli_site.clock.now() - began >= 10
    assert KEYS.meta not in cli_site.server.items
    assert bgplb("store", "accept", "--edge", "edge-2", "--without", "edge-2").exit_code == 0


def test_store_accept_ignores_edge_registrations_from_the_backup(bgplb: Run, cli_site: FakeSite) -> None:
    """Its registration is in the backup, and its lease lives for one more term though nobody renews it."""
    server, clock = cli_site.server, cli_site.clock
    server.leases[7] = 3, clock.now() + 3
    server.commit([Put(KEYS.agent("edge", "edge-1"), encode(AgentRecord("edge-1", "edge", "i", "1")), lease=7)])
    refuse(cli_site, ("node", "gw-a"))
    sleep = clock.sleep

    async def and_expire(seconds: float) -> None:
        await sleep(seconds)
        if 7 in server.leases and clock.now() >= server.leases[7][1]:
            server.end_lease(7)

    clock.sleep = and_expire  # type: ignore[method-assign]
    result = bgplb("store", "accept")
    assert (result.exit_code, "the highest epoch of edge-1 is not known" in result.stderr) == (6, True)
    assert KEYS.meta not in server.items


def test_store_accept_changes_nothing_if_no_daemon_rejects_the_store(bgplb: Run, cli_site: FakeSite) -> None:
    before = dict(cli_site.server.items)
    result = bgplb("store", "accept")
    assert (result.exit_code, "no daemon refuses" in result.stderr) == (6, True)
    kept = {key: kv for key, kv in cli_site.server.items.items() if not key.startswith(KEYS.heartbeats_prefix)}
    assert kept == {key: kv for key, kv in before.items() if not key.startswith(KEYS.heartbeats_prefix)}


def test_empty_store_is_not_accepted_without_an_edge_report(bgplb: Run, cli_site: FakeSite) -> None:
    cli_site.server.wipe()
    refuse(cli_site, ("node", "gw-a"))
    result = bgplb("store", "accept")
    assert (result.exit_code, "no edge has reported" in result.stderr) == (6, True)
    assert KEYS.meta not in cli_site.server.items


def test_store_accept_names_daemons_that_still_refuse(bgplb: Run, cli_site: FakeSite) -> None:
    refuse(cli_site, ("edge", "edge-1"), highest=12)
    result = bgplb("store", "accept")
    assert (result.exit_code, "still refused by edge edge-1" in result.stderr) == (7, True)


def test_store_init_works_only_on_an_unused_store(bgplb: Run, cli_site: FakeSite) -> None:
    refuse(cli_site, ("node", "gw-a"))
    refused = bgplb("store", "init")
    assert (refused.exit_code, "node gw-a" in refused.stderr, "accept" in refused.stderr) == (6, True, True)
    cli_site.server.wipe()
    first = bgplb("store", "init")
    assert (first.exit_code, meta(cli_site).generation in first.stdout, counter(cli_site)) == (0, True, 0)
    assert bgplb("store", "init").exit_code == 6


def test_status_shows_the_generation_and_daemons_that_reject_the_store(bgplb: Run, cli_site: FakeSite) -> None:
    cli_site.put(KEYS.meta, Meta("present"))
    refuse(cli_site, ("edge", "edge-1"), ("orchestrator", "orch-2"))
    shown = bgplb("status").stdout
    assert f"edge edge-1 rejects this store: {REFUSAL}" in shown
    assert f"orchestrator orch-2 rejects this store: {REFUSAL}" in shown
    assert '"generation": "present"' in bgplb("status", "-o", "json").stdout
