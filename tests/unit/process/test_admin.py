"""The admin socket: who may open it, what it answers, and what it survives."""

import asyncio
import json
import stat
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Any

import pytest

from orchestrator.process.admin import MAX_REQUEST_BYTES, AdminServer, requested_history
from orchestrator.process.admin_client import AdminError, CommandRefused, query_admin


async def dump(request: Mapping[str, Any]) -> object:
    """A handler that echoes its request."""
    return {"schema": 1, "history": requested_history(request)}


async def refuse(request: Mapping[str, Any]) -> object:
    """A handler that rejects every request."""
    raise CommandRefused("not the leader")


@pytest.fixture
async def served(tmp_path: Path) -> AsyncIterator[Path]:
    """Serve an admin socket and yield its path."""
    server = AdminServer(tmp_path / "run" / "orch-1.sock", {"dump": dump, "status": refuse})
    await server.start()
    yield tmp_path / "run" / "orch-1.sock"
    await server.close()


async def raw(path: Path, *lines: bytes) -> list[bytes]:
    """Send raw bytes and read the response until the server closes."""
    reader, writer = await asyncio.open_unix_connection(path)
    writer.write(b"".join(lines))
    writer.write_eof()
    async with asyncio.timeout(10):
        answer = await reader.read()
    writer.close()
    return answer.splitlines()


async def test_admin_socket_is_open_only_to_owner_and_group(served: Path) -> None:
    mode = await asyncio.to_thread(lambda: served.stat().st_mode)
    assert stat.S_ISSOCK(mode)
    assert stat.S_IMODE(mode) == 0o660
    assert [path.name for path in served.parent.iterdir()] == ["orch-1.sock"]


async def test_admin_socket_answers_each_request_in_one_line(served: Path) -> None:
    assert await asyncio.to_thread(query_admin, served, {"cmd": "dump", "history": 5}) == {"schema": 1, "history": 5}
    lines = await raw(served, b'{"cmd":"dump"}\n', b'{"cmd":"dump","history":7}\n')
    assert [json.loads(line)["history"] for line in lines] == [0, 7]


async def test_admin_command_refusal_reaches_the_client(served: Path) -> None:
    with pytest.raises(CommandRefused, match="not the leader"):
        await asyncio.to_thread(query_admin, served, {"cmd": "status"})


@pytest.mark.parametrize(
    ("line", "said"),
    [
        (b"dump\n", "a request is one line of JSON"),
        (b"\xff\xfe\n", "a request is one line of JSON"),
        (b"[" * 3000 + b"\n", "a request is one line of JSON"),
        (b"[]\n", "cmd is one of dump, status"),
        (b'{"cmd":["dump"]}\n', "cmd is one of dump, status"),
        (b'{"cmd":"dump","history":201}\n', "history is a whole number of 0 to 200"),
        (b'{"cmd":"dump","history":"x"}\n', "history is a whole number of 0 to 200"),
        (b'{"cmd":"shutdown"}\n', "cmd is one of dump, status"),
    ],
)
async def test_admin_socket_reports_a_bad_request_and_serves_the_next(served: Path, line: bytes, said: str) -> None:
    first, second = await raw(served, line, b'{"cmd":"dump"}\n')
    assert json.loads(first) == {"error": said}
    assert json.loads(second)["schema"] == 1


async def test_admin_socket_drops_an_oversized_request(served: Path) -> None:
    assert await raw(served, b"x" * (MAX_REQUEST_BYTES * 4)) == []
    assert await asyncio.to_thread(query_admin, served, {"cmd": "dump"}) == {"schema": 1, "history": 0}


async def test_admin_socket_delivers_a_multi_megabyte_response(tmp_path: Path) -> None:
    async def long(request: Mapping[str, Any]) -> object:
        return {"text": "x" * 3_000_000}

    server = AdminServer(tmp_path / "a.sock", {"long": long})
    await server.start()
    assert len((await asyncio.to_thread(query_admin, tmp_path / "a.sock", {"cmd": "long"}))["text"]) == 3_000_000
    await server.close()


async def test_stale_admin_socket_is_replaced_but_a_live_one_is_not(tmp_path: Path) -> None:
    path = tmp_path / "a.sock"
    dead = await asyncio.start_unix_server(lambda reader, writer: None, path)
    dead.close()
    await dead.wait_closed()
    assert path.is_socket() or not path.exists()
    first, second = AdminServer(path, {"dump": dump}), AdminServer(path, {"dump": dump})
    await first.start()
    with pytest.raises(AdminError, match="another process serves this socket"):
        await second.start()
    assert await asyncio.to_thread(query_admin, path, {"cmd": "dump"}) == {"schema": 1, "history": 0}
    await first.close()
    assert not path.exists()


async def test_admin_request_times_out_when_the_daemon_hangs(tmp_path: Path) -> None:
    async def never(request: Mapping[str, Any]) -> object:
        await asyncio.Event().wait()
        return None

    server = AdminServer(tmp_path / "a.sock", {"never": never})
    await server.start()
    with pytest.raises(AdminError, match="no answer within 0 s; look at the daemon's log"):
        await asyncio.to_thread(query_admin, tmp_path / "a.sock", {"cmd": "never"}, timeout_s=0.2)
    await server.close()


async def test_missing_admin_socket_error_asks_whether_the_daemon_runs(tmp_path: Path) -> None:
    with pytest.raises(AdminError, match=r"none\.sock: No such file or directory; is the daemon running"):
        await asyncio.to_thread(query_admin, tmp_path / "none.sock", {"cmd": "dump"})


async def test_command_of_a_client_that_gave_up_is_not_carried_out(tmp_path: Path) -> None:
    done: list[object] = []

    async def mute(request: Mapping[str, Any]) -> object:
        done.append(request["n"])
        return {}

    server = AdminServer(path := tmp_path / "orch-1.sock", {"mute": mute})
    await server.start()
    with pytest.raises(AdminError, match="no answer"):
        query_admin(path, {"cmd": "mute", "n": 1}, 0.05)  # blocks the server's loop, like a stall
    assert await raw(path, b'{"cmd": "mute", "n": 2}\n') == [b"{}"]
    await server.close()
    assert done == [2]
