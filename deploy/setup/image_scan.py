"""Scans the image's Debian, Python and Go packages for known vulnerabilities with Grype."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from pathlib import Path
from typing import Any, NamedTuple

from pinned import PROGRAMS, make
from steps import SetupError

LIMIT_S = 1800
"""The first run downloads the database."""
PROVIDERS = {"debian": "Debian", "github": "Python"}
"""The sources of advisories that the database must have. Without them, Grype reports a clean image."""
DEFAULTS = {"GRYPE_CHECK_FOR_APP_UPDATE": "false", "GRYPE_DB_REQUIRE_UPDATE_CHECK": "true"}


class Finding(NamedTuple):
    """One vulnerability of one package. It `fails` the audit if it is critical or has a fix."""

    fails: bool
    text: str


def scan(image: Path) -> list[Finding]:
    """Return the findings, the failing ones last. Raises SetupError if the scan proves nothing."""
    if not image.is_file():
        raise SetupError(f"{image} does not exist: run make image")
    command = [shutil.which("grype") or str(make(PROGRAMS["grype"])), f"oci-archive:{image}", "--output=json"]
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, timeout=LIMIT_S, check=False, env=DEFAULTS | os.environ
        )
        report = json.loads(done.stdout)
    except (OSError, subprocess.TimeoutExpired) as problem:
        raise SetupError(f"cannot run Grype: {problem}") from problem
    except ValueError:
        raise SetupError(f"Grype gave no report ({' '.join(done.stderr.split())[-500:]})") from None
    if report["distro"]["name"] != "debian":
        raise SetupError(f"Grype found no Debian system in {image}")
    providers = report["descriptor"]["db"].get("providers") or ()
    if missing := [kind for name, kind in PROVIDERS.items() if name not in providers]:
        raise SetupError(f"Grype's database has no advisories for {' or '.join(missing)} packages")
    return sorted({_finding(match["artifact"], match["vulnerability"]) for match in report["matches"]})


def _finding(package: dict[str, Any], found: dict[str, Any]) -> Finding:
    fixed, severity = ", ".join(found["fix"]["versions"]), found.get("severity", "unknown").lower()
    remedy = f"fixed in {fixed}" if fixed else "no fix yet"
    text = f"{package['name']} {package['version']}: {found['id']} ({severity}); {remedy}"
    return Finding(bool(fixed) or severity == "critical", text)
