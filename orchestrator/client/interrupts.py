"""Lets a command clean up, and say what it leaves behind, when a signal ends it."""

import signal
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from types import FrameType
from typing import NoReturn

from orchestrator.client.errors import BgplbError, ExitCode

INTERRUPTS = (KeyboardInterrupt, SystemExit)


@contextmanager
def exit_on_signals() -> Iterator[None]:
    """Turn SIGTERM and SIGHUP into SystemExit, unless the program handles or ignores them."""
    with ExitStack() as restore:
        if threading.current_thread() is threading.main_thread():
            for signum in (signal.SIGTERM, signal.SIGHUP):
                if signal.getsignal(signum) is signal.SIG_DFL:
                    restore.callback(signal.signal, signum, signal.signal(signum, _exit))
        yield


def _exit(signum: int, _frame: FrameType | None) -> NoReturn:
    raise SystemExit(128 + signum)


@contextmanager
def noting_interrupt(text: str) -> Iterator[None]:
    """Add `text` as a note to an interrupt of the block. The CLI prints it."""
    try:
        with exit_on_signals():
            yield
    except INTERRUPTS as interrupt:
        interrupt.add_note(text)
        raise


@contextmanager
def leaves_behind(text: str) -> Iterator[None]:
    """Tell the user `text` if the block, which waits for a change that is made, is interrupted or loses etcd."""
    try:
        with noting_interrupt(text):
            yield
    except BgplbError as error:
        if error.code != ExitCode.UNREACHABLE:
            raise
        raise BgplbError(error.code, f"{error}\n{text}") from error
