"""Finds the programs and packages in a page's shell commands."""

import re
import shlex
from collections.abc import Iterator

from tests.support.repository.pages import REPOSITORY, Page

OUR_PACKAGES = set(re.findall(r"(?m)^Package: (\S+)", (REPOSITORY / "deploy/debian/control").read_text()))
FENCE = re.compile(r"(?ms)^ *```(\w*)\n(.*?)^ *```$")
PREFIXES = {"if", "then", "else", "do", "while", "until", "!", "exec", "sudo"}


def shell_lines(page: Page) -> Iterator[str]:
    """The lines of shell blocks and of indented blocks, without prompts, output and here-documents."""
    indented = re.findall(r"\n\n((?: {4,}\S.*\n)+)", FENCE.sub("", page.text))
    for language, body in (*FENCE.findall(page.text), *(("sh", each) for each in indented)):
        script = re.sub(r"(?ms)<<(\w+)$.*?^ *\1$", "", body.replace("\\\n", " "))
        if language == "console":
            yield from re.findall(r"(?m)^[\w-]*[#$] +(.*)", script)
        elif language == "sh":
            yield from script.splitlines()


def programs(line: str) -> Iterator[str]:
    """The first word of each simple command."""
    words = shlex.shlex(line, posix=True, punctuation_chars=True)
    words.whitespace_split, is_first = True, True
    for word in words:
        if word in (";", "|", "||", "&&", "&", "("):
            is_first = True
        elif is_first and not re.match(r"\w+=", word):
            yield word
            is_first = word in PREFIXES


def apt_packages(page: Page) -> set[str]:
    """The packages that a page installs by name."""
    lists = re.findall(r"(?m)\bapt(?:-get)? install ([^#;&|\n]*)", "\n".join([*shell_lines(page), *page.spans()]))
    return {word for each in lists for word in each.split() if word[0].isalnum()} - OUR_PACKAGES
