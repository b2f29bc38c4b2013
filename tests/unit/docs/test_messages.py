"""The product's messages name pages that exist, and the troubleshooting page quotes messages that exist."""

import ast
import re
import subprocess

import pytest

from tests.support.repository.pages import REPOSITORY, read_page
from tests.support.repository.sources import PRODUCT, sources

PLACEHOLDER = re.compile(r"\b(?:POOL|GATEWAY|EDGE|PROBE|MEMBER|NUMBER|NAME|LEADER)\b")


def leads_somewhere(reference: str) -> bool:
    """Whether the page and its heading exist. A decision may be named by its number alone."""
    name, _, anchor = reference.partition("#")
    if not name.endswith(".md"):
        return any(REPOSITORY.glob(f"{name}-*.md"))
    return (REPOSITORY / name).exists() and (not anchor or anchor in read_page(name).anchors())


def test_docs_pages_and_anchors_referenced_in_code_and_deploy_files_exist() -> None:
    pattern = r"docs/[a-z0-9/-]+(\.md(#[a-z0-9-]+)?|/[0-9]{4}\b)"
    argv = ["git", "grep", "-IhoE", pattern, "--", *PRODUCT, "deploy", "Makefile", "pyproject.toml"]
    named = set(subprocess.run(argv, cwd=REPOSITORY, capture_output=True, text=True, check=True).stdout.split())
    assert {"docs/guides/firewall.md#rules", "docs/design/decisions/0028"} <= named
    assert [reference for reference in named if not leads_somewhere(reference)] == []


@pytest.mark.parametrize("reference", ["docs/absent.md", "docs/README.md#absent", "docs/design/decisions/9999"])
def test_docs_check_detects_a_reference_that_leads_nowhere(reference: str) -> None:
    assert not leads_somewhere(reference)


def test_troubleshooting_quotes_real_messages() -> None:
    """Messages are assembled from parts, so each part between placeholders and colons is looked up by itself."""
    strings = "\n".join(
        node.value
        for source in sources(*PRODUCT)
        for node in ast.walk(source.tree)
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    )
    quoted = "".join(read_page("docs/guides/troubleshooting.md").blocks("text"))
    parts = [part.strip(" ,") for part in re.split(r"[:\n]", PLACEHOLDER.sub("\n", quoted))]
    assert len(parts) > 30
    assert [part for part in parts if part not in strings] == []
