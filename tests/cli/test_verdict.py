"""The verdict of `bgplb status`: in every bad situation it says so first, with exit code 1, and what comes next."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import pytest

from fsm.policy.view import route_id
from fsm.records import (
    Attachment,
    Condition,
    EdgeReport,
    EgressPolicySpec,
    EgressReport,
    GatewayWitness,
    NetworkGatewaySpec,
    Notes,
    PolicyTransition,
    PoolRecord,
    TenantPlace,
    WayOut,
)
from fsm.types import MANUAL, PROBE_UNFIT_AFTER
from orchestrator.cli.status import AGAIN_S
from orchestrator.cli.status_tables import show
from orchestrator.status.records import Reader
from orchestrator.status.verdict import verdict
from tests.cli.conftest import Run
from tests.cli.stand_ins import KEYS, POOL, Stage
from tests.cli.test_view import items, put_pool, status

UP = GatewayWitness("up", "passing", settled=True, full_size="passing", new_connections="passing")
DEAD = GatewayWitness("down", "failing", PROBE_UNFIT_AFTER)


def seen(on_stage: Stage, **gateways: GatewayWitness) -> None:
    """What the edge sees of gw-a and gw-b."""
    words = {name.replace("_", "-"): word for name, word in gateways.items()}
    on_stage.put(KEYS.observed_base("edge", "edge-1"), EdgeReport("i", words, "up", 7))


def lines(bgplb: Run, *words: str) -> list[str]:
    """The output, for a situation that is not well."""
    result = bgplb("status", *words)
    assert result.exit_code == 1
    return result.stdout.splitlines()


def test_all_is_well(bgplb: Run) -> None:
    result = bgplb("status")
    assert (result.exit_code, result.stdout.splitlines()[0]) == (
        0,
        "OK: 1 of 1 pools served. If gw-a fails, gw-b takes over.",
    )


def test_a_note_is_shown_and_leaves_the_verdict_ok(on_stage: Stage, capsys: pytest.CaptureFixture[str]) -> None:
    found = status(on_stage) | {"notes": ["the disk is 85 % full"]}
    found["verdict"] = verdict(found)
    assert (found["verdict"]["word"], found["verdict"]["reasons"]) == ("OK", [])
    show(found, 0, wide=False)
    assert capsys.readouterr().out.splitlines()[1] == "  note: the disk is 85 % full"


def test_the_last_standby_is_gone(bgplb: Run, on_stage: Stage) -> None:
    seen(on_stage, gw_a=UP, gw_b=DEAD)
    put_pool(on_stage, standby=None)
    said = lines(bgplb)
    assert said[0] == "DEGRADED: gateway gw-b is dead; 1 of 1 pools served. The next failure of gw-a is an outage."
    assert said[1] == "  gateway gw-b is dead: session down, probe failing"


def test_a_standby_that_comes_and_goes_is_none(bgplb: Run, on_stage: Stage) -> None:
    """It looks well just now, and the leader, which has seen it change, takes it for no standby."""
    seen(on_stage, gw_a=UP, gw_b=UP)
    put_pool(on_stage, standby=None)
    on_stage.put(KEYS.spec("Notes", "leader"), Notes(restless=("gw-b",)))
    said = lines(bgplb)
    assert said[0].startswith("DEGRADED: gateway gw-b is not ready; 1 of 1 pools served. The next failure of gw-a")
    assert said[1] == "  gateway gw-b is not ready: flapping"


@pytest.mark.parametrize("state", ["Stranded", "Held", "ActiveHealthy"])
def test_nobody_serves_the_pool(bgplb: Run, on_stage: Stage, state: str) -> None:
    """Also where its state sounds well: it is held, or the leader has not written yet."""
    seen(on_stage, gw_a=DEAD, gw_b=DEAD)
    put_pool(on_stage, state=state, standby=None)
    output = lines(bgplb)
    assert output[0].startswith(f"OUTAGE: gateway gw-a is dead; 0 of 1 pools served, nobody serves {POOL}.")
    assert "ActiveHealthy" not in "".join(output)


def test_a_lame_gateway_is_better_than_none(on_stage: Stage) -> None:
    seen(on_stage, gw_a=GatewayWitness("up", "failing", PROBE_UNFIT_AFTER), gw_b=DEAD)
    assert verdict(status(on_stage))["word"] == "OUTAGE"
    put_pool(on_stage, conditions=(Condition("Makeshift", "NobodyWasReady", "gw-a loses packets"),), standby=None)
    found = verdict(status(on_stage))
    assert (found["word"], found["reasons"][-1]) == ("DEGRADED", f"{POOL}: Makeshift: gw-a loses packets")


def test_a_held_pool_is_not_well_and_says_what_that_means(bgplb: Run, on_stage: Stage) -> None:
    put_pool(on_stage, state="Held", cause="hold by root: fibre work")
    said = lines(bgplb)
    assert said[0].startswith(f"DEGRADED: {POOL} is held; 1 of 1 pools served. No failover of {POOL} until 'bgplb pool")
    assert said[1] == f"  {POOL}: held: hold by root: fibre work"


def test_a_pool_that_only_people_move_is_well(bgplb: Run, on_stage: Stage) -> None:
    put_pool(on_stage, standby=None, conditions=(Condition(MANUAL, "ByOrderOnly", "an order moves it"),))
    found = bgplb("status")
    assert found.stdout.startswith(f"OK: 1 of 1 pools served. No failover of {POOL} except by 'bgplb pool move'.\n")
    assert found.exit_code == 0


def test_what_the_leader_refuses_comes_first(bgplb: Run, on_stage: Stage) -> None:
    seen(on_stage, gw_a=UP, gw_b=DEAD)
    on_stage.put(KEYS.spec("Notes", "leader"), Notes(("web.yaml: EIPPool/web: spec.adresses: unknown field",)))
    assert lines(bgplb)[1] == "  web.yaml: EIPPool/web: spec.adresses: unknown field"


def test_members_that_are_gone_are_named(bgplb: Run, on_stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    async def silent() -> tuple[str, ...]:
        return ("10.99.0.3:2379",)

    endpoints = ", ".join(f"'http://10.99.0.{number}:2379'" for number in (1, 2, 3))
    (on_stage.folder / "cli.yaml").write_text(f"etcd: {{endpoints: [{endpoints}]}}\n")
    monkeypatch.setattr(on_stage.store, "silent_members", silent)
    on_stage.put(KEYS.spec("Notes", "leader"), Notes(orchestrators={"orch-1": 0, "orch-2": 1_900_000_000_000}))
    said = lines(bgplb)
    assert said[0].startswith("DEGRADED: etcd 10.99.0.3:2379 does not answer; 1 of 1 pools served.")
    assert said[1:3] == ["  etcd 10.99.0.3:2379 does not answer", "  orchestrator orch-2 is not reporting"]
    assert "orchestrators  1 of 2; orch-2 not reporting; leader orch-1" in said
    assert "etcd           2 of 3; 10.99.0.3:2379 unreachable" in said


def test_an_old_copy_is_never_called_well(on_stage: Stage) -> None:
    found = status(on_stage, age_ms=63_000)
    assert (verdict(found)["word"], verdict(found)["text"]) == (
        "UNKNOWN",
        "As of 1 min 3 s ago: 1 of 1 pools served. If gw-a fails, gw-b takes over.",
    )


def confirmed_policy(stage: Stage) -> EgressPolicySpec:
    gateway = NetworkGatewaySpec("internet", POOL, "2001:db8:a1::/48", ("100.64.0.0/18",))
    entry = PolicyTransition(1, "Installing", "ActiveHealthy", "RouteConfirmed", "", 1, gateway.name, POOL)
    policy = EgressPolicySpec("team.web", "vpc-1", "lan", gateway.name, {"node-1": TenantPlace(0, "2001:db8:c1::")})
    policy = replace(policy, state=entry.to_state, pool=POOL, history=(entry,))
    route = route_id(policy.name, WayOut("vpc-1", "lan", gateway.locator, ("100.64.0.1/32",)))
    report = EgressReport((Attachment("vpc-1", "lan", "2001:db8:c1::", route),))
    stage.put(KEYS.spec("NetworkGateway", gateway.name), gateway)
    stage.put(KEYS.spec("NetworkEgressPolicy", policy.name), policy)
    stage.put(KEYS.observed("node", "node-1", "egress", "node"), report)
    return policy


def test_policies_without_a_confirmed_route_are_named(bgplb: Run, on_stage: Stage) -> None:
    policy = confirmed_policy(on_stage)
    assert "egress         1 of 1 policies active" in bgplb("status").stdout
    for each in (
        replace(policy, name="team.mail", gateway="old"),
        EgressPolicySpec("team.chat", "x", "lan", "internet"),
    ):
        on_stage.put(KEYS.spec("NetworkEgressPolicy", each.name), each)
    said = "\n".join(lines(bgplb))
    assert "  policy team/mail is Orphaned: NetworkGateway old was deleted" in said
    assert "  policy team/chat is Unattached: no node has the attachment lan of VPC x" in said
    assert "egress         1 of 3 policies active" in said


def test_a_thousand_pools_with_one_cause_are_one_reason(on_stage: Stage) -> None:
    record = Reader(items(on_stage), KEYS).one(KEYS.machine("pool", POOL), PoolRecord)
    assert record is not None
    for number in range(1000):
        name = f"p-{number:03}"
        on_stage.put(KEYS.machine("pool", name), replace(record, name=name, state="Held", cause="hold by root: work"))
    reasons = verdict(status(on_stage))["reasons"]
    assert len(reasons) == 1 and reasons[0].startswith("p-000, p-001, ") and reasons[0].endswith("hold by root: work")


def test_one_pool_and_who_serves_it(bgplb: Run) -> None:
    assert bgplb("status", POOL).exit_code == 0
    result = bgplb("status", "nope")
    assert (result.exit_code, result.stderr) == (4, "bgplb: there is no pool 'nope'; 'bgplb status' lists all\n")


def test_the_rows_fit_into_80_columns(bgplb: Run) -> None:
    assert max(map(len, bgplb("status").stdout.splitlines())) <= 80


def at_each_pause(on_stage: Stage, monkeypatch: pytest.MonkeyPatch, *steps: Callable[[], None]) -> None:
    """Between two looks of a command that looks again and again, the next of these happens."""
    left, pause = list(steps), on_stage.clock.sleep

    async def sleep(seconds: float) -> None:
        if seconds >= AGAIN_S and left:
            left.pop(0)()
        await pause(seconds)

    monkeypatch.setattr(on_stage.clock, "sleep", sleep)


def test_waiting_for_all_to_be_well(bgplb: Run, on_stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    def well() -> None:
        seen(on_stage, gw_a=UP, gw_b=UP)

    def etcd_is_back() -> None:
        on_stage.store.reachable = True

    well()
    assert bgplb("status", "--wait", "5").exit_code == 0
    seen(on_stage, gw_a=UP, gw_b=DEAD)
    late = bgplb("status", "--wait", "5")
    assert (late.exit_code, late.stderr.count("waiting: ")) == (7, 1)
    assert late.stdout.startswith("DEGRADED")
    on_stage.store.reachable = False
    at_each_pause(on_stage, monkeypatch, etcd_is_back, well)
    done = bgplb("status", "--wait", "60")
    assert (done.exit_code, done.stderr.count("waiting: ")) == (0, 2)
    assert done.stdout.startswith("OK")


def test_watching_tells_each_change_once(bgplb: Run, on_stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    def stop() -> None:
        raise KeyboardInterrupt

    def nothing() -> None:
        pass

    seen(on_stage, gw_a=UP, gw_b=UP)
    steps = (nothing, partial(seen, on_stage, gw_a=UP, gw_b=DEAD), nothing, stop)
    at_each_pause(on_stage, monkeypatch, *steps)
    told = bgplb("status", "--watch")
    assert (told.exit_code, [line.split()[1] for line in told.stdout.splitlines()]) == (0, ["OK:", "DEGRADED:"])
