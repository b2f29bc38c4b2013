"""Where the live page is served, and to which host names. The HTTP server is a fake."""

import gzip
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock, call

import pytest
import yaml

from orchestrator.cli import page as command
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.config.files import parse
from orchestrator.config.orchestrator import OrchestratorConfig
from orchestrator.daemons import page_switch
from orchestrator.process.http import HttpError

OWN, OTHER, MISSING = "10.8.0.1:8080", "10.8.0.2:8080", "10.8.0.3:8080"
SETTINGS = {
    "name": "orch-1",
    "etcd": {"endpoints": ["http://127.0.0.1:2379"]},
    "http": {"page_names": ["fixed.example.net"]},
}
HTTP = parse(yaml.safe_dump(SETTINGS).encode(), OrchestratorConfig, "orchestrator.yaml").http


class Page:
    """`listening` has the handler of each address besides `http.listen`."""

    def __init__(self, file):
        self.file, self.listening, self.data = file, {}, AsyncMock(return_value=gzip.compress(b"{}"))
        self.switch = page_switch.PageSwitch(HTTP, file, self.data, str, SimpleNamespace(now=float))

    def server(self, address, registry, ready, clock, reply):
        async def start():
            if address == MISSING:
                raise HttpError("no such address")
            self.listening[address] = reply

        assert (list(registry.collect()), ready, clock.now()) == ([], str, 0), "it serves no metrics"
        return SimpleNamespace(start=start, close=AsyncMock(side_effect=lambda: self.listening.pop(address)))

    async def set(self, **settings):
        if settings:
            self.file.write_text(yaml.safe_dump(settings))
        return await self.switch.reload({})

    async def status(self, host="localhost"):
        return (await self.switch.reply("/", {"host": host} if host else {})).status


@pytest.fixture
def page(tmp_path, monkeypatch):
    page = Page(tmp_path / "page.yaml")
    monkeypatch.setattr(page_switch, "HttpServer", page.server)
    return page


async def test_by_default_the_page_is_off_and_then_only_on_loopback(page):
    assert await page.status() == 404
    assert await page.set() == {"enabled": False, "addresses": [], "problem": None}
    for listen in (None, "127.0.0.1:9177"):
        assert (await page.set(enabled=True, listen=listen))["addresses"] == ["127.0.0.1:9177"]
        assert (await page.status(), page.listening) == (200, {})


async def test_an_address_is_served_only_while_the_settings_name_it(page):
    for settings, addresses in [
        ({"enabled": True, "listen": OWN}, [OWN]),
        ({"enabled": True, "listen": OTHER}, [OTHER]),
        ({"enabled": "perhaps", "listen": OWN}, [OTHER]),
        ({"enabled": True, "listen": MISSING}, []),
        ({"enabled": True, "listen": OWN}, [OWN]),
        ({"enabled": False, "listen": OWN}, []),
    ]:
        await page.set(**settings)
        assert page.listening == dict.fromkeys(addresses, page.switch.reply)
    assert await page.status() == 404


async def test_no_foreign_domain_can_be_pointed_at_the_page(page):
    await page.set(enabled=True, names=["own.example.net"])
    for host in ("10.8.0.1:80", "[::ffff:10.8.0.1]:80", "server", "OWN.example.net:8080", "fixed.example.net"):
        assert await page.status(host) == 200, host
    for host in ("", ":80", "example.net", "x.own.example.net", "10.8.0.1.example.net"):
        assert await page.status(host) == 421, host
    await page.set(enabled=True)
    assert await page.status("own.example.net") == 421


async def test_unchanged_settings_keep_the_page_and_its_cached_data(page):
    for _ in range(2):
        await page.set(enabled=True)
        assert (await page.switch.reply("/status.json", {"host": "localhost"})).body == b"{}"
    assert page.data.call_count == 1


@pytest.mark.parametrize("before", [None, b"enabled: false"])
def test_an_address_that_the_orchestrator_refuses_is_not_served_later(tmp_path, before):
    file, local = tmp_path / "page.yaml", MagicMock(folder=tmp_path)
    local.locked, local.query.return_value = nullcontext, {"problem": "no such address"}
    if before:
        file.write_bytes(before)
    with pytest.raises(BgplbError, match="nothing was changed") as raised:
        command._apply_settings(local, {"enabled": True, "listen": MISSING})
    assert (raised.value.code, local.query.mock_calls) == (ExitCode.REFUSED, [call({"cmd": "page"})] * 2)
    assert (file.read_bytes(), file.stat().st_mode & 0o777) == (before, 0o644) if before else not file.exists()


def test_the_orchestrator_may_read_the_settings_but_not_change_them(tmp_path):
    local = MagicMock(folder=tmp_path, locked=nullcontext)
    local.query.return_value = {"problem": ""}
    assert [command._apply_settings(local, {"enabled": True}) for _ in range(2)] == [True, False], "new only once"
    assert (tmp_path / "page.yaml").stat().st_mode & 0o777 == 0o644
