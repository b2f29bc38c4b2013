"""`make site` fails on a broken link, and its navigation has every page."""

import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.repository.pages import REPOSITORY, pages, read_page

INDEX = "# Manual\n\n## Start\n\n- [First](first.md): a page\n"
FIRST = "# First\n\n## A `heading`\n\n```mermaid\nsequenceDiagram\n    A->>B: hello\n```\n\n"


def build_site(source: Path, files: dict[str, str]) -> subprocess.CompletedProcess[str]:
    """Run the Makefile's own command on other pages."""
    for name, text in files.items():
        (source / name).parent.mkdir(exist_ok=True)
        (source / name).write_text(text)
    (command,) = re.findall(r"\$\(BIN\)/sphinx-build (.*)", (REPOSITORY / "Makefile").read_text())
    command = command.replace("$(BUILD)", "build").replace("-c docs", f"-c {shlex.quote(str(REPOSITORY / 'docs'))}")
    argv = [sys.executable, "-m", "sphinx", *shlex.split(command)]
    return subprocess.run(argv, cwd=source, capture_output=True, text=True, check=False)


@pytest.mark.slow
def test_site_has_navigation_search_and_diagrams(tmp_path: Path) -> None:
    links = "[up](README.md#start) [here](#a-heading) [file](../notes.txt)\n"
    done = build_site(tmp_path, {"docs/README.md": INDEX, "docs/first.md": FIRST + links, "notes.txt": ""})
    assert done.returncode == 0, done.stderr
    site = tmp_path / "build/site"
    page = (site / "docs/first.html").read_text()
    assert '<span class="caption-text">Start</span>' in page
    assert re.search(r'<pre\s+class="mermaid">', page)
    assert "docs/first" in (site / "searchindex.js").read_text()
    assert "url=docs/README.html" in (site / "index.html").read_text()


@pytest.mark.slow
@pytest.mark.parametrize(
    "link",
    [
        "[page](absent.md)",
        "[anchor](README.md#absent)",
        "[own anchor](#absent)",
        "[file](../absent.py)",
        "![picture](absent.svg)",
    ],
)
def test_broken_link_fails_the_docs_site_build(tmp_path: Path, link: str) -> None:
    done = build_site(tmp_path, {"docs/README.md": INDEX, "docs/first.md": FIRST + link})
    assert done.returncode != 0
    assert re.search(r"first\.md.*WARNING.*absent", done.stderr), done.stderr


def listed(name: str) -> list[str]:
    """Return the pages that an index lists, as paths from the repository's root."""
    folder = (REPOSITORY / name).parent
    links = re.findall(r"^- \[.+?\]\((.+?)\)", read_page(name).text, re.MULTILINE)
    return [(folder / link).resolve().relative_to(REPOSITORY).as_posix() for link in links]


def test_docs_indexes_list_every_page_exactly_once() -> None:
    found = ["docs/README.md", *listed("docs/README.md"), *listed("docs/design/decisions/README.md")]
    assert sorted(found) == sorted([*(page.name for page in pages()), "deploy/lab/README.md"])


def test_readme_links_to_each_group_of_the_index_and_to_no_single_page() -> None:
    index, *table = read_page("README.md").section("Documentation").links()
    groups = re.findall(r"^## (.+)", read_page(index).text, re.MULTILINE)
    assert table == [f"{index}#{group.lower().replace(' ', '-')}" for group in groups]
