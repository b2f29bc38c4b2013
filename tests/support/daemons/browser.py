"""A headless browser, driven by the DevTools protocol over a private socket."""

import asyncio
import json
import os
import shutil
import socket
import sys
from base64 import b64decode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from tests.support.pinned import unavailable

PROGRAMS = ("chromium-headless-shell", "chromium")
FLAGS = (
    "--headless",
    "--remote-debugging-pipe",
    "--disable-gpu",
    "--hide-scrollbars",
    # The browser connects only to the page.
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
)
# Chromium reads commands from descriptor 3 and answers on 4 (its --remote-debugging-pipe).
WIRED = "import os, sys; [os.dup2(int(sys.argv[1]), to) for to in (3, 4)]; os.execvp(sys.argv[2], sys.argv[2:])"
ANSWER_BYTES = 1 << 24
WITHIN_S = 30.0


class Page:
    """One page of the browser."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
        self._asked = 0
        self._session: dict[str, str] = {}

    async def attach(self) -> None:
        """Open the page and attach to it."""
        target = await self.call("Target.createTarget", url="about:blank")
        found = await self.call("Target.attachToTarget", targetId=target["targetId"], flatten=True)
        self._session = {"sessionId": found["sessionId"]}

    async def call(self, method: str, **params: Any) -> dict[str, Any]:
        """The result of a command of the protocol."""
        self._asked += 1
        request = {"id": self._asked, "method": method, "params": params, **self._session}
        self._writer.write(json.dumps(request).encode() + b"\0")
        async with asyncio.timeout(WITHIN_S):
            while True:
                answer = json.loads((await self._reader.readuntil(b"\0"))[:-1])
                if answer.get("id") == self._asked:
                    assert "result" in answer, answer
                    result: dict[str, Any] = answer["result"]
                    return result

    async def run(self, script: str) -> Any:
        """The value of an expression in the page; what it throws fails the test."""
        found = await self.call("Runtime.evaluate", expression=script, returnByValue=True, awaitPromise=True)
        assert "exceptionDetails" not in found, found
        return found["result"].get("value")

    async def until(self, script: str, within_s: float = WITHIN_S) -> None:
        """Wait until an expression is true in the page. Raises with the page's text on timeout."""
        try:
            async with asyncio.timeout(within_s):
                while not await self.run(script):
                    await asyncio.sleep(0.1)
        except TimeoutError:
            raise AssertionError(f"not true: {script}\n{await self.run('document.body.innerText')}") from None

    async def screenshot(self, width: int, height: int) -> bytes:
        """A PNG screenshot at that window size. A narrow one is laid out as on a phone."""
        size = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600}
        await self.call("Emulation.setDeviceMetricsOverride", **size)
        return b64decode((await self.call("Page.captureScreenshot"))["data"])


@asynccontextmanager
async def browser(folder: Path) -> AsyncIterator[Page]:
    """A page in a browser with a fresh profile. Skips the test if no browser is installed."""
    program = next(filter(None, map(shutil.which, PROGRAMS)), None)
    if program is None:
        unavailable("needs chromium-headless-shell or chromium")
    ours, theirs = socket.socketpair()
    # Chromium does not start as root with its sandbox.
    flags = [*FLAGS, f"--user-data-dir={folder / 'browser'}", *(["--no-sandbox"] if os.geteuid() == 0 else [])]
    with (folder / "browser.log").open("wb") as log, theirs:
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-c", WIRED, str(theirs.fileno()), program, *flags,
            pass_fds=[theirs.fileno()], stdin=asyncio.subprocess.DEVNULL, stdout=log, stderr=log,
        )  # fmt: skip
    reader, writer = await asyncio.open_connection(sock=ours, limit=ANSWER_BYTES)
    try:
        page = Page(reader, writer)
        await page.attach()
        yield page
    finally:
        process.kill()
        await process.wait()
        writer.close()
