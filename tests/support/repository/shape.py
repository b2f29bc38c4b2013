"""Paths and hosts that must not appear in tracked files."""

import re

from tests.support.repository.sources import Finding

# Written in halves, so that this file does not hold what it looks for.
FORBIDDEN_WORDS = tuple(
    re.compile(first + second, re.IGNORECASE)
    for first, second in (
        (r"(?<![\w.~-])/wo", r"rk\b"),
        (r"/tmp/br", r"ief"),
        (r"/tmp/bash_", r"jobs"),
        (r"\.\./sha", r"red\b"),
        (r"\.\./\.lib", r"rary\b"),
        (r"/root/\.py", r"env"),
        (r"/opt/wh", r"eels"),
        (r"\bpy", r"pi\.org"),
        (r"python", r"hosted\.org"),
        (r"proxy\.go", r"lang\.org"),
        (r"sum\.go", r"lang\.org"),
        (r"npm", r"js\.org"),
        (r"static\.cra", r"tes\.io"),
        (r"repo1?\.mav", r"en\b"),
        (r"\bdeb\.deb", r"ian\.org"),
        (r"\bclau", r"de\b"),
        (r"anthro", r"pic"),
        (r"chat", r"gpt"),
        (r"language mo", r"dels?\b"),
    )
)


def forbidden_words(path: str, text: str) -> list[Finding]:
    """Find machine-specific paths, registry hosts, and other traces of the environment in which a text was written."""
    return [
        Finding(path, text.count("\n", 0, match.start()) + 1, f"holds {match.group(0)!r}")
        for pattern in FORBIDDEN_WORDS
        for match in pattern.finditer(text)
    ]
