"""The separation of tenants, in the guest kernel on virtual time. Each case has one lab."""

import pytest

from tests.e2e.send_egress import separation
from tests.e2e.send_egress.tenant_site import outcomes

WITHIN_S = 1500.0
pytestmark = [pytest.mark.root, pytest.mark.timeout(WITHIN_S + 60)]


@pytest.mark.parametrize(
    "scenarios",
    [
        pytest.param(separation.SCENARIOS, id="separation"),
        pytest.param([separation.churn], id="50 rounds of churn", marks=pytest.mark.chaos),
    ],
)
def test_every_scenario_holds(scenarios, tmp_path):
    names = [each.__name__ for each in scenarios]
    assert outcomes(separation, names, tmp_path, WITHIN_S) == dict.fromkeys(names, "")
