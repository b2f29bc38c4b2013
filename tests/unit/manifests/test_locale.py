"""Output in a locale that cannot encode a label."""

import json
import os
import subprocess
import sys
from pathlib import Path

from orchestrator.manifests.example import example_manifests
from tests.support.cli.exposing import expose

ASCII = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}


def test_label_is_escaped_and_json_stays_valid(tmp_path: Path) -> None:
    (tmp_path / "site.yaml").write_text(example_manifests())
    expose(tmp_path, f"443/tcp --to 192.168.1.20 --label Zoë --manifests {tmp_path}")

    def listed(form: str) -> str:
        command = [
            sys.executable,
            "-m",
            "orchestrator.cli.main",
            "expose",
            "list",
            f"--manifests={tmp_path}",
            "-o",
            form,
        ]
        return subprocess.run(command, env=os.environ | ASCII, capture_output=True, text=True, check=False).stdout

    assert "Zo\\xeb" in listed("table")
    assert json.loads(listed("json"))["exposures"][0]["label"] == "Zoë"
