"""Per-test network namespaces, named after this process and removed by it."""

import itertools
import os
import re
import socket
import subprocess
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from dataplane.diff import Op, diff
from dataplane.errors import ProgramMissing
from dataplane.host import loop_thread
from dataplane.host.namespace import in_namespace
from dataplane.host.programs import Program, path_of
from dataplane.kernel import LinuxKernel
from dataplane.model import KernelState
from dataplane.neighbours import Announcer
from tests.support.kernel.fakes import FakeKernel
from tests.support.waiting import until

_numbers = itertools.count()


def need(*programs: Program) -> None:
    """Skip the test unless it runs as root and the programs are installed."""
    if os.geteuid() != 0:
        pytest.skip("needs root")
    for program in programs:
        try:
            path_of(program)
        except ProgramMissing:
            pytest.skip(f"needs {program}")


def unique(stem: str) -> str:
    """A name that no other run has; at most 15 characters, as interface names are."""
    return f"{stem}{os.getpid():x}{next(_numbers):x}"[:15]


def ip(*arguments: str) -> str:
    """Run iproute2 and return what it prints; an error fails the test.

    IPv6 addresses are added with `nodad`. Even with `accept_dad=0`, a new address is otherwise tentative until a kernel
    worker has run, and `bind` fails meanwhile.
    """
    if re.search(r"\baddr(ess)? (add|replace) \S*:", " ".join(arguments)) and "nodad" not in arguments:
        arguments += ("nodad",)
    done = subprocess.run([str(path_of("ip")), *arguments], capture_output=True, text=True, timeout=20, check=False)
    assert done.returncode == 0, f"ip {' '.join(arguments)}: {done.stderr}"
    return done.stdout


@contextmanager
def as_own_namespace(namespace):
    """Make a namespace the process's own, as an agent's is. That includes the side thread, which starts nft."""
    with in_namespace(namespace), pytest.MonkeyPatch.context() as patch:
        aside = loop_thread._loop.__wrapped__()
        patch.setattr(loop_thread, "_loop", lambda: aside)
        try:
            yield
        finally:
            aside.call_soon_threadsafe(aside.stop)
            until(lambda: not aside.is_running(), "the side thread ends")
            aside.close()


def inside(namespace: str, *command: str) -> subprocess.CompletedProcess[str]:
    """Run a command inside a namespace."""
    return subprocess.run(
        [str(path_of("ip")), "netns", "exec", namespace, *command],
        capture_output=True, text=True, timeout=30, check=False, stdin=subprocess.DEVNULL,
    )  # fmt: skip


def shell(namespace: str, script: str) -> str:
    """Run a script inside a namespace and return what it prints; an error fails the test."""
    done = inside(namespace, "sh", "-ec", script)
    assert done.returncode == 0, f"{script}: {done.stderr}"
    return done.stdout


def socket_in(namespace: str, *arguments: int) -> socket.socket:
    with in_namespace(namespace):
        return socket.socket(*arguments)


@pytest.fixture
def make_namespace() -> Iterator[Callable[[], str]]:
    """A factory for empty namespaces. Teardown removes them and the processes that serve their interfaces."""
    need("ip")
    made: list[str] = []

    def make() -> str:
        name = f"bgplb-t{os.getpid()}-{next(_numbers):x}"  # the form that the next run's sweep recognises
        ip("netns", "add", name)
        made.append(name)
        ip("-n", name, "link", "set", "lo", "up")
        return name

    yield make
    for name in made:
        # A TUN device would be moved, not removed, when its namespace goes: its process must end first.
        listing = ip("-n", name, "-o", "link", "show")
        for line in listing.splitlines():
            device = line.split(": ")[1].split("@")[0]
            if device != "lo":
                subprocess.run(
                    [str(path_of("ip")), "-n", name, "link", "del", device], capture_output=True, check=False
                )
        ip("netns", "del", name)


@pytest.fixture
def namespace(make_namespace: Callable[[], str]) -> str:
    """One empty namespace."""
    return make_namespace()


@pytest.fixture
def key_file(tmp_path: Path) -> Path:
    """Where a test's private key goes."""
    return tmp_path / "keys" / "private.key"


def wire(namespace: str, one: str, other: str) -> None:
    """A veth pair in that namespace, both ends up."""
    ip("-n", namespace, "link", "add", one, "type", "veth", "peer", "name", other)
    for name in (one, other):
        ip("-n", namespace, "link", "set", name, "up")


def announce_address(namespace: str, interface: str, address: str) -> None:
    """Send one gratuitous ARP or unsolicited neighbour advertisement. Needs a running event loop."""
    with in_namespace(namespace), closing(Announcer(interface, lambda *_: None)) as announcer:
        announcer.announce(address)


async def converge(kernel: LinuxKernel | FakeKernel, desired: KernelState, tables: Iterable[int]) -> tuple[Op, ...]:
    """Apply the desired state, and return the operations that were needed. Raises KernelError."""
    ops = diff(await kernel.read(tables, desired.sysctls), desired)
    await kernel.apply(ops)
    return ops
