"""Check the locked Python packages for known vulnerabilities with pip-audit.

    python deploy/setup/audit.py [OPTION OF PIP-AUDIT...]

Each package in requirements.lock is looked up at its exact version. Options are passed to pip-audit, for example for
another database: `--vulnerability-service osv --osv-url URL`.

Exit codes: 0 no known vulnerability; 1 a package is vulnerable; 8 no package could be checked.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
LOCK = ROOT / "requirements.lock"
LIMIT_S = 60
NOT_CHECKED = 8
NAMED = 5
"""Maximum number of unchecked packages to list by name."""


def ask(lock: Path, options: list[str]) -> tuple[dict[str, Any] | None, str]:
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


def vulnerable(packages: list[dict[str, Any]]) -> list[str]:
    """One line per vulnerability: package, version, identifiers and fixed versions."""
    lines = []
    for package in packages:
        for found in package.get("vulns", []):
            names = ", ".join([found["id"], *found["aliases"]])
            fixed = ", ".join(found["fix_versions"]) or "none yet"
            lines.append(f"{package['name']} {package['version']}: {names}; fixed in {fixed}")
    return lines


def main(options: list[str], lock: Path = LOCK) -> int:
    """Run the audit, print the findings and return the exit code."""
    document, why = ask(lock, options)
    if document is None:
        print(f"audit: not checked: pip-audit gave no report ({why})")
        return NOT_CHECKED
    packages = document["dependencies"]
    skipped = [package["name"] for package in packages if "skip_reason" in package]
    checked = len(packages) - len(skipped)
    if not checked:
        print(f"audit: not checked: the database knows none of the {len(packages)} packages")
        return NOT_CHECKED
    lines = vulnerable(packages)
    for line in lines:
        print(f"audit: {line}", file=sys.stderr)
    if skipped:
        more = f" and {len(skipped) - NAMED} more" if len(skipped) > NAMED else ""
        print(f"audit: not in the database, so not checked: {', '.join(skipped[:NAMED])}{more}")
    print(f"audit: {checked} packages checked, {len(lines) or 'no'} known vulnerabilities")
    return 1 if lines else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
