"""What the setup workflows share: waiting, reporting through callbacks, and how commands load them."""

import asyncio
import subprocess
import sys
from operator import not_
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from dataplane.errors import ProgramMissing
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.site import preflight
from orchestrator.site.environment import SetupEnv
from orchestrator.site.install import RECORD_FILE, InstallRecord, write_record
from orchestrator.site.setup import bundle, gateway
from orchestrator.site.setup.reset import reset_host
from orchestrator.site.waiting import wait_until
from tests.support.cli.fakes import InstantClock


@pytest.fixture
def messages() -> list[str]:
    return []


@pytest.fixture
def env(tmp_path: Path, messages: list[str]) -> SetupEnv:
    return SetupEnv(clock=InstantClock(0.0), etc=tmp_path, report=messages.append, progress=messages.append)


@pytest.mark.parametrize(
    ("timeout_s", "result", "retried"), [(0, "a", []), (1, "b", ["a"]), (2, "", ["a", "b"]), (60, "", ["a", "b"])]
)
async def test_wait_until_returns_the_last_result_when_done_or_out_of_time(timeout_s, result, retried):
    clock, results, seen = InstantClock(0.0), iter(["a", "b", ""]), []

    async def read() -> str:
        return next(results)

    assert await wait_until(clock, read, not_, timeout_s, 1, seen.append) == result
    assert (seen, clock.now()) == (retried, len(retried))


def test_wait_until_healthy_allows_an_asyncio_check_and_reports_each_reason_once(env, messages):
    async def check():
        return [("tunnel", "it is down", "open the port")] if env.clock.now() < bundle.QUIET_S + 5 else []

    bundle.wait_until_healthy(env, "gw-a", lambda: asyncio.run(check()))
    assert messages == ["waiting: the services are starting", "waiting: it is down"]


def test_wait_until_healthy_times_out_with_the_failed_check_and_its_fix(env):
    with pytest.raises(BgplbError, match="tunnel: it is down\n  -> open the port\ngw-a is not healthy") as raised:
        bundle.wait_until_healthy(env, "gw-a", lambda: [("tunnel", "it is down", "open the port")])
    assert (raised.value.code, env.clock.now()) == (ExitCode.TIMED_OUT, bundle.HEALTHY_TIMEOUT_S)


def test_reset_host_reports_progress_through_its_callback_and_prints_nothing(env, messages, capsys):
    reset_host(env, confirm=pytest.fail, cleanup=None)
    assert [each.partition(":")[0] for each in messages] == ["nothing to undo"]
    assert tuple(capsys.readouterr()) == ("", "")


def test_reset_host_keeps_the_install_record_when_confirmation_is_declined(env, monkeypatch):
    monkeypatch.setattr("orchestrator.site.setup.reset.setup_lock", lambda _: pytest.fail("it would change this host"))
    write_record(env.etc, InstallRecord("gw-a"))
    with pytest.raises(BgplbError, match="deletes its keys; confirm with --yes"):
        reset_host(env, confirm=lambda _: False, cleanup=None)
    assert (env.etc / RECORD_FILE).exists()


def test_reset_host_reports_a_corrupt_install_record_as_a_bgplb_error(env):
    (env.etc / RECORD_FILE).write_text("{")
    with pytest.raises(BgplbError, match="is damaged") as raised:
        reset_host(env, confirm=pytest.fail, cleanup=None)
    assert raised.value.code == ExitCode.REFUSED


def loaded_by(code: str) -> set[str]:
    command = [sys.executable, "-c", f"import sys; {code}; print(*sys.modules)"]
    return set(subprocess.run(command, capture_output=True, text=True, check=True).stdout.split())


def test_no_command_imports_grpc_before_it_can_turn_its_logging_off():
    assert "grpc" not in loaded_by("from orchestrator.cli.main import LazyCommands; list(LazyCommands().values())")


def test_site_setup_modules_import_neither_the_cli_nor_typer():
    modules = "pkgutil.walk_packages(site.__path__, 'orchestrator.site.')"
    loaded = loaded_by(f"import pkgutil; from orchestrator import site; [__import__(each.name) for each in {modules}]")
    assert "orchestrator.site.setup.server" in loaded
    assert not {"typer", "orchestrator.cli"} & loaded


def test_joining_with_a_token_loads_nothing_of_kubernetes():
    assert "orchestrator.kube" not in loaded_by("import orchestrator.cli.join, orchestrator.site.setup.gateway")


@pytest.mark.parametrize(
    ("ready_at_s", "waited_s", "notes"),
    [(3, 3, []), (99, gateway.STANDBY_TIMEOUT_S, ["note: this gateway is not a standby yet: drained"])],
)
async def test_join_waits_until_the_gateway_is_a_standby(env, messages, ready_at_s, waited_s, notes):
    async def agent(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.0 %d -\r\n\r\ndrained\n" % (503 if env.clock.now() < ready_at_s else 200))
        writer.close()

    async with await asyncio.start_server(agent, "127.0.0.1", 0) as server:
        await gateway.await_standby(env, f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
    assert (env.clock.now(), messages) == (waited_s, notes)


async def test_setup_needs_wireguard_go_only_without_the_kernel_module(monkeypatch):
    monkeypatch.setattr("dataplane.host.programs.FOLDERS", ())
    monkeypatch.setattr(preflight, "kernel_has_wireguard", AsyncMock(side_effect=[True, False]))
    await preflight.check_wireguard()
    with pytest.raises(ProgramMissing, match="wireguard-go"):
        await preflight.check_wireguard()
