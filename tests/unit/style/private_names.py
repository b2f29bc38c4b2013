"""Finds imports of another module's private names: `python -m tests.unit.style.private_names`, a step of `make lint`.

Ruff's SLF001 covers attributes. Its rule for imports allows them within one top-level package.
"""

import ast
import sys

from tests.support.repository.sources import PRODUCT, Finding, Source, report, sources


def private_imports(source: Source) -> list[Finding]:
    return [
        Finding(source.path, node.lineno, f"imports {name} from {node.module}: give it a plain name")
        for node in source.nodes
        if isinstance(node, ast.ImportFrom)
        for name in (each.name for each in node.names)
        if name.startswith("_") and not name.endswith("__")
    ]


if __name__ == "__main__":
    findings = [finding for source in sources(*PRODUCT, "deploy", "docs") for finding in private_imports(source)]
    sys.exit(report(findings) if findings else 0)
