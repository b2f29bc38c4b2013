"""`kubectl bgplb`: kubectl finds the plugin and passes its arguments on."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.pinned import pinned

pytestmark = pytest.mark.slow


def kubectl(*words: str) -> subprocess.CompletedProcess[str]:
    """Run kubectl with our commands on the PATH."""
    place = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    return subprocess.run(
        [pinned("kubectl"), *words], env=os.environ | place, capture_output=True, text=True, timeout=60
    )


def test_kubectl_plugin_runs_bgplb_commands(tmp_path: Path) -> None:
    done = kubectl("bgplb", "version")
    assert done.stdout.startswith("bgplb "), done.stderr
    (tmp_path / "pool.yaml").write_text("kind: Pool\n")
    done = kubectl("bgplb", "manifests", "check", str(tmp_path))
    assert done.returncode == 3, "our own exit code"
    assert "pool.yaml" in done.stderr + done.stdout
