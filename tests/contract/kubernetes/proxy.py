"""A proxy in front of a real API server, with which a test can inject responses or stall watches."""

import asyncio
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
from aiohttp import web

from tests.contract.kubernetes.fake_api import serving
from tests.support.kubernetes.cluster import ControlPlane

HEADERS = ("Content-Type", "Accept")


class Proxy:
    """Forwards every client's requests to the API server as the admin."""

    def __init__(self, kubernetes: ControlPlane, session: aiohttp.ClientSession, tls: ssl.SSLContext) -> None:
        self._url, self._session, self._tls = kubernetes.url, session, tls
        self.refuse: Callable[[web.Request], web.Response | None] = lambda _: None
        self.watches_enabled = asyncio.Event()
        """While this is clear, watches stall but stay connected."""
        self.watches_enabled.set()
        self.refused = 0
        self.watches = 0
        """The number of open watches."""

    async def answer(self, request: web.Request) -> web.StreamResponse:
        """Handle one request."""
        if (refused := self.refuse(request)) is not None:
            self.refused += 1
            return refused
        headers = {name: request.headers[name] for name in HEADERS if name in request.headers}
        url, body = f"{self._url}{request.path_qs}", await request.read()
        async with self._session.request(request.method, url, data=body, headers=headers, ssl=self._tls) as found:
            response = web.StreamResponse(status=found.status, headers={"Content-Type": found.content_type})
            await response.prepare(request)
            if "watch" not in request.query:
                await response.write(await found.read())
                return response
            self.watches += 1
            try:
                async for piece in found.content.iter_any():
                    await self.watches_enabled.wait()
                    await response.write(piece)
            finally:
                self.watches -= 1
            return response


@asynccontextmanager
async def proxied(kubernetes: ControlPlane, folder: Path) -> AsyncIterator[tuple[Proxy, Path]]:
    """Run the proxy, and yield it with its kubeconfig."""
    kubernetes.kubeconfig()
    tls = ssl.create_default_context(cafile=str(kubernetes.ca))
    tls.load_cert_chain(kubernetes.folder / "admin.pem", kubernetes.folder / "admin.key")
    connector = aiohttp.TCPConnector(limit=0)
    timeout = aiohttp.ClientTimeout(total=None)
    async with aiohttp.ClientSession(connector=connector, timeout=timeout, auto_decompress=True) as session:
        proxy = Proxy(kubernetes, session, tls)
        async with serving(proxy.answer, folder) as config:
            yield proxy, config
