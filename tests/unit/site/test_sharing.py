"""Servers copy their files with secrets to each other, through real join endpoints on loopback."""

import asyncio
import socket
from contextlib import AsyncExitStack
from datetime import UTC, datetime

import pytest

from orchestrator.process.clock import BootClock
from orchestrator.site.join import endpoint
from orchestrator.site.join.client import JoinClient
from orchestrator.site.join.protocol import Denied
from orchestrator.site.shared import secret_files
from orchestrator.site.shared.secret_files import Inbox, SecretSharing, Version
from tests.support.notify.authorities import new_ca
from tests.support.waiting import eventually

FIRST, SECOND = (f"receivers: [{{name: hook, url: 'http://127.0.0.1/hunter{number}'}}]" for number in (1, 2))


class Servers(AsyncExitStack):
    def __init__(self, folder):
        super().__init__()
        self.folder, (self.ca, self.key), self.clients, self.reports = folder, new_ca(), {}, []
        tls = endpoint.server_context(self.ca, self.key, datetime.now(UTC))
        listed = [{"name": name, "address": "127.0.0.1", "public": name} for name in "abc"]
        for name in "abc":
            (folder / name / "join").mkdir(parents=True)
            (folder / name / "servers.yaml").write_text(f"servers: {listed}")
            config = f"{{name: {name}, run_dir: {folder}, etcd: {{endpoints: ['http://127.0.0.1:1']}}}}"
            (folder / name / "orchestrator.yaml").write_text(config)
            listener = self.enter_context(socket.create_server(("127.0.0.1", 0)))
            self.clients[name] = JoinClient(*listener.getsockname())
            put = Inbox(folder / name, self.key).put
            self.spawn(endpoint.Endpoint(None, self.ca, tls, BootClock(), put).serve(listener, None))

    def spawn(self, coroutine):
        task = asyncio.create_task(coroutine)
        self.push_async_callback(asyncio.wait, [task])
        self.callback(task.cancel)

    async def send(self, host, sealed):
        await self.clients[host].send_sealed(self.ca.decode(), sealed)

    def start(self, name, wall_ms):
        etc = self.folder / name
        sharing = SecretSharing(etc, name, Inbox(etc, self.key), self.send, BootClock(), self.reports.append)
        self.spawn(sharing.run(lambda: wall_ms))

    def file(self, name):
        return self.folder / name / "notifications.yaml"

    def have(self, text, names="abc"):
        return all((file.read_text() if file.exists() else None) == text for file in map(self.file, names))


@pytest.fixture
async def servers(tmp_path, monkeypatch):
    monkeypatch.setattr(secret_files, "INTERVAL_S", 0.1)
    async with Servers(tmp_path) as made:
        yield made


async def test_valid_changes_reach_every_server_whatever_its_clock(servers):
    servers.file("a").write_text(FIRST)
    servers.start("a", 9000)
    servers.start("b", 1000)
    await eventually(lambda: servers.have(FIRST, "ab") and list(servers.folder.glob("c/join/*.sealed")), within_s=120)
    for waiting in servers.folder.glob("c/join/*.sealed"):
        assert b"hunter" not in waiting.read_bytes()
        waiting.unlink()  # as by a reset
    servers.start("c", 99_000)
    await eventually(lambda: servers.have(FIRST), within_s=120)
    assert servers.file("c").stat().st_mode & 0o777 == 0o600

    for text, done in ((f"{FIRST}]", lambda: servers.reports), (SECOND, lambda: servers.have(SECOND))):
        assert servers.have(FIRST, "ac")
        (servers.folder / "draft").write_text(text)
        (servers.folder / "draft").replace(servers.file("b"))
        await eventually(done, within_s=120)
    servers.file("c").unlink()
    await eventually(lambda: not any(servers.file(name).exists() for name in "abc"), within_s=120)
    assert "hunter" not in str(servers.reports)


async def test_files_of_another_site_are_refused(servers):
    with pytest.raises(Denied, match="not from a server of this site"):
        await servers.send("a", Inbox(servers.folder, new_ca()[1]).seal({"dns.yaml": Version(1)}))
    assert not list(servers.folder.glob("a/join/*"))
