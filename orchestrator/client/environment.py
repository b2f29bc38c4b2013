"""A client's injectable dependencies, its configuration, and its access to etcd and to daemon sockets."""

import os
import pwd
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fsm.ports import Clock
from orchestrator.client.errors import BgplbError, ExitCode

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

    from orchestrator.config.cli import CliConfig
    from orchestrator.config.sections import Etcd
    from orchestrator.store.port import Store

ETC = Path("/etc/bgplb")
RUN = Path("/run/bgplb")
DEFAULT_CONFIG_FILES = ("cli.yaml", "orchestrator.yaml", "edge-agent.yaml", "node-agent.yaml")
"""Configuration files searched, in order, for the etcd settings when --config is not given."""
SIGNAL_CHECK_S = 0.1
"""A signal does not end a wait if it arrives just before it or in another thread. Its handler runs after the wait."""


def silence_grpc() -> None:
    """Turn off gRPC's own logging, which duplicates our error messages. Call before importing grpc."""
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")


def open_etcd(etcd: Etcd, clock: Clock) -> Store:
    """Open the etcd store from within a running event loop. Raises BgplbError if a credential file is unreadable."""
    silence_grpc()
    from orchestrator.store.connect import as_daemon, open_store

    try:
        with as_daemon("orchestrator", etcd):  # root may be using the orchestrator's credentials
            return open_store(etcd, clock)
    except OSError as error:
        raise unreadable_credentials(error) from error


def unreadable_credentials(error: OSError) -> BgplbError:
    hint = "use sudo" if isinstance(error, PermissionError) and os.geteuid() else "it is named in the section etcd"
    return BgplbError(ExitCode.BAD_INPUT, f"{error.filename}: cannot be read: {error.strerror}; {hint}")


def _user() -> str:
    if os.environ.get("SUDO_USER"):
        return os.environ["SUDO_USER"]
    try:
        return pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        return f"uid {os.getuid()}"


def _clock() -> Clock:
    from orchestrator.process.clock import BootClock

    return BootClock()


def _wall_ms() -> int:
    from orchestrator.process.clock import wall_ms

    return wall_ms()


@dataclass(frozen=True)
class Environment:
    """A client's external dependencies, replaceable in tests. `wall_ms` is for timestamps, never for timeouts."""

    open_store: Callable[[Etcd, Clock], Store] = open_etcd
    clock: Clock = field(default_factory=_clock)
    wall_ms: Callable[[], int] = _wall_ms
    user: Callable[[], str] = _user
    is_root: Callable[[], bool] = lambda: os.geteuid() == 0
    etc: Path = ETC
    run: Path = field(default_factory=lambda: Path(os.environ.get("BGPLB_RUN_DIR") or RUN))


def default_config_file(env: Environment) -> Path | None:
    """Return the file to use without --config: the first of DEFAULT_CONFIG_FILES in `env.etc`, or None."""
    return next((env.etc / name for name in DEFAULT_CONFIG_FILES if (env.etc / name).is_file()), None)


def cli_config(env: Environment, path: Path | None) -> CliConfig:
    """Load the CLI configuration, or the `etcd` section of a daemon's. Raises BgplbError listing every problem."""
    from orchestrator.config.cli import CliConfig
    from orchestrator.config.files import load
    from orchestrator.config.problems import ConfigError

    if path is None:
        path = default_config_file(env)
    if path is None:
        names = ", ".join(DEFAULT_CONFIG_FILES)
        text = (
            "no configuration: this host is not set up yet. Run 'bgplb init' on the server, or on a gateway the "
            f"'bgplb join' command that it prints. To manage an existing site, give --host SERVER or "
            f"--kubeconfig FILE, or write {env.etc}/cli.yaml "
            f"('bgplb config example cli' shows one) or give --config; none of {names} is there"
        )
        raise BgplbError(ExitCode.BAD_INPUT, text)
    try:
        return load(path, CliConfig)
    except ConfigError as error:
        from orchestrator.config.roles import DAEMON_MODELS

        for model in DAEMON_MODELS.values():
            with suppress(ConfigError):
                return CliConfig(etcd=load(path, model).etcd)
        raise BgplbError(ExitCode.BAD_INPUT, str(error)) from error


def _ignore_late_grpc_events(loop: AbstractEventLoop, context: dict[str, Any]) -> None:
    """gRPC gives the end of a connection attempt that timed out to the next loop, and fails to wake the closed one."""
    if not (isinstance(context.get("exception"), RuntimeError) and "PollerCompletionQueue" in context["message"]):
        loop.default_exception_handler(context)


def run_blocking[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on a private event loop, leaving the caller's loop alone, whether or not it is running."""
    import asyncio
    from concurrent.futures import Future, ThreadPoolExecutor, wait

    async def interruptible() -> T:
        task = asyncio.ensure_future(coroutine)
        asyncio.wrap_future(interrupted).add_done_callback(lambda _: task.cancel())
        return await task

    def run(main: Coroutine[Any, Any, T]) -> T:
        with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:  # asyncio.run unsets the thread's loop
            runner.get_loop().set_exception_handler(_ignore_late_grpc_events)
            return runner.run(main)

    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        loop = None
    if loop is None:
        return run(coroutine)
    interrupted = Future[None]()
    with ThreadPoolExecutor(1) as executor:  # a thread runs only one loop at a time
        executor.submit(lambda: None).result()  # a thread whose start is interrupted would not be waited for
        try:
            outcome = executor.submit(run, interruptible())
            while not outcome.done():
                wait([outcome], SIGNAL_CHECK_S)
            return outcome.result()
        except KeyboardInterrupt, SystemExit:  # signals reach only the main thread
            interrupted.set_result(None)
            raise


def with_store[T](
    env: Environment, path: Path | None, action: Callable[[Store, CliConfig], Awaitable[T]], *, check: bool = True
) -> T:
    """Connect to the etcd named in the configuration file `path`, run `action` on it, and return the result.

    Store errors are raised as BgplbError. Data in a newer format than this version supports is refused before `action`
    runs; with `check` off, `action` must call `check_format` itself.
    """
    from orchestrator.store.identity.generation import check_format
    from orchestrator.store.port import StoreError, Unavailable
    from orchestrator.store.schema.keys import Keys
    from orchestrator.store.schema.records import RecordError

    config = cli_config(env, path)

    async def run() -> T:
        store = env.open_store(config.etcd, env.clock)
        try:
            if check:
                await check_format(store, Keys(config.etcd.prefix))
            return await action(store, config)
        except Unavailable as error:
            from orchestrator.store.etcd_faults import tls_fault

            if fault := await tls_fault(config.etcd, env.wall_ms()):
                raise Unavailable(fault) from error
            raise
        finally:
            await store.close()

    try:
        return run_blocking(run())
    except StoreError as error:
        members = ", ".join(config.etcd.endpoints)
        raise BgplbError(ExitCode.UNREACHABLE, f"{error} (etcd: {members})") from error
    except RecordError as error:
        raise BgplbError(ExitCode.CHECK_FAILED, f"etcd has data that this version can't read: {error}") from error


def query_daemon(path: Path, request: dict[str, object], timeout_s: float = 5.0) -> dict[str, Any]:
    """Send a request to a daemon's admin socket and return the response. Raises BgplbError."""
    from orchestrator.process.admin_client import AdminError, CommandRefused, query_admin

    try:
        response = query_admin(path, request, timeout_s)
    except AdminError as error:
        raise BgplbError(ExitCode.UNREACHABLE, str(error)) from error
    except CommandRefused as error:
        raise BgplbError(ExitCode.REFUSED, f"{path}: {error}") from error
    if not isinstance(response, dict):
        raise BgplbError(ExitCode.UNREACHABLE, f"{path}: the response is not a JSON object; is this a bgplb socket?")
    return response
