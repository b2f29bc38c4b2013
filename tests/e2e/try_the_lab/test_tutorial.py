"""Run docs/start/tutorial.md in a lab, and compare the output with the page."""

import os
import re
import subprocess
import sys
import time
from pathlib import Path

import pytest
from bgplb_lab.lab import Lab

from tests.support.lab.lifecycle import need_prerequisites
from tests.support.repository.pages import read_page

pytestmark = [pytest.mark.alone, pytest.mark.lab]

READ_ONLY = re.compile(r"-- (bgplb (status|history)|ip route get|bash)")
"""Commands that may be repeated, as a reader would while the site settles."""
SETTLE_S = 30


def pattern(shown: str) -> str:
    """Return a regular expression for the output on the page. Times may differ, and `...` stands for any lines."""
    lines = []
    for line in shown.splitlines():
        text = re.escape(" ".join(line.split()))
        text = re.sub(r"\d{4}\\-\d\d\\-\d\d\\ [\d:]{8}", r"[-\\d]+ [\\d:]+", text)
        text = re.sub(r"\d[\d\\.]*\\ (ms|s|min)\b", r"[\\d.]+ \\w+", text)
        lines.append(r"(?:.*\n)*" if line == "..." else rf"{text}\n")
    return "".join(lines)


def run(command: str, lab_id: str) -> str:
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    environment = {**os.environ, "PATH": path, "BGPLB_LAB": lab_id}
    done = subprocess.run(
        ["bash", "-c", command],
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    return "".join(" ".join(line.split()) + "\n" for line in done.stdout.splitlines())


@pytest.mark.chaos
def test_tutorial_commands_print_what_the_page_shows() -> None:
    need_prerequisites()
    lab = Lab(lab_id := f"tuto{os.getpid()}", print)
    session = "".join(read_page("docs/start/tutorial.md").blocks("console"))
    session = session.replace("lab up", f"lab up --id {lab_id}").replace("lab down", f"lab down --id {lab_id}")
    session = session.replace("bgplb-lab/lab/", f"bgplb-lab/{lab_id}/").replace("'lab'", f"'{lab_id}'")
    steps = re.findall(r"^\$ (.*)\n((?:(?!\$ ).*\n)*)", session, re.MULTILINE)
    assert any("power-cut" in command for command, _ in steps)
    try:
        for command, shown in steps:
            deadline = time.monotonic() + SETTLE_S
            while not re.fullmatch(pattern(shown), output := run(command, lab_id)):
                assert READ_ONLY.search(command) and time.monotonic() < deadline, f"$ {command}\n{output}"
    finally:
        if lab.exists():
            lab.down()
