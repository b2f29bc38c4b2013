"""Each style rule detects a planted violation."""

import pkgutil
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.repository import banned, shape
from tests.support.repository.sources import REPOSITORY, Finding, Source
from tests.unit.style import private_names, programs

LEADER, ADAPTER, WIRING = "orchestrator/leader/loop.py", "dataplane/nft/table.py", "orchestrator/daemons/agents.py"


@pytest.mark.parametrize(
    ("path", "text"),
    [
        (LEADER, "import time\n"),
        (LEADER, "from time import monotonic\n"),
        (LEADER, "import asyncio\nasync def f():\n    await asyncio.sleep(1)\n"),
        (LEADER, "from asyncio import sleep\n"),
        (LEADER, "import asyncio as a\nasync def f():\n    await a.sleep(1)\n"),
        (LEADER, "import asyncio\nx = asyncio.get_running_loop().time()\n"),
        (LEADER, "import asyncio\nloop = asyncio.get_running_loop()\nx = loop.time()\n"),
        (LEADER, "def f(loop):\n    loop.call_later(1, f)\n"),
        (ADAPTER, "def f(loop):\n    loop.add_reader(3, f)\n"),
        (LEADER, "import datetime\nx = datetime.datetime.now()\n"),
        (LEADER, "from datetime import datetime\nx = datetime.now()\n"),
        (LEADER, "import random\n"),
        (LEADER, "import uuid\nx = uuid.uuid4()\n"),
        (LEADER, "import socket\n"),
        (LEADER, "import asyncio\nx = asyncio.open_unix_connection('/s')\n"),
        (LEADER, "import subprocess\n"),
        (LEADER, "import asyncio\nx = asyncio.create_subprocess_exec('ip')\n"),
        (LEADER, "import grpc.aio\n"),
        (LEADER, "from pyroute2 import AsyncIPRoute\n"),
        ("dataplane/diff.py", "import socket\n"),
        ("birdctl/render.py", "import socket\n"),
        (ADAPTER, "import time\n"),
        (ADAPTER, "import socket\nsocket.socket(socket.AF_NETLINK, socket.SOCK_RAW)\n"),
        (WIRING, "from socket import AF_NETLINK\n"),
        (ADAPTER, "import os\nos.system('ip link')\n"),
        (ADAPTER, "import subprocess\nsubprocess.run('ip link', shell=True)\n"),
        (WIRING, "import subprocess\nsubprocess.run('ip link', shell=yes)\n"),
        ("deploy/lab/world.py", "import asyncio\nx = asyncio.create_subprocess_shell('ip')\n"),
    ],
)
def test_lint_flags_a_banned_call(path: str, text: str) -> None:
    assert banned.banned_calls(Source(path, text))


@pytest.mark.parametrize(
    ("path", "text"),
    [
        (
            LEADER,
            "import asyncio\nasync def f(clock):\n    async with asyncio.timeout(1):\n        await clock.sleep(1)\n",
        ),
        (LEADER, "import datetime\nx = datetime.timedelta(seconds=1)\n"),
        (LEADER, "def time(): ...\nx = time()\n"),
        (LEADER, "import uuid\nx = uuid.UUID('0' * 32)\n"),
        (ADAPTER, "import socket, subprocess\nsubprocess.run(['ip'], shell=False)\n"),
        (WIRING, "import time, random, asyncio\nx = asyncio.sleep(time.monotonic())\n"),
    ],
)
def test_lint_accepts_an_allowed_call(path: str, text: str) -> None:
    assert banned.banned_calls(Source(path, text)) == []


@pytest.mark.parametrize(
    "text",
    [
        "import subprocess\nsubprocess.run(['curl', '-L'])\n",
        "import asyncio\nx = asyncio.create_subprocess_exec('keepalived', '-n')\n",
        "from asyncio import create_subprocess_exec as go\nx = go('bash')\n",
        "import subprocess\ndef f(argv):\n    subprocess.Popen(argv)\n",
        "import subprocess\nPROGRAMS = ('ip',)\ndef f(argv):\n    subprocess.Popen(argv)\n",
        "import subprocess\nPROGRAMS = ('ip', 'sh')\ndef f(a):\n  assert a[0] in PROGRAMS\n  subprocess.Popen(a)\n",
        "import subprocess\nPACKAGES = {'sh': 'dash'}\ndef f(a):\n  assert a[0] in PACKAGES\n  subprocess.Popen(a)\n",
        "import subprocess\nTOOL = 'sysctl'\nsubprocess.run([TOOL, '-w'])\n",
    ],
)
def test_lint_flags_an_unlisted_program(text: str) -> None:
    assert programs.started_programs(Source(ADAPTER, text))


@pytest.mark.parametrize(
    "text",
    [
        "import subprocess\nsubprocess.run(['nft', '-j'])\n",
        "import asyncio\nNFT = 'nft'\nx = asyncio.create_subprocess_exec(NFT, '-j')\n",
        "import subprocess\nPROGRAMS = ('ip', 'nft')\ndef f(a):\n  assert a[0] in PROGRAMS\n  subprocess.Popen(a)\n",
        "import subprocess\nPACKAGES = {'nft': 'x'}\ndef f(a):\n  assert a[0] not in PACKAGES\n  subprocess.Popen(a)\n",
    ],
)
def test_lint_accepts_a_listed_program(text: str) -> None:
    assert programs.started_programs(Source(ADAPTER, text)) == []


@pytest.mark.parametrize(
    "text",
    [
        "see /wo" + "rk/main/x",
        "https://py" + "pi.org/simple",
        "cd ../sha" + "red",
        "http://deb.deb" + "ian.org/",
        "by Clau" + "de",
        "/root/.py" + "env/bin",
    ],
)
def test_lint_flags_a_forbidden_word(text: str) -> None:
    assert shape.forbidden_words("README.md", text) == [
        Finding("README.md", 1, shape.forbidden_words("", text)[0].text)
    ]


@pytest.mark.parametrize(
    "text", ["a network/worker pair", "a framework", "a worked example", "/workers/1", "PyPI lists it"]
)
def test_lint_accepts_a_harmless_word(text: str) -> None:
    assert shape.forbidden_words("README.md", text) == []


WRONG_IMPORTS = (
    ("orchestrator.gateway", "orchestrator.edge"),
    ("fsm", "dataplane"),
    ("fsm", "asyncio"),
    ("fsm", "socket"),
    ("dataplane", "birdctl"),
    ("birdctl", "dataplane"),
    ("birdctl", "orchestrator"),
    ("orchestrator.config", "orchestrator.store"),
    ("orchestrator.store", "orchestrator.leader"),
    ("orchestrator.leader", "orchestrator.agent"),
    ("orchestrator.leader", "orchestrator.daemons"),
    ("orchestrator", "bgplb_lab"),
)


@pytest.fixture(scope="module")
def import_lint_output(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The import linter's output for a small copy of the package tree with one file per forbidden import.

    Nothing else imports anything there, so none can be found by way of another.
    """
    folder = tmp_path_factory.mktemp("packages")
    parts = [found.name for found in pkgutil.iter_modules([REPOSITORY / "orchestrator"])]
    parts += ["agents.edge", "agents.node"]
    roots = ("fsm", "birdctl", "dataplane", "orchestrator", "bgplb_lab")
    for name in (*roots, *(f"orchestrator.{p}" for p in parts)):
        package = folder / name.replace(".", "/")
        package.mkdir(parents=True)
        (package / "__init__.py").write_text("")
    for importer, imported in WRONG_IMPORTS:
        wrong = f"wrong_{imported.replace('.', '_')}.py"
        (folder / importer.replace(".", "/") / wrong).write_text(f"import {imported}\n")
    shutil.copy(REPOSITORY / ".importlinter", folder)
    # -S: without the editable install, which would bring in the real packages instead.
    call = (
        "import sys; folders = sys.argv[1:3]; del sys.argv[1:]; sys.path[:0] = folders;"
        " from importlinter.cli import lint_imports_command; lint_imports_command()"
    )
    site = str(Path(pytest.__file__).parents[1])
    command = [sys.executable, "-S", "-c", call, str(folder), site]
    answer = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=100, check=False)
    assert answer.returncode == 1, answer.stdout + answer.stderr
    return answer.stdout


@pytest.mark.parametrize(("importer", "imported"), WRONG_IMPORTS)
def test_lint_flags_a_broken_import_contract(import_lint_output: str, importer: str, imported: str) -> None:
    assert f"{importer}.wrong_{imported.replace('.', '_')} -> {imported} (l.1)" in " ".join(
        import_lint_output.split()
    ), import_lint_output


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("from fsm.types import _helper", 1),
        ("def f():\n    from fsm.numbers import _LIMIT as LIMIT", 1),
        ("from fsm.numbers import LIMIT", 0),
    ],
)
def test_only_a_private_module_may_be_imported(text: str, found: int) -> None:
    assert len(private_names.private_imports(Source(LEADER, text))) == found
