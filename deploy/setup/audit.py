"""Look for known vulnerabilities in the locked Python packages with pip-audit, and in the image with Grype.

    python deploy/setup/audit.py [--image FILE] [--patches] [OPTION OF PIP-AUDIT...]

Each package in requirements.lock is looked up at its exact version. Other options are passed to pip-audit, for example
for another database: `--vulnerability-service osv --osv-url URL`. Grype takes its settings from GRYPE_* variables.

Exit codes: 0 passed; 1 a package is vulnerable, or a pin is outdated; 8 something could not be checked.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parent))

import image_scan
import patch_releases
from steps import SetupError

ROOT = Path(__file__).resolve().parents[2]
LOCK = ROOT / "requirements.lock"
SHIPPED_LOCK = ROOT / "requirements-run.lock"
LIMIT_S = 60
NOT_CHECKED = 8
MAX_LISTED = 5
"""Maximum number of unchecked packages to list by name."""


def run_pip_audit(lock: Path, options: list[str]) -> tuple[dict[str, Any] | None, str]:
    """Run pip-audit and return (report, ""), or (None, reason) if it produced none."""
    command = [
        *(sys.executable, "-m", "pip_audit", "--requirement", str(lock), "--no-deps", "--disable-pip"),
        *("--progress-spinner", "off", "--format", "json", "--timeout", "10", *options),
    ]
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S, check=False, cwd=ROOT)
    except subprocess.TimeoutExpired:
        return None, f"no answer within {LIMIT_S} s"
    try:
        document = json.loads(done.stdout)
    except ValueError:
        lines = done.stderr.strip().splitlines() or [f"pip-audit exited with {done.returncode}"]
        return None, lines[-1]
    return document, ""


def format_vulnerabilities(packages: list[dict[str, Any]]) -> list[str]:
    """One line per vulnerability: package, version, identifiers and fixed versions."""
    lines = []
    for package in packages:
        for found in package.get("vulns", []):
            names = ", ".join([found["id"], *found["aliases"]])
            fixed = ", ".join(found["fix_versions"]) or "none yet"
            lines.append(f"{package['name']} {package['version']}: {names}; fixed in {fixed}")
    return lines


def audit_lock(options: list[str], lock: Path) -> int:
    """Check the lock file, print the findings and return the exit code."""
    document, why = run_pip_audit(lock, options)
    if document is None:
        print(f"audit: not checked: pip-audit gave no report ({why})")
        return NOT_CHECKED
    packages = document["dependencies"]
    skipped = [package["name"] for package in packages if "skip_reason" in package]
    checked = len(packages) - len(skipped)
    if not checked:
        print(f"audit: not checked: the database knows none of the {len(packages)} packages")
        return NOT_CHECKED
    lines = format_vulnerabilities(packages)
    for line in lines:
        print(f"audit: {line}", file=sys.stderr)
    if skipped:
        more = f" and {len(skipped) - MAX_LISTED} more" if len(skipped) > MAX_LISTED else ""
        print(f"audit: not in the database, so not checked: {', '.join(skipped[:MAX_LISTED])}{more}")
    print(f"audit: {checked} packages checked, {len(lines) or 'no'} known vulnerabilities")
    return 1 if lines else 0


def audit_image(image: Path) -> int:
    """Scan the image, print the findings and return the exit code."""
    try:
        findings = image_scan.scan(image)
    except SetupError as problem:
        print(f"audit: image: not checked: {problem}")
        return NOT_CHECKED
    for finding in findings:
        print(f"audit: image: {finding.text}", file=sys.stderr if finding.fails else sys.stdout)
    failing = sum(finding.fails for finding in findings)
    print(f"audit: image: {len(findings)} known vulnerabilities, of which {failing} are critical or have a fix")
    return 1 if failing else 0


def audit_patch_releases() -> int:
    """Compare the pins with their newest patch releases, print the findings and return the exit code."""
    try:
        outdated = [
            *patch_releases.outdated_go(patch_releases.go_pins()),
            *patch_releases.outdated_interpreter(),
            *patch_releases.outdated_python(SHIPPED_LOCK),
        ]
    except SetupError as problem:
        print(f"audit: patch releases: not checked: {problem}")
        return NOT_CHECKED
    for pin, newest in outdated:
        print(f"audit: {os.path.relpath(pin.file, ROOT)}: {pin.name} {pin.version}: {newest} is out", file=sys.stderr)
    print(f"audit: {len(outdated) or 'no'} pins have a newer patch release")
    return 1 if outdated else 0


def main(options: list[str], lock: Path = LOCK) -> int:
    """Run the audits, and return the highest exit code."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter, allow_abbrev=False
    )
    parser.add_argument("--image", metavar="FILE", type=Path, help="also scan this archive from `make image`")
    parser.add_argument("--patches", action="store_true", help="also look for newer patch releases of pinned parts")
    arguments, others = parser.parse_known_args(options)
    return max(
        audit_lock(others, lock),
        audit_image(arguments.image) if arguments.image else 0,
        audit_patch_releases() if arguments.patches else 0,
    )


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
