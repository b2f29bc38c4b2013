"""Runs the lab's scenarios and checks their results."""

from dataclasses import replace

from bgplb_lab import scenario_file, scenario_runner, standard
from bgplb_lab.lab import Lab

from tests.support.lab.under_fault import outage_target

SCENARIOS = {
    path.stem: scenario_file.load(path, standard.topology()) for path in sorted(scenario_file.LIBRARY.glob("*.yaml"))
}


def missed_time_bounds(
    found: scenario_file.Scenario, outcome: scenario_runner.Outcome, broken: dict[str, str]
) -> list[tuple[float | None, float]]:
    """The missed time bounds, as baseline and multiple: only a benchmark run fails for them."""
    bfd_ms = None if outcome.baseline_ms is None else outcome.network.bfd_ms(outcome.baseline_ms)
    bounds = {
        "outage_per_floor_max": (bfd_ms, found.expect.outage_per_floor_max),
        "outage_per_detection_max": (found.options.profile.detection_ms, found.expect.outage_per_detection_max),
    }
    return [(measure, bound) for name, (measure, bound) in bounds.items() if broken.pop(name, None) and bound]


def assert_scenario(lab: Lab, found: scenario_file.Scenario) -> None:
    """Play a scenario and assert all its checks."""
    play = scenario_runner.ScenarioRunner(lab, found)
    outcome = play.run()
    broken = {c.name: c.detail for c in scenario_runner.run_checks(found, outcome, play.role_hosts) if not c.ok}
    missed = missed_time_bounds(found, outcome, broken)
    assert broken == {}, f"{broken}: {outcome.owners} {outcome.states} {outcome.counts.outage_ms} ms"
    for measure, bound in missed:
        outage_target(
            replace(outcome.counts, outage_ms=outcome.counts.outage_ms - outcome.network.rtt_ms), measure, bound
        )
