"""Checks the age of the parts that a package or an image brings, which the host's updates do not reach."""

from collections.abc import Iterator
from datetime import UTC, datetime

from orchestrator._build import Build
from orchestrator.doctor.finding import Finding, ok, warn

MAX_AGE_DAYS = 90
"""Debian publishes a point release about every two months."""


def check_age(build: Build | None, now_ms: int) -> Iterator[Finding]:
    if build is None:
        return
    days = (datetime.fromtimestamp(now_ms / 1000, UTC).date() - build.parts_date).days
    text = f"its Python, OpenSSL, BIRD and other parts have the security updates up to {build.parts_date}"
    if days > MAX_AGE_DAYS:
        fix = "install newer packages, then run 'bgplb upgrade'" if build.package else "run a newer image"
        yield warn("build", f"{text}, {days} days ago", f"{fix}; see docs/upgrades.md#security-updates")
    else:
        yield ok("build", text)
