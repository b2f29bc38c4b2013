"""Finds and parses the documentation pages."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[3]

_FENCE = re.compile(r"^```(?P<language>\w*)\n(?P<body>.*?)^```$", re.MULTILINE | re.DOTALL)
_INDENTED = re.compile(r"(?:^|\n)\n((?: {4}.*(?:\n|$))+)")
_SPAN = re.compile(r"`([^`\n]+)`")
_LINK = re.compile(r"!?\[[^\]]*\]\(([^)\s]+)\)")
_HEADING = re.compile(r"^#+ +(.+)$", re.MULTILINE)


@dataclass(frozen=True)
class Page:
    """One Markdown file: its path from the root of the repository, and its text."""

    name: str
    text: str

    @property
    def prose(self) -> str:
        """The text without blocks of code."""
        return _INDENTED.sub("\n\n", _FENCE.sub("\n", self.text))

    def links(self) -> list[str]:
        """Targets of links and pictures."""
        return _LINK.findall(self.prose)

    def blocks(self, language: str) -> list[str]:
        """Bodies of fenced blocks in that language."""
        return [match["body"] for match in _FENCE.finditer(self.text) if match["language"] == language]

    def section(self, title: str) -> Page:
        """The text under this heading, up to the next heading of the same or a higher level."""
        (heading,) = re.finditer(rf"^(##+) {re.escape(title)}$", self.text, re.MULTILINE)
        rest = self.text[heading.end() :]
        return Page(self.name, re.split(rf"^#{{2,{len(heading[1])}}} ", rest, flags=re.MULTILINE)[0])

    def spans(self) -> list[str]:
        """Code within the prose."""
        return _SPAN.findall(self.prose)

    def commands(self) -> Iterator[str]:
        """What a reader may type: spans, and lines of blocks that are in no language or a shell's."""
        yield from self.spans()
        for language in ("", "sh", "console"):
            for body in self.blocks(language):
                yield from body.replace("\\\n", " ").splitlines()
        for match in _INDENTED.finditer(_FENCE.sub("\n", self.text)):
            yield from (line.strip() for line in match[1].splitlines())

    def anchors(self) -> set[str]:
        """What a link may name behind `#`: the headings, as GitHub writes them."""
        words = (heading.strip().lower().replace("`", "") for heading in _HEADING.findall(self.prose))
        return {re.sub(r"[^\w\- ]", "", text).replace(" ", "-") for text in words}


def read_page(name: str) -> Page:
    return Page(name, (REPOSITORY / name).read_text(encoding="utf-8"))


def pages() -> list[Page]:
    """All of them."""
    files = sorted(REPOSITORY.glob("*.md")) + sorted((REPOSITORY / "docs").rglob("*.md"))
    return [read_page(path.relative_to(REPOSITORY).as_posix()) for path in files]


def install_steps() -> list[list[str]]:
    """The lines to type in each numbered step of the installation in a cluster."""
    text = read_page("docs/start/kubernetes.md").section("Install").text.partition("\n### ")[0]
    return [re.findall(r"(?m)^ {7}(.*)$", step) for step in re.split(r"(?m)^\d+\. ", text)[1:]]
