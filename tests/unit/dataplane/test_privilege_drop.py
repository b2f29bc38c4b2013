"""What a daemon and its children give up, and in which order. The kernel and the processes are fakes."""

import asyncio
import ctypes
import errno
import os
import resource
import signal
import sys
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock, Mock, call

import pytest

from dataplane.errors import KernelRefused
from dataplane.host import capabilities, hooks, programs
from dataplane.host.capabilities import Capability, Sets
from orchestrator import daemons
from orchestrator.daemons import sender_process
from orchestrator.process import hardening, process

USERS = {"hook": SimpleNamespace(pw_uid=901, pw_gid=902)}
IDENTITY = {"user": 901, "group": 902, "extra_groups": ()}
NULL, PIPE = asyncio.subprocess.DEVNULL, asyncio.subprocess.PIPE
SETPCAP, NET_ADMIN, NET_RAW, SYS_ADMIN = (1 << number for number in (8, 12, 13, 21))
ALL = (1 << 41) - 1


@pytest.fixture
def host(monkeypatch):
    """A root process whose child prints `output`, and exits with 3."""
    host = Mock(output=[b"done\xff"], PRIO_PGRP=os.PRIO_PGRP, **{"geteuid.return_value": 0})
    host.child = Mock(pid=4242, wait=AsyncMock(return_value=3))
    host.child.stdout.read = AsyncMock(side_effect=lambda size: size > 0 and host.output and host.output.pop(0))
    host.killpg.side_effect, host.setpriority.side_effect = ProcessLookupError, PermissionError
    host.start = AsyncMock(return_value=host.child)
    monkeypatch.setattr(asyncio, "create_subprocess_exec", host.start)
    monkeypatch.setattr(hooks, "os", host)
    monkeypatch.setattr(hooks, "in_side_thread", lambda work: work)
    for module in (hooks, programs):
        monkeypatch.setattr(module, "pwd", SimpleNamespace(getpwnam=USERS.__getitem__))
    return host


@pytest.fixture
def hook(tmp_path):
    """A link in one folder to a program in another."""
    for folder in ("etc", "lib"):
        (tmp_path / folder).mkdir(mode=0o755)
    (tmp_path / "lib/hook").touch(mode=0o755)
    (tmp_path / "etc/hook").symlink_to(tmp_path / "lib/hook")
    return tmp_path / "etc/hook"


@pytest.mark.root
@pytest.mark.parametrize(("euid", "user", "identity"), [(0, "hook", IDENTITY), (1, "hook", {}), (0, "absent", {})])
async def test_a_hook_gets_neither_roots_identity_nor_the_environment(host, hook, euid, user, identity):
    host.geteuid.return_value = euid
    assert await hooks.run_hook(hook, ["set"], "input", user, 60) == (3, "done\ufffd")
    environment = {"PATH": ":".join(programs.FOLDERS), "LC_ALL": "C.UTF-8"}
    host.start.assert_called_once_with(
        hook, "set", stdin=PIPE, stdout=PIPE, stderr=NULL, cwd="/", env=environment, start_new_session=True, **identity
    )
    assert host.child.stdin.mock_calls == [call.write(b"input"), call.close()]
    host.setpriority.assert_called_once_with(os.PRIO_PGRP, 4242, 0)
    host.killpg.assert_called_once_with(4242, signal.SIGKILL)


@pytest.mark.root
@pytest.mark.parametrize("part", ["lib/hook", "lib", "etc"])
@pytest.mark.parametrize(("owner", "mode"), [(1, 0o755), (0, 0o775), (0, 0o757)])
async def test_a_hook_that_another_user_can_replace_is_not_started(host, hook, tmp_path, part, owner, mode):
    os.chown(tmp_path / part, owner, 0)
    (tmp_path / part).chmod(mode)
    with pytest.raises(PermissionError, match="must belong to root") as refused:
        await hooks.run_hook(hook, [], "", "hook", 60)
    assert (refused.value.errno, host.start.called) == (errno.EPERM, False)


@pytest.mark.root
async def test_a_hook_that_prints_too_much_or_hangs_is_killed_with_its_children(host, hook):
    host.output = [bytes(hooks.MAX_OUTPUT_BYTES)]
    assert len((await hooks.run_hook(hook, [], "", "hook", 60))[1]) == hooks.MAX_OUTPUT_BYTES
    host.output = [bytes(hooks.MAX_OUTPUT_BYTES), b"x"]
    with pytest.raises(OSError, match=rf"Errno {errno.EFBIG}. it prints more"):
        await hooks.run_hook(hook, [], "", "hook", 60)
    host.child.wait = lambda: asyncio.sleep(0)
    with pytest.raises(TimeoutError):
        await hooks.run_hook(hook, [], "", "hook", 0)
    assert host.killpg.call_count == 3


@pytest.mark.root
async def test_a_process_that_keeps_the_hooks_pipe_open_is_awaited_for_one_second(host, hook, monkeypatch):
    monkeypatch.setattr(asyncio, "timeout", timeout := Mock(wraps=asyncio.timeout))
    host.child.stdout.read.side_effect = b"", TimeoutError
    assert await hooks.run_hook(hook, [], "", "hook", 60) == (3, "")
    assert timeout.call_args_list == [call(60), call(1)]


async def test_a_program_that_is_started_as_a_user_keeps_no_group_of_root(host, monkeypatch):
    monkeypatch.setattr(programs, "path_of", lambda name: f"/bin/{name}")
    await programs.start_as("hook", "etcd", {"A": "b"})
    with pytest.raises(KeyError):
        await programs.start_as("absent", "etcd", {})
    host.start.assert_called_once_with(
        "/bin/etcd", stdin=NULL, stdout=NULL, stderr=NULL, cwd="/", env={"A": "b"}, **IDENTITY
    )


async def test_the_sender_of_notifications_inherits_neither_secrets_nor_priority(host, monkeypatch):
    host.environ, host.PRIO_PROCESS = {"HTTPS_PROXY": "proxy", "ETCD_PASSWORD": "secret", "PYTHONPATH": "."}, "process"
    monkeypatch.setattr(sender_process, "os", host)
    monkeypatch.setattr(sender_process, "start_module", host.start)
    await sender_process._start([])
    module, environment = host.start.call_args.args
    assert (module, environment.keys() & host.environ.keys()) == ("orchestrator.notify.sender", {"HTTPS_PROXY"})
    host.setpriority.assert_called_once_with("process", 4242, 0)


class Kernel:
    """One thread's privileges, behind the functions of libc. It refuses the step `refused`."""

    def __init__(self):
        self.sets, self.bounding, self.steps, self.refused = Sets(ALL, ALL, ALL), ALL, [], None

    def step(self, name):
        self.steps += [name] * (name not in self.steps[-1:])
        ctypes.set_errno(errno.EPERM)
        return -(name == self.refused)

    def prctl(self, option, value, *unused):
        assert unused == (0, 0, 0)
        if option in (23, 24):
            assert 0 <= value <= 40
            if option == 23:
                return self.bounding >> value & 1
            assert self.sets.effective & SETPCAP
            self.bounding &= ~(1 << value)
            return self.step("bounding")
        return self.step({(47, 4): "ambient", (38, 1): "no_new_privs", (4, 0): "not dumpable"}[option, value])

    def capget(self, header, data):
        assert (header._obj.version, header._obj.pid, len(data)) == (0x20080522, 0, 2)
        for name in Sets.__slots__:
            for half, bits in zip(data, divmod(getattr(self.sets, name), 1 << 32)[::-1], strict=True):
                setattr(half, name, bits)
        return 0

    def capset(self, header, data):
        assert (header._obj.version, header._obj.pid) == (0x20080522, 0)
        low, high = data
        self.sets = Sets(*(getattr(low, name) | getattr(high, name) << 32 for name in Sets.__slots__))
        return self.step("sets")


@pytest.fixture
def kernel(monkeypatch, tmp_path):
    kernel = Kernel()
    (last := tmp_path / "cap_last_cap").write_text("40\n")
    monkeypatch.setattr(capabilities, "_LAST", last)
    for module in (capabilities, hardening):
        monkeypatch.setattr(module, "_libc", kernel)
    limits = SimpleNamespace(RLIMIT_CORE=resource.RLIMIT_CORE, setrlimit=lambda *limit: kernel.step(limit))
    monkeypatch.setattr(hardening, "resource", limits)
    monkeypatch.setattr(hardening, "os", SimpleNamespace(umask=lambda mask: kernel.step(oct(mask))))
    return kernel


STEPS = [(resource.RLIMIT_CORE, (0, 0)), "0o77", "no_new_privs", "ambient", "bounding", "sets", "not dumpable"]


@pytest.mark.parametrize(
    ("privileges", "effective", "permitted"),
    [
        (hardening.ORCHESTRATOR, 0, 0),
        (hardening.EDGE, NET_ADMIN | NET_RAW, NET_ADMIN | NET_RAW),
        (hardening.NODE, NET_ADMIN | NET_RAW, NET_ADMIN | NET_RAW | SYS_ADMIN),
    ],
    ids=["orchestrator", "edge", "node"],
)
def test_a_daemon_keeps_only_its_own_capabilities(kernel, privileges, effective, permitted):
    hardening.harden(privileges)
    assert (kernel.steps, kernel.sets, kernel.bounding) == (STEPS, Sets(effective, permitted, 0), permitted)


def test_a_daemon_without_setpcap_gains_nothing_and_leaves_the_bounding_set(kernel):
    kernel.sets = Sets(NET_ADMIN | SETPCAP << 1, NET_ADMIN | SETPCAP | SETPCAP << 1)
    hardening.harden(hardening.NODE)
    assert (kernel.sets, kernel.bounding) == (Sets(NET_ADMIN, NET_ADMIN), ALL)


@pytest.mark.parametrize("step", STEPS[2:])
def test_a_daemon_does_not_go_on_with_a_privilege_that_it_could_not_drop(kernel, step):
    kernel.refused = step
    with pytest.raises(KernelRefused, match=r"to (set|clear|drop|forbid) ") as refused:
        hardening.harden(hardening.EDGE)
    assert (kernel.steps[-1], refused.value.errno) == (step, errno.EPERM)


@pytest.mark.parametrize(
    ("effective", "permitted", "within"), [(0, SYS_ADMIN, SYS_ADMIN), (0, 0, 0), (SYS_ADMIN, SYS_ADMIN, SYS_ADMIN)]
)
def test_a_capability_is_raised_only_for_its_block_even_if_that_fails(kernel, effective, permitted, within):
    others = ALL & ~SYS_ADMIN
    before = kernel.sets = Sets(others | effective, others | permitted, others)
    with pytest.raises(LookupError), capabilities.raised(Capability.SYS_ADMIN):
        assert kernel.sets == Sets(others | within, others | permitted, others)
        raise LookupError
    assert (kernel.sets, bool(kernel.steps)) == (before, within != effective)


@pytest.mark.parametrize("refused", [None, "sets"])
def test_a_daemon_runs_only_after_it_has_dropped_its_privileges(kernel, monkeypatch, refused):
    kernel.refused = refused
    monkeypatch.setattr(process, "asyncio", loop := MagicMock())
    for name in ("sys", "collect_garbage", "fork_if_first", "with_progress", "exit_code_for"):
        monkeypatch.setattr(process, name, Mock())
    loop.Runner.side_effect = lambda **_: kernel.step("loop") or MagicMock()
    process.run_daemon(Mock(), hardening.ORCHESTRATOR)
    assert kernel.steps == (STEPS[:-1] if refused else [*STEPS, "loop"])


@pytest.mark.parametrize(
    ("module", "main", "privileges"),
    [
        ("orchestrator", "main", "ORCHESTRATOR"),
        ("edge_agent", "edge_main", "EDGE"),
        ("node_agent", "node_main", "NODE"),
    ],
)
def test_each_daemon_is_started_with_its_own_privileges(monkeypatch, module, main, privileges):
    monkeypatch.setitem(sys.modules, f"orchestrator.daemons.{module}", Mock(spec=[main]))
    monkeypatch.setattr(daemons, "run_daemon", lambda _, kept: kept)
    assert getattr(daemons, f"run_{module}")(None) == getattr(hardening, privileges)
