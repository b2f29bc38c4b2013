"""Renders the Helm chart without a cluster."""

import functools
import subprocess
from typing import Any

import yaml

from tests.pinned import pinned
from tests.style.sources import REPOSITORY

CHART = REPOSITORY / "deploy" / "kubernetes" / "chart"
MUTATING = "admissionregistration.k8s.io/v1beta1/MutatingAdmissionPolicy"
"""What the tests' API server has switched on (tests/kubernetes/cluster.py)."""


def helm(*words: str) -> subprocess.CompletedProcess[str]:
    """Run helm and wait for it to exit."""
    return subprocess.run([pinned("helm"), *words], capture_output=True, text=True, timeout=60, check=False)


@functools.cache
def objects(*options: str) -> list[dict[str, Any]]:
    """The objects that the chart installs with these options, except CRDs."""
    done = helm("template", "bgplb", str(CHART), "--namespace=bgplb-system", f"--api-versions={MUTATING}", *options)
    assert done.returncode == 0, done.stderr
    return [each for each in yaml.safe_load_all(done.stdout) if each]
