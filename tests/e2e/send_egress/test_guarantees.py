"""Tenants' path probes and limits, in the guest kernel on virtual time. Each case has one lab."""

import pytest

from tests.e2e.send_egress import field_reports, path_faults
from tests.e2e.send_egress.tenant_site import outcomes

WITHIN_S = 1500.0
pytestmark = [pytest.mark.root, pytest.mark.timeout(WITHIN_S + 60)]


@pytest.mark.parametrize(
    ("module", "scenarios"),
    [
        pytest.param(path_faults, path_faults.SCENARIOS, id="path faults and limits"),
        pytest.param(field_reports, field_reports.SCENARIOS, id="other projects' reports", marks=pytest.mark.chaos),
    ],
)
def test_every_scenario_holds(module, scenarios, tmp_path):
    names = [each.__name__ for each in scenarios]
    assert outcomes(module, names, tmp_path, WITHIN_S) == dict.fromkeys(names, "")
