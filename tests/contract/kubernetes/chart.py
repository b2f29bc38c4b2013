"""Renders the Helm chart without a cluster."""

import functools
import json
import subprocess
from copy import deepcopy
from typing import Any

import yaml

from tests.support.pinned import pinned
from tests.support.repository.pages import read_page
from tests.support.repository.sources import REPOSITORY

CHART = REPOSITORY / "deploy" / "kubernetes" / "chart"
MUTATING = "admissionregistration.k8s.io/v1beta1/MutatingAdmissionPolicy"
"""What the tests' API server has switched on (tests/support/kubernetes/cluster.py)."""
(EXAMPLE,) = read_page("docs/guides/egress-kubernetes.md").section("Gateways and compute nodes in pods").blocks("yaml")
VALUES = yaml.safe_load(EXAMPLE) | {"server": "203.0.113.10", "uninstallHooks": True}
ABSENT = object()
SERVER = "server=203.0.113.10"
ALL_PODS = (
    f"{SERVER},uninstallHooks=true,outboundServices.enabled=true,compute.enabled=true,"
    "compute.config.egress.interface=eth1,compute.config.egress.router=2001:db8::1,"
    "compute.config.egress.segments=2001:db8:5000::/36"
)


def helm(*words: str) -> subprocess.CompletedProcess[str]:
    """Run helm and wait for it to exit."""
    return subprocess.run([pinned("helm"), *words], capture_output=True, text=True, timeout=60, check=False)


@functools.cache
def objects(*options: str) -> list[dict[str, Any]]:
    """The objects that the chart installs with these options, except CRDs."""
    done = helm("template", "bgplb", str(CHART), "--namespace=bgplb-system", f"--api-versions={MUTATING}", *options)
    assert done.returncode == 0, done.stderr
    return [each for each in yaml.safe_load_all(done.stdout) if each]


def option(changes: dict[str, Any]) -> str:
    """The manual's values, with changes by path."""
    values = deepcopy(VALUES)
    for path, value in changes.items():
        *parents, last = path.split("/")
        mapping = values
        for parent in parents:
            mapping = mapping[parent]
        mapping.pop(last) if value is ABSENT else mapping.update({last: value})
    return f"--set-json={json.dumps(values)}"
