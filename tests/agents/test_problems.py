"""Which of an agent's problems make it reconcile again."""

import pytest

from orchestrator.agents.node.cluster import INVALID_PODS
from orchestrator.agents.node.egress import ASTRAY, BROKEN_ATTACHMENT
from orchestrator.agents.node.egress_reload import PROBLEM
from orchestrator.agents.problems import ENDPOINT, MEMORY, NARROW, ON_DISK, PORTS, SET_ASIDE, Problems


@pytest.fixture
def problems() -> Problems:
    return Problems(lambda *_, **__: None)


def test_problems_that_only_an_operator_can_fix_cause_no_retry(problems: Problems) -> None:
    for key in (MEMORY, NARROW, PORTS, PROBLEM, BROKEN_ATTACHMENT):
        problems.set(key, "broken")
    for category in (SET_ASIDE, ON_DISK, ENDPOINT, INVALID_PODS, ASTRAY):
        problems.exactly(category, {"web": "broken"})
    assert len(problems.told()) == 10
    assert not problems.pressing


@pytest.mark.parametrize("component", ["kernel", "ports of pods", "endpoint slices", "rejected by BIRD"])
def test_any_other_problem_causes_a_retry_whatever_its_name(problems: Problems, component: str) -> None:
    problems.exactly(component, {"web": "broken"})
    assert problems.pressing
