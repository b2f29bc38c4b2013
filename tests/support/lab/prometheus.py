"""A real Prometheus on a lab host. By default it has our rules, and scrapes the edge agent twice a second."""

import json
from functools import partial
from pathlib import Path

import yaml
from bgplb_lab import control
from bgplb_lab.errors import LabError
from bgplb_lab.lab import Lab

from tests.support.monitoring_files import ALERTS
from tests.support.pinned import pinned

ASK = "import sys, urllib.request as u; print(u.urlopen(sys.argv[1] + u.quote(sys.argv[2])).read().decode())"
SEEN_S = 20.0
EDGE_JOB = {
    "rule_files": [str(ALERTS)],
    "scrape_configs": [{"job_name": "bgplb-edge", "static_configs": [{"targets": ["127.0.0.1:9178"]}]}],
}


class Prometheus:
    """Starts at once as a service of a lab host, so it cannot outlive the lab. Skips if it is unavailable."""

    def __init__(self, lab: Lab, machine: str, folder: Path, jobs: dict = EDGE_JOB) -> None:
        self._lab, self._machine = lab, machine
        program = pinned("prometheus")
        config = {"global": {"scrape_interval": "500ms", "evaluation_interval": "500ms"}, **jobs}
        (folder / "prometheus.yaml").write_text(yaml.safe_dump(config))
        files = [f"--config.file={folder}/prometheus.yaml", f"--storage.tsdb.path={folder}/data"]
        argv = [program, *files, "--web.listen-address=127.0.0.1:9090"]
        lab.command(machine, {"cmd": "add", "service": {"name": "prometheus", "argv": argv, "restart_after_s": None}})

    def found(self, expression: str) -> dict[str, float] | None:
        """Values by gateway or alert; None while there is none."""
        url = "http://127.0.0.1:9090/api/v1/query?query="
        try:
            answer = json.loads(self._lab.run_on(self._machine, self._lab.programs.python, "-c", ASK, url, expression))
        except LabError as error:
            if "Connection refused" in str(error) or "503" in str(error):
                return None  # it has just been started
            raise
        series = [(each["metric"], float(each["value"][1])) for each in answer["data"]["result"]]
        return {metric.get("gateway") or metric.get("alertname", ""): value for metric, value in series} or None

    def wait(self, expression: str, within_s: float = SEEN_S) -> dict[str, float]:
        """Wait until the query has a result, and return it. Raises TimedOut."""
        return control.wait_for(f"Prometheus to see {expression}", partial(self.found, expression), within_s, 1)

    def stop(self) -> None:
        """Stop Prometheus."""
        self._lab.command(self._machine, {"cmd": "kill", "name": "prometheus", "hold": True})
