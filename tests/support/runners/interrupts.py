"""A pytest plugin that lets the workers of an interrupted parallel run finish their teardown.

Left to itself, xdist interrupts a worker after 5 s and kills it after 10 s, which is too soon to remove a lab.
"""

import os
import signal
import time
from contextlib import suppress

TEARDOWN_LIMIT_S = 120


def pytest_configure(config):
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(Workers(), "bgplb-workers")


def pytest_sessionstart(session):
    if hasattr(session.config, "workerinput"):
        handle_interrupts(interrupt_once)


def handle_interrupts(handler) -> None:
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, handler)


def interrupt_once(number, frame):
    """A signal to the process group, such as Ctrl-C, arrives a second time from the controller."""
    handle_interrupts(lambda *_: None)  # SIG_IGN would be inherited by the programs that teardown starts
    raise KeyboardInterrupt


class Workers:
    """Runs in the controller: passes an interrupt on to the workers, and waits for them."""

    def __init__(self) -> None:
        self.pids = {}
        self.running = set()

    def pytest_xdist_newgateway(self, gateway):
        channel = gateway.remote_exec("import os; channel.send(os.getpid())")
        self.pids[gateway.id] = channel.receive()
        channel.waitclose()

    def pytest_testnodeready(self, node):
        self.running.add(node)

    def pytest_testnodedown(self, node):
        self.running.discard(node)

    def pytest_keyboard_interrupt(self):
        for node in self.running:
            with suppress(ProcessLookupError):
                os.kill(self.pids[node.gateway.id], signal.SIGINT)
        deadline = time.monotonic() + TEARDOWN_LIMIT_S
        for node in self.running:
            with suppress(node.channel.TimeoutError, node.channel.RemoteError, EOFError):
                node.channel.waitclose(max(0, deadline - time.monotonic()))
