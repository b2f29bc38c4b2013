"""A signal withdraws a command's request, and the command says what it leaves behind."""

import asyncio
import json
import signal
from collections.abc import Iterator

import pytest

from fsm.records import Request
from fsm.types import PING_VERB
from orchestrator.cli import gateway, local_orchestrator
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.client.requests import send_request
from orchestrator.process.admin_client import AdminError
from tests.support.cli.fakes import KEYS, POOL, FakeSite
from tests.support.cli.fixtures import Run

HANDLERS = {signal.SIGINT: signal.default_int_handler, signal.SIGTERM: signal.SIG_DFL, signal.SIGHUP: signal.SIG_DFL}


@pytest.fixture(autouse=True)
def default_handlers() -> Iterator[None]:
    before = {signum: signal.signal(signum, handler) for signum, handler in HANDLERS.items()}
    yield
    for signum, handler in before.items():
        signal.signal(signum, handler)


def signal_while_waiting(site: FakeSite, signum: int, monkeypatch: pytest.MonkeyPatch) -> None:
    async def sleep(_seconds: float) -> None:
        assert stored_requests(site)
        # The signal goes to the loop's own thread, so it does not wake a main thread that waits for that one.
        asyncio.get_running_loop().call_soon(signal.raise_signal, signum)
        await asyncio.sleep(20)
        raise AssertionError("the wait was not cancelled")

    site.leader.answer = None
    monkeypatch.setattr(site.clock, "sleep", sleep)


def stored_requests(site: FakeSite) -> list[str]:
    return [key for key in site.server.items if key.startswith(KEYS.requests_prefix)]


@pytest.mark.parametrize("signum", HANDLERS)
def test_signal_withdraws_the_request(
    bgplb: Run, cli_site: FakeSite, signum: signal.Signals, monkeypatch: pytest.MonkeyPatch
) -> None:
    signal_while_waiting(cli_site, signum, monkeypatch)
    result = bgplb("pool", "hold", POOL, "--reason", "x")
    assert (result.exit_code, result.stderr) == (128 + signum, "bgplb: interrupted: the request was cancelled\n")
    assert not stored_requests(cli_site)
    assert signal.getsignal(signum) == HANDLERS[signum]


def test_interrupt_reaches_a_request_made_from_an_event_loop(
    cli_site: FakeSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def notebook() -> None:
        with pytest.raises(KeyboardInterrupt) as raised:
            send_request(cli_site.environment, None, "hold", POOL, "x")
        assert raised.value.__notes__ == ["the request was cancelled"]

    signal_while_waiting(cli_site, signal.SIGINT, monkeypatch)
    loop = asyncio.new_event_loop()
    began_s = loop.time()
    loop.run_until_complete(notebook())
    assert loop.time() - began_s < 15
    loop.close()
    assert not stored_requests(cli_site)


@pytest.mark.parametrize("end", [KeyboardInterrupt(), BgplbError(ExitCode.UNREACHABLE, "no etcd")])
def test_drain_whose_wait_ends_says_that_it_stays(
    bgplb: Run, end: BaseException, monkeypatch: pytest.MonkeyPatch
) -> None:
    def wait(*_: object) -> None:
        raise end

    monkeypatch.setattr(gateway, "finish_drain", wait)
    assert "gw-a stays drained until" in bgplb("gateway", "drain", "gw-a", "--reason", "x").stderr


def test_unanswered_mute_says_that_its_outcome_is_unknown(
    bgplb: Run, cli_site: FakeSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    def no_answer(*_: object) -> None:
        raise AdminError("no answer") from TimeoutError()

    monkeypatch.setattr(local_orchestrator, "query_admin", no_answer)
    config = "name: orch-1\nmanifests: /nowhere\netcd: {endpoints: ['http://127.0.0.1:1']}\n"
    (cli_site.folder / "orchestrator.yaml").write_text(config)
    assert "it is unknown whether" in bgplb("notify", "unmute").stderr


def test_ping_of_a_killed_command_is_not_listed_as_a_request(bgplb: Run, cli_site: FakeSite) -> None:
    cli_site.put(KEYS.request("a1"), Request("a1", PING_VERB, "a1", answer="a leader is running"))
    cli_site.put(KEYS.request("a2"), Request("a2", "hold", POOL, answer="held"))
    listed = json.loads(bgplb("fsm", "dump", "--history", "5", "-o", "json").stdout)["orders"]
    assert [each["verb"] for each in listed] == ["hold"]
