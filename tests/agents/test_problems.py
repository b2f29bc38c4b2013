"""Which of an agent's problems make it reconcile again."""

import pytest

from orchestrator.agents.node.cluster import INVALID_PODS
from orchestrator.agents.node.egress import BROKEN_ATTACHMENT, INVALID_TENANTS
from orchestrator.agents.node.egress_reload import PROBLEM
from orchestrator.agents.problems import (
    ENDPOINT,
    FABRIC_MTU,
    PORTS,
    REJECTED,
    REJECTED_ON_DISK,
    STORE_IDENTITY,
    Problems,
)


@pytest.fixture
def problems() -> Problems:
    return Problems(lambda *_, **__: None)


def test_problems_that_only_an_operator_can_fix_cause_no_retry(problems: Problems) -> None:
    for key in (STORE_IDENTITY, FABRIC_MTU, PORTS, PROBLEM, BROKEN_ATTACHMENT):
        problems.set(key, "broken")
    for category in (REJECTED, REJECTED_ON_DISK, ENDPOINT, INVALID_PODS, INVALID_TENANTS):
        problems.replace_all(category, {"web": "broken"})
    assert len(problems.messages()) == 10
    assert not problems.has_retryable


@pytest.mark.parametrize("component", ["kernel", "ports of pods", "endpoint slices", "rejected by BIRD"])
def test_any_other_problem_causes_a_retry_whatever_its_name(problems: Problems, component: str) -> None:
    problems.replace_all(component, {"web": "broken"})
    assert problems.has_retryable
