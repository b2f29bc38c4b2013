"""List and watch against a server that simulates rare API server faults."""

import asyncio
import json
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from msgspec.json import Decoder

from fsm.backoff import Backoff
from orchestrator.kube.api import client, informer
from orchestrator.kube.api.client import Api, ApiError
from orchestrator.kube.api.informer import Informer, WatchSchedule
from orchestrator.kube.api.resources import POOLS, Object
from tests.contract.kubernetes.fake_api import refusal, serving
from tests.support.agents.fakes import RealClock
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

Answer = Callable[[web.Request], Any]


def item(name: str, version: int) -> dict[str, Any]:
    return {"metadata": {"name": name, "uid": name, "resourceVersion": str(version)}, "spec": {"n": version}}


def page(*items: dict[str, Any], version: int = 10, more: str = "") -> web.Response:
    return web.json_response({"metadata": {"resourceVersion": str(version), "continue": more}, "items": items})


def stream(*events: tuple[str, dict[str, Any]], ends: bool = False) -> Answer:
    """A watch that sends these events, and then stalls or ends."""

    async def answer(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        for kind, value in events:
            await response.write(json.dumps({"type": kind, "object": value}).encode() + b"\n")
        if not ends:
            await asyncio.sleep(3600)
        return response

    return answer


class Server:
    """Answers one call after the other from `answers`; watches beyond that stay silent."""

    def __init__(self, *answers: web.Response | Answer) -> None:
        self.answers, self.asked = list(answers), list[dict[str, str]]()

    async def _answer(self, request: web.Request) -> web.StreamResponse:
        self.asked.append(dict(request.query))
        answer = self.answers.pop(0) if self.answers else stream()
        found = answer if isinstance(answer, web.Response) else await answer(request)
        assert isinstance(found, web.StreamResponse)
        return found

    @asynccontextmanager
    async def api(self, folder: Path) -> AsyncIterator[Api]:
        async with serving(self._answer, folder) as config:
            api = Api(config)
            try:
                yield api
            finally:
                await api.close()


@asynccontextmanager
async def running_informer(
    server: Server, folder: Path, quiet_s: float = 60.0
) -> AsyncIterator[tuple[Informer[Object], list[str]]]:
    heard: list[str] = []
    async with server.api(folder) as api:

        def hear(before: Object | None, now: Object | None) -> None:
            heard.extend(each.metadata.name for each in (now or before,) if each is not None)

        found = Informer(api, POOLS, Decoder(Object).decode, RealClock(), hear, idle_timeout_s=quiet_s)
        task = asyncio.create_task(found.run())
        try:
            yield found, heard
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)


def names(found: Informer[Object]) -> set[str]:
    return {name for _, name in found.objects}


async def test_informer_lists_in_pages_and_watches_from_the_lists_version(tmp_path: Path) -> None:
    bookmark = ("BOOKMARK", {"metadata": {"resourceVersion": "20"}})
    server = Server(
        page(item("a", 1), more="next"), page(item("b", 2)), stream(("DELETED", item("a", 12)), bookmark, ends=True)
    )
    async with running_informer(server, tmp_path) as (found, heard):
        await eventually(lambda: len(server.asked) == 4, "the fourth call")
        assert (names(found), heard, found.lists) == ({"b"}, ["a", "b", "a"], 1)
    assert server.asked[1]["continue"] == "next"
    assert [asked["resourceVersion"] for asked in server.asked[2:]] == ["10", "20"]


async def test_informer_relists_on_an_expired_version_and_drops_deleted_objects(tmp_path: Path) -> None:
    expired = ("ERROR", {"code": 410, "message": "too old resource version"})
    server = Server(page(item("a", 1), item("b", 2)), stream(expired), page(item("b", 2), version=30))
    async with running_informer(server, tmp_path) as (found, heard):
        await eventually(lambda: found.lists == 2 and names(found) == {"b"}, "a new list")
        assert heard == ["a", "b", "a"], "b is as it was, and nobody need look at it again"


async def test_informer_resumes_a_silent_watch_before_it_lists_again(tmp_path: Path) -> None:
    server = Server(page(item("a", 1)), stream(), stream(("MODIFIED", item("a", 11))))
    async with running_informer(server, tmp_path, quiet_s=0.3) as (found, _):
        await eventually(
            lambda: names(found) and found.objects["", "a"].spec == {"n": 11}, "a change after the silence"
        )
        assert found.lists == 1


@pytest.mark.parametrize(("interruption", "version"), [("refused", 5), ("closed", 10), ("silent", 50)])
async def test_informer_sees_a_restore_whatever_its_revision(tmp_path, monkeypatch, interruption, version):
    monkeypatch.setattr(informer, "BACKOFF_S", Backoff(0.01, 2.0))
    first = {"refused": refusal(503), "closed": stream(ends=True), "silent": stream()}[interruption]
    restored = page(item("a", 4) | {"spec": {"n": "other"}}, item("b", 2), version=version)
    server = Server(page(item("a", 4), item("b", 8), item("c", 9)), first, stream(ends=True), restored)
    async with running_informer(server, tmp_path, quiet_s=0.3 if interruption == "silent" else 60) as (found, heard):
        await eventually(lambda: heard == [*"abcabc"], "all three differences")
        assert [each.spec["n"] for each in found.objects.values()] == ["other", 2]


@pytest.mark.quick
@pytest.mark.parametrize(("cut_after_s", "most"), [(3600, 0), (50, 0), (35, 2), (20, 2), (5, 2), (0.1, 720)])
def test_lists_in_an_idle_hour_behind_a_load_balancer_that_cuts_watches(cut_after_s, most):
    schedule, now_s, lists = WatchSchedule(informer.WATCH_TIMEOUT_S), 0.0, 0
    while now_s < 3600:
        now_s += min(schedule.start(now_s), cut_after_s)
        schedule.ended(now_s)
        if schedule.needs_list:
            lists += 1
            schedule.listed(now_s)
    assert lists <= most


async def test_informer_skips_a_malformed_object(tmp_path: Path) -> None:
    server = Server(page({"metadata": 7}, item("b", 2)))
    async with running_informer(server, tmp_path) as (found, _):
        await eventually(lambda: names(found) == {"b"}, "the good one")


async def test_an_object_that_becomes_malformed_keeps_its_last_form(tmp_path: Path) -> None:
    expired = ("ERROR", {"code": 410, "message": "too old resource version"})
    server = Server(page(item("a", 1)), stream(expired), page(item("a", 2) | {"spec": 7}, item("b", 3), version=30))
    async with running_informer(server, tmp_path) as (found, heard):
        await eventually(lambda: "b" in names(found), "a new list")
        assert (found.objects["", "a"].spec, heard) == ({"n": 1}, ["a", "b"])


async def test_informer_reads_a_very_deeply_nested_object(tmp_path: Path) -> None:
    """A tenant can nest ten thousand levels in `managedFields`, which bgplb does not use."""
    written = '{"f:a":' * 10_000 + "{}" + "}" * 10_000

    def as_deep(text: str) -> bytes:
        return text.replace('"DEEP"', written).encode()

    first = item("a", 1)["metadata"] | {"managedFields": "DEEP"}
    listed = as_deep(json.dumps({"metadata": {"resourceVersion": "10"}, "items": [{"metadata": first}]}))

    async def watched(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        second = item("b", 11)["metadata"] | {"managedFields": "DEEP"}
        await response.write(as_deep(json.dumps({"type": "ADDED", "object": {"metadata": second}})) + b"\n")
        await asyncio.sleep(3600)
        return response

    server = Server(web.Response(body=listed, content_type="application/json"), watched)
    async with running_informer(server, tmp_path) as (found, _):
        await eventually(lambda: names(found) == {"a", "b"}, "both are read")


async def test_informer_treats_an_unknown_kind_as_empty_and_backs_off(tmp_path: Path) -> None:
    server = Server(refusal(404))
    async with running_informer(server, tmp_path) as (found, _):
        await eventually(lambda: found.absent, "the refusal")
        await asyncio.sleep(0.5)
        assert (found.listed, names(found), len(server.asked)) == (True, set(), 1)


async def test_informer_keeps_a_kind_absent_during_an_api_outage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(informer, "ABSENT_RETRY_S", 0.01)
    server = Server(refusal(404), refusal(503), refusal(503), refusal(503), page(item("a", 1)))
    async with running_informer(server, tmp_path) as (found, _):
        await eventually(lambda: "503" in found.error, "the refusal")
        assert found.absent
        await eventually(lambda: names(found) == {"a"} and not found.absent, "it is installed")


async def test_informer_honours_retry_after(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(informer, "BACKOFF_S", Backoff(0.01, 2.0))
    server = Server(refusal(429, **{"Retry-After": "1"}), page(item("a", 1)))
    async with running_informer(server, tmp_path) as (found, _):
        began = time.monotonic()
        await eventually(lambda: "429" in found.error, "the refusal")
        await eventually(lambda: names(found) == {"a"}, "the list")
        assert time.monotonic() - began > 0.9
        assert found.error == ""


async def test_informer_caches_our_own_write_and_ignores_older_events(tmp_path: Path) -> None:
    late = ("MODIFIED", item("a", 11))
    server = Server(
        page(item("a", 1)), stream(("MODIFIED", item("b", 5)), ends=True), stream(late, ("ADDED", item("c", 13)))
    )
    async with running_informer(server, tmp_path) as (found, _):
        await eventually(lambda: "b" in names(found), "news of b")
        found.update(json.dumps(item("a", 12)).encode())
        await eventually(lambda: "c" in names(found), "news of c")
        assert found.objects["", "a"].spec == {"n": 12}


@pytest.mark.quick
async def test_api_client_reloads_credentials_after_a_401(tmp_path: Path) -> None:
    server = Server(refusal(401), page())
    async with server.api(tmp_path) as api:
        with pytest.raises(ApiError, match="401 no"):
            await api.call("GET", POOLS.path)
        config = json.loads((tmp_path / "kubeconfig").read_text())
        config["users"][0]["user"]["token"] = "new"
        (tmp_path / "kubeconfig").write_text(json.dumps(config))
        server.answers = [lambda request: _echo(request)]
        assert await api.call("GET", POOLS.path) == b"Bearer new"


async def _echo(request: web.Request) -> web.Response:
    return web.Response(text=request.headers.get("Authorization", ""))


@pytest.mark.quick
async def test_unreachable_api_server_gives_a_one_line_error(tmp_path: Path) -> None:
    async with Server().api(tmp_path) as api:
        pass
    with pytest.raises(ApiError, match=r"http://127\.0\.0\.1:\d+ does not answer: "):
        await api.call("GET", POOLS.path)
    with pytest.raises(ApiError, match="cannot load credentials from "):
        await Api(tmp_path / "none").call("GET", POOLS.path)
    await api.close()


async def test_timeout_of_an_earlier_api_call_does_not_abort_a_later_one(tmp_path: Path) -> None:
    """The previous call's timeout must not keep running while the connection is idle."""

    async def answer(request: web.Request) -> web.StreamResponse:
        if request.path == "/small":
            return web.Response(text="{}")
        response = web.StreamResponse(headers={"Content-Length": str(40 * client.CHUNK_BYTES)})
        await response.prepare(request)
        for _ in range(40):
            await response.write(bytes(client.CHUNK_BYTES))
        return response

    async with serving(answer, tmp_path) as config:
        api = Api(config)
        for _ in range(5):
            async with api.open("GET", "/large", idle_timeout_s=1.5) as pieces:
                async for _ in pieces:
                    await asyncio.sleep(0.002)
            await asyncio.sleep(1.55)
            assert await api.call("GET", "/small") == b"{}"
        await api.close()


async def test_a_late_response_to_a_write_does_not_bring_back_a_deleted_object(tmp_path):
    server = Server(page(item("a", 1)), stream(("DELETED", item("a", 12))))
    async with running_informer(server, tmp_path) as (found, heard):
        await eventually(lambda: heard == ["a", "a"], "the deletion")
        found.update(json.dumps(item("a", 11)).encode())
        found.update(json.dumps(item("b", 13)).encode())
        assert names(found) == {"b"}


@pytest.mark.quick
async def test_an_error_whose_body_never_comes_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def answer(request: web.Request) -> None:
        await web.StreamResponse(status=503).prepare(request)
        await asyncio.sleep(3600)

    monkeypatch.setattr(client, "CALL_TIMEOUT_S", 0.05)
    async with Server(answer).api(tmp_path) as api, asyncio.timeout(5):
        with pytest.raises(ApiError, match="time-out"):
            await api.call("GET", POOLS.path)
