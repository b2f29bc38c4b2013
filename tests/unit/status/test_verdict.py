"""The verdict of `bgplb status`: every fault is reported first, with exit code 1 and the next step."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import pytest

from fsm.records import (
    Condition,
    EgressPolicySpec,
    GatewayObservation,
    LeaderStatus,
    PoolRecord,
)
from fsm.types import MANUAL, PROBE_UNFIT_AFTER
from orchestrator.cli.status import REFRESH_INTERVAL_S
from orchestrator.cli.status_tables import show
from orchestrator.status.records import Reader
from orchestrator.status.verdict import verdict
from tests.support.cli.fakes import KEYS, POOL, FakeSite
from tests.support.cli.fixtures import Run
from tests.support.cli.stored_site import items, put_pool, status
from tests.support.cli.verdicts import DEAD, UP, confirmed_policy, lines, set_observations


def test_healthy_site_has_verdict_ok(bgplb: Run) -> None:
    result = bgplb("status")
    assert (result.exit_code, result.stdout.splitlines()[0]) == (
        0,
        "OK: 1 of 1 pools served. If gw-a fails, gw-b takes over.",
    )


def test_informational_note_is_printed_in_the_status_and_leaves_the_verdict_ok(
    cli_site: FakeSite, capsys: pytest.CaptureFixture[str]
) -> None:
    found = status(cli_site) | {"notes": ["the disk is 85 % full"]}
    found["verdict"] = verdict(found)
    assert (found["verdict"]["word"], found["verdict"]["reasons"]) == ("OK", [])
    show(found, 0, wide=False)
    assert capsys.readouterr().out.splitlines()[1] == "  note: the disk is 85 % full"


def test_verdict_is_degraded_without_a_standby(bgplb: Run, cli_site: FakeSite) -> None:
    set_observations(cli_site, gw_a=UP, gw_b=DEAD)
    put_pool(cli_site, standby=None)
    said = lines(bgplb)
    assert said[0] == "DEGRADED: gateway gw-b is dead; 1 of 1 pools served. The next failure of gw-a is an outage."
    assert said[1] == "  gateway gw-b is dead: session down, probe failing"


def test_flapping_gateway_does_not_count_as_a_standby(bgplb: Run, cli_site: FakeSite) -> None:
    """The gateway is healthy at the moment, but the leader has seen it flap."""
    set_observations(cli_site, gw_a=UP, gw_b=UP)
    put_pool(cli_site, standby=None)
    cli_site.put(KEYS.spec("Notes", "leader"), LeaderStatus(restless=("gw-b",)))
    said = lines(bgplb)
    assert said[0].startswith("DEGRADED: gateway gw-b is not ready; 1 of 1 pools served. The next failure of gw-a")
    assert said[1] == "  gateway gw-b is not ready: flapping"


@pytest.mark.parametrize("state", ["Stranded", "Held", "ActiveHealthy"])
def test_verdict_is_outage_when_no_gateway_serves_the_pool(bgplb: Run, cli_site: FakeSite, state: str) -> None:
    """This holds even if the pool's state looks healthy, because it is held or the leader has not updated it."""
    set_observations(cli_site, gw_a=DEAD, gw_b=DEAD)
    put_pool(cli_site, state=state, standby=None)
    output = lines(bgplb)
    cause = "all tunnels of edge-1 are down, although the gateways are running"
    assert output[0].startswith(f"OUTAGE: {cause}; 0 of 1 pools served, nobody serves {POOL}.")
    assert "ActiveHealthy" not in "".join(output)


def test_pool_on_a_lossy_gateway_is_degraded(cli_site: FakeSite) -> None:
    set_observations(cli_site, gw_a=GatewayObservation("up", "failing", PROBE_UNFIT_AFTER), gw_b=DEAD)
    assert verdict(status(cli_site))["word"] == "OUTAGE"
    put_pool(cli_site, conditions=(Condition("Makeshift", "NobodyWasReady", "gw-a loses packets"),), standby=None)
    found = verdict(status(cli_site))
    assert (found["word"], found["reasons"][-1]) == ("DEGRADED", f"{POOL}: Makeshift: gw-a loses packets")


def test_held_pool_is_degraded_and_the_verdict_explains_why(bgplb: Run, cli_site: FakeSite) -> None:
    put_pool(cli_site, state="Held", cause="hold by root: fibre work")
    said = lines(bgplb)
    assert said[0].startswith(f"DEGRADED: {POOL} is held; 1 of 1 pools served. No failover of {POOL} until 'bgplb pool")
    assert said[1] == f"  {POOL}: held: hold by root: fibre work"


def test_pool_with_manual_failover_has_verdict_ok(bgplb: Run, cli_site: FakeSite) -> None:
    put_pool(cli_site, standby=None, conditions=(Condition(MANUAL, "ByOrderOnly", "an order moves it"),))
    found = bgplb("status")
    assert found.stdout.startswith(f"OK: 1 of 1 pools served. No failover of {POOL} except by 'bgplb pool move'.\n")
    assert found.exit_code == 0


def test_rejected_manifests_come_first_in_the_verdict(bgplb: Run, cli_site: FakeSite) -> None:
    set_observations(cli_site, gw_a=UP, gw_b=DEAD)
    cli_site.put(KEYS.spec("Notes", "leader"), LeaderStatus(("web.yaml: EIPPool/web: spec.adresses: unknown field",)))
    assert lines(bgplb)[1] == "  web.yaml: EIPPool/web: spec.adresses: unknown field"


def test_status_names_missing_orchestrators_and_etcd_members(
    bgplb: Run, cli_site: FakeSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def silent() -> tuple[str, ...]:
        return ("10.99.0.3:2379",)

    endpoints = ", ".join(f"'http://10.99.0.{number}:2379'" for number in (1, 2, 3))
    (cli_site.folder / "cli.yaml").write_text(f"etcd: {{endpoints: [{endpoints}]}}\n")
    monkeypatch.setattr(cli_site.store, "silent_members", silent)
    cli_site.put(KEYS.spec("Notes", "leader"), LeaderStatus(orchestrators={"orch-1": 0, "orch-2": 1_900_000_000_000}))
    said = lines(bgplb)
    assert said[0].startswith("DEGRADED: etcd 10.99.0.3:2379 does not answer; 1 of 1 pools served.")
    assert said[1:3] == ["  etcd 10.99.0.3:2379 does not answer", "  orchestrator orch-2 is not reporting"]
    assert "orchestrators  1 of 2; orch-2 not reporting; leader orch-1" in said
    assert "etcd           2 of 3; 10.99.0.3:2379 unreachable" in said


def test_verdict_of_stale_data_is_unknown(cli_site: FakeSite) -> None:
    found = status(cli_site, age_ms=63_000)
    assert (verdict(found)["word"], verdict(found)["text"]) == (
        "UNKNOWN",
        "As of 1 min 3 s ago: etcd does not answer; 1 of 1 pools served. If gw-a fails, gw-b takes over.",
    )


def test_status_lists_orphaned_and_unattached_egress_policies(bgplb: Run, cli_site: FakeSite) -> None:
    policy = confirmed_policy(cli_site)
    assert "egress         1 of 1 policies active" in bgplb("status").stdout
    for each in (
        replace(policy, name="team.mail", gateway="old"),
        EgressPolicySpec("team.chat", "x", "lan", "internet"),
    ):
        cli_site.put(KEYS.spec("NetworkEgressPolicy", each.name), each)
    said = "\n".join(lines(bgplb))
    assert "  policy team/mail is Orphaned: NetworkGateway old was deleted" in said
    assert "  policy team/chat is Unattached: no node has the attachment lan of VPC x" in said
    assert "egress         1 of 3 policies active" in said


def test_status_verdict_merges_a_thousand_pools_with_the_same_cause_into_one_reason(cli_site: FakeSite) -> None:
    record = Reader(items(cli_site), KEYS).one(KEYS.machine("pool", POOL), PoolRecord)
    assert record is not None
    for number in range(1000):
        name = f"p-{number:03}"
        cli_site.put(KEYS.machine("pool", name), replace(record, name=name, state="Held", cause="hold by root: work"))
    reasons = verdict(status(cli_site))["reasons"]
    assert len(reasons) == 1 and reasons[0].startswith("p-000, p-001, ") and reasons[0].endswith("hold by root: work")


def test_status_selects_one_pool_and_rejects_an_unknown_one(bgplb: Run) -> None:
    assert bgplb("status", POOL).exit_code == 0
    result = bgplb("status", "nope")
    assert (result.exit_code, result.stderr) == (4, "bgplb: there is no pool 'nope'; known pools: external-ip-pool-1\n")


def test_status_output_fits_80_columns(bgplb: Run) -> None:
    assert max(map(len, bgplb("status").stdout.splitlines())) <= 80


def between_polls(on_stage: FakeSite, monkeypatch: pytest.MonkeyPatch, *steps: Callable[[], None]) -> None:
    """Run the next of these actions each time a polling command sleeps."""
    left, pause = list(steps), on_stage.clock.sleep

    async def sleep(seconds: float) -> None:
        if seconds >= REFRESH_INTERVAL_S and left:
            left.pop(0)()
        await pause(seconds)

    monkeypatch.setattr(on_stage.clock, "sleep", sleep)


def test_status_wait_returns_once_the_verdict_is_ok(
    bgplb: Run, cli_site: FakeSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    def well() -> None:
        set_observations(cli_site, gw_a=UP, gw_b=UP)

    def etcd_is_back() -> None:
        cli_site.store.reachable = True

    well()
    assert bgplb("status", "--wait", "5").exit_code == 0
    set_observations(cli_site, gw_a=UP, gw_b=DEAD)
    late = bgplb("status", "--wait", "5")
    assert (late.exit_code, late.stderr.count("waiting: ")) == (7, 1)
    assert late.stdout.startswith("DEGRADED")
    cli_site.store.reachable = False
    between_polls(cli_site, monkeypatch, etcd_is_back, well)
    done = bgplb("status", "--wait", "60")
    assert (done.exit_code, done.stderr.count("waiting: ")) == (0, 2)
    assert done.stdout.startswith("OK")


def test_status_watch_prints_each_change_once(bgplb: Run, cli_site: FakeSite, monkeypatch: pytest.MonkeyPatch) -> None:
    def stop() -> None:
        raise KeyboardInterrupt

    def nothing() -> None:
        pass

    set_observations(cli_site, gw_a=UP, gw_b=UP)
    steps = (nothing, partial(set_observations, cli_site, gw_a=UP, gw_b=DEAD), nothing, stop)
    between_polls(cli_site, monkeypatch, *steps)
    result = bgplb("status", "--watch")
    assert (result.exit_code, [line.split()[1] for line in result.stdout.splitlines()]) == (0, ["OK:", "DEGRADED:"])
