"""The shipped alert rules and dashboard."""

from typing import Any

import yaml

from tests.support.repository.sources import REPOSITORY

ALERTS, DASHBOARD = (REPOSITORY / "deploy" / "monitoring" / name for name in ("alerts.yaml", "dashboard.json"))
RULES: dict[str, Any] = {rule["alert"]: rule for rule in yaml.safe_load(ALERTS.read_text())["groups"][0]["rules"]}
