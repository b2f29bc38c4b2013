"""Which of an agent's problems make it reconcile again."""

import pytest

from orchestrator.agent.problems import (
    ENDPOINT,
    FABRIC_MTU,
    PORTS,
    REJECTED,
    REJECTED_ON_DISK,
    STORE_IDENTITY,
    Problems,
)
from orchestrator.egress.controller import BROKEN_ATTACHMENT, INVALID_TENANTS
from orchestrator.egress.reload import PROBLEM
from orchestrator.gateway.cluster import INVALID_PODS


@pytest.fixture
def problems() -> Problems:
    return Problems(lambda *_, **__: None)


def test_agent_does_not_retry_problems_that_only_an_operator_can_fix(problems: Problems) -> None:
    for key in (STORE_IDENTITY, FABRIC_MTU, PORTS, PROBLEM, BROKEN_ATTACHMENT):
        problems.set(key, "broken")
    for category in (REJECTED, REJECTED_ON_DISK, ENDPOINT, INVALID_PODS, INVALID_TENANTS):
        problems.replace_all(category, {"web": "broken"})
    assert len(problems.messages()) == 10
    assert not problems.has_retryable


@pytest.mark.parametrize("component", ["kernel", "ports of pods", "endpoint slices", "rejected by BIRD"])
def test_agent_problems_are_retryable_by_default_whatever_the_component_name(
    problems: Problems, component: str
) -> None:
    problems.replace_all(component, {"web": "broken"})
    assert problems.has_retryable
