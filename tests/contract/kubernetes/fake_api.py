"""A fake API server that lists, watches, applies and deletes like the real one, with fault injection.

`test_controller` runs the same tests against the real one. The fake is faster and needs no Go toolchain.
"""

import asyncio
import json
import re
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from aiohttp import web

Json = dict[str, Any]


def kubeconfig(folder: Path, url: str) -> Path:
    """A kubeconfig for a server without authentication."""
    config = {
        "current-context": "c",
        "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
        "clusters": [{"name": "c", "cluster": {"server": url}}],
        "users": [{"name": "u", "user": {}}],
    }
    path = folder / "kubeconfig"
    path.write_text(json.dumps(config))
    return path


@asynccontextmanager
async def serving(answer: Callable[[web.Request], Any], folder: Path) -> AsyncIterator[Path]:
    """Run a server on loopback, and yield its kubeconfig."""
    app = web.Application()
    app.router.add_route("*", "/{path:.*}", answer)
    runner = web.AppRunner(app, shutdown_timeout=0.1)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        host, port = runner.addresses[0][:2]
        yield kubeconfig(folder, f"http://{host}:{port}")
    finally:
        await runner.cleanup()


def refusal(code: int, text: str = "no", **headers: str) -> web.Response:
    """An API server's error response."""
    return web.json_response({"code": code, "message": text}, status=code, headers=headers)


class FakeApiServer:
    """Objects by (path of their list in all namespaces, name). `kinds` are the lists that it knows."""

    def __init__(self, *kinds: str) -> None:
        self.kinds = set(kinds)
        self.objects: dict[tuple[str, str], Json] = {}
        self.revision, self.oldest = 1, 0
        self.log: list[tuple[int, str, str, Json]] = []
        self.writes: list[str] = []
        """Method and path of every call that was to change something."""
        self.refuse: Callable[[web.Request], web.Response | None] = lambda _: None
        self._changed = asyncio.Condition()

    async def answer(self, request: web.Request) -> web.StreamResponse:
        """Handle one request."""
        if (refused := self.refuse(request)) is not None:
            return refused
        if request.path == "/metrics":
            group = "networking.example.net"
            count = sum(group in write for write in self.writes)
            return web.Response(text=f'apiserver_request_total{{group="{group}",verb="APPLY"}} {count}\n')
        within = re.search(r"/namespaces/([^/]+)(?=/)", request.path)
        path = request.path.replace(within[0], "") if within else request.path
        known = next((kind for kind in self.kinds if (path + "/").startswith(kind + "/")), None)
        if known is None:
            return refusal(404, "the server could not find the requested resource")
        name, _, part = path.removeprefix(known).strip("/").partition("/")
        if request.method == "GET":
            if name:
                found = self.objects.get((known, name))
                return refusal(404, f"{name} not found") if found is None else web.json_response(found)
            return await (self._watch(request, known) if "watch" in request.query else self._list(known))
        self.writes.append(f"{request.method} {request.path}")
        body = await request.json() if request.can_read_body else {}
        async with self._changed:
            answer = self._write(
                request.method, known, name or body["metadata"]["name"], part, body, within[1] if within else ""
            )
            self._changed.notify_all()
        return answer

    async def forget(self) -> None:
        """Simulate a restore from an old backup: drop all objects and versions without notifying watchers."""
        async with self._changed:
            self.objects.clear()
            self.log.clear()
            self.revision += 1000
            self.oldest = self.revision
            self._changed.notify_all()

    async def _list(self, kind: str) -> web.Response:
        items = [found for (of, _), found in self.objects.items() if of == kind]
        return web.json_response({"metadata": {"resourceVersion": str(self.revision)}, "items": items})

    async def _watch(self, request: web.Request, kind: str) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        with suppress(TimeoutError):
            async with asyncio.timeout(int(request.query.get("timeoutSeconds", 3600))):
                await self._send_events(response, kind, int(request.query["resourceVersion"]))
        return response

    async def _send_events(self, response: web.StreamResponse, kind: str, seen: int) -> None:
        while seen >= self.oldest:
            for revision, event, of, found in self.log[:]:
                if revision > seen and of == kind:
                    await response.write(json.dumps({"type": event, "object": found}).encode() + b"\n")
            seen = self.revision
            async with self._changed:
                while self.revision == seen:
                    await self._changed.wait()
        expired = {"type": "ERROR", "object": {"code": 410, "message": "too old resource version"}}
        await response.write(json.dumps(expired).encode() + b"\n")

    def _write(self, method: str, kind: str, name: str, part: str, body: Json, namespace: str) -> web.Response:
        before = self.objects.get((kind, name))
        if method == "DELETE":
            return refusal(404) if before is None else self._delete(kind, name, before)
        if before is None and part:
            return refusal(404)
        uid = body.get("metadata", {}).get("uid")
        if uid is not None and (before is None or before["metadata"]["uid"] != uid):
            return refusal(409, "uid mismatch")
        made: Json = {"name": name, "uid": f"{name}-{self.revision}", "generation": 1}
        made["creationTimestamp"] = "2020-03-17T10:00:00Z"
        if namespace:
            made["namespace"] = namespace
        after: Json = json.loads(json.dumps(before or {"metadata": made}))
        if part == "status":
            after["status"] = body["status"]
        else:
            after["metadata"] |= body["metadata"]
            after["spec"] = after.get("spec", {}) | body.get("spec", {})
            if before is not None and after["spec"] != before.get("spec", {}):
                after["metadata"]["generation"] += 1
        if after != before:
            self._store("MODIFIED" if before else "ADDED", kind, name, after)
        return web.json_response(after)

    def _delete(self, kind: str, name: str, before: Json) -> web.Response:
        after = json.loads(json.dumps(before))
        after["metadata"].setdefault("deletionTimestamp", "2030-03-17T11:00:00Z")
        self._store("MODIFIED", kind, name, after)
        return web.json_response(after)

    def _store(self, event: str, kind: str, name: str, found: Json) -> None:
        """Store the object, or remove it if it is being deleted and has no finalizer."""
        self.revision += 1
        found["metadata"]["resourceVersion"] = str(self.revision)
        gone = "deletionTimestamp" in found["metadata"] and not found["metadata"].get("finalizers")
        if gone:
            self.objects.pop((kind, name), None)
        else:
            self.objects[kind, name] = found
        self.log.append((self.revision, "DELETED" if gone else event, kind, found))
