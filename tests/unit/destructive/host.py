"""A host in a temporary folder, with a model of systemd. It records in order what the setup workflows do to it."""

import functools
import os
import pwd
import shutil
import sys
from collections import defaultdict
from contextlib import contextmanager
from pathlib import Path

import pytest

from dataplane.errors import KernelRefused, ProgramMissing
from dataplane.host.folder_lock import locked_folder
from dataplane.host.programs import run
from dataplane.host.readiness import becomes_ready
from orchestrator.build import is_package
from orchestrator.client.errors import BgplbError
from orchestrator.config import etcd_service
from orchestrator.config.etcd_service import EtcdService
from orchestrator.site import systemd
from orchestrator.site.environment import SetupEnv
from orchestrator.site.servers import follower, invitation, recovery
from orchestrator.site.setup import reset, restore
from orchestrator.site.upgrade import workflow
from tests.support.cli.fakes import NOON_MS, InstantClock

WORKFLOWS = workflow, recovery, follower, invitation, reset, restore
"""All that they import gets the host's paths and programs."""
USERS = {"root": (os.getuid(), os.getgid()), "etcd": (101, 201), "bgplb-etcd": (102, 202)}
FOLDERS = "etc/bgplb", "etc/default", "etc/systemd/system", "var/lib/etcd", "var/lib/bgplb-etcd", "run/systemd/system"
NEW_UNIT = {"LoadState": "loaded", "ActiveState": "inactive", "UnitFileState": "disabled"}


@functools.cache
def _globals():
    modules = [each for name, each in sys.modules.items() if name.startswith("orchestrator.site.")]
    found = defaultdict(list)
    for module in (*modules, etcd_service):
        for name, value in vars(module).items():
            found[id(value)].append((module, name, value))
    return found


@functools.cache
def _locations():
    def is_location(value):
        if type(value) is tuple:
            return bool(value) and all(map(is_location, value))
        return isinstance(value, EtcdService) or (isinstance(value, Path) and value.is_absolute())

    return [value for (_, _, value), *_ in _globals().values() if is_location(value)]


@contextmanager
def refused(code, text):
    with pytest.raises(BgplbError, match=text) as raised:
        yield
    assert raised.value.code == code


def fail():
    raise OSError(28, "No space left on device")


def write(path, text=""):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def write_member(data_dir, data):
    write(data_dir / "member/wal/0.wal", "log")
    write(data_dir / "member/snap/db", data)


def data_in(data_dir):
    """Return what `write_member` has put there, or None."""
    return file.read_text() if (file := data_dir / "member/snap/db").exists() else None


class Host:
    """`events` has the commands, locks, deletions and renames. Paths in it are those of a real host."""

    def __init__(self, root, monkeypatch):
        self.root, self.patch, self.events, self.reports = root, monkeypatch.setattr, [], []
        self.units = defaultdict(NEW_UNIT.copy)
        self.broken = set()
        """The units that never become active."""
        self.versions = {"etcd": "3.4.23", "bgplb-etcd": "3.5.16", "bgplb-etcdutl": "3.5.16"}
        self.restored_data_serves, self.trials = True, []
        self.owners, self.flushed = {}, {}
        """By inode: the UID and GID, and the number of events before the last fsync."""
        self._actions, self._polls, self._locks = [], {}, set()
        for folder in FOLDERS:
            (root / folder).mkdir(parents=True)
        for location in _locations():
            self.replace(location, self._moved(location))
        self.patch(EtcdService, "defaults", property(lambda service: root / "etc/default" / service.name))
        self.old, self.new, self.etc = etcd_service.HOST, etcd_service.BUNDLED, etcd_service.ETC
        self.clock = InstantClock()
        outputs = {"report": self.reports.append, "progress": self.reports.append}
        self.env = SetupEnv(etc=self.etc, clock=self.clock, wall_ms=lambda: NOON_MS, open_store=None, **outputs)
        self.replace(run, self._run)
        self.replace(becomes_ready, self._try_etcd)
        self.replace(locked_folder, self._lock)
        self.replace(is_package, lambda: True)
        self.patch(systemd, "is_running", (root / "run/systemd/system").is_dir)
        self._watch_files()

    def replace(self, original, fake):
        """Replace an object in every module of `orchestrator.site` that has imported it."""
        for module, name, _ in _globals()[id(original)]:
            self.patch(module, name, fake)
        return fake

    def step(self, name, /, *expected, result=None, **keywords):
        """Return a function that records `name`, and checks its arguments."""

        def call(*arguments, **given):
            assert (arguments, given) == (expected, keywords)
            self.record(name)
            return result

        return call

    def async_step(self, *arguments, **keywords):
        step = self.step(*arguments, **keywords)

        async def call(*arguments, **given):
            return step(*arguments, **given)

        return call

    def before(self, start, action, *, once=True):
        """Run `action` just before an event that begins with `start`."""
        self._actions.append((start, action, once))

    def record(self, event):
        event = event.replace(str(self.root), "")
        for start, action, once in [each for each in self._actions if event.startswith(each[0])]:
            if once:
                self._actions.remove((start, action, once))
            action()
        self.events.append(event)

    def only(self, *starts):
        return [each for each in self.events if each.startswith(starts)]

    def files(self, folder=""):
        return {str(x.relative_to(self.root / folder)) for x in (self.root / folder).rglob("*") if not x.is_dir()}

    def owner(self, path):
        return self.owners.get(path.lstat().st_ino)

    def _moved(self, location):
        if isinstance(location, EtcdService):
            return location._replace(data_dir=self._moved(location.data_dir))
        return self.root / location.relative_to("/") if isinstance(location, Path) else (*map(self._moved, location),)

    def _watch_files(self):
        def watch(module, name, verb):
            def watched(*paths, **options):
                if options.get("dst_dir_fd"):
                    self.record(f"write {paths[1]}")
                elif not options.get("dir_fd"):
                    if not all(Path(each).absolute().is_relative_to(self.root) for each in paths):
                        pytest.fail(f"{name}{paths} leaves the test's folder")
                    if os.path.lexists(paths[0]):
                        self.record(" ".join((verb, *map(str, paths))))
                return original(*paths, **options)

            original = getattr(module, name)
            self.patch(module, name, watched)

        def chown(path, uid, gid, *, follow_symlinks=True):
            assert type(follow_symlinks) is bool
            self.owners[os.stat(path, follow_symlinks=follow_symlinks).st_ino] = uid, gid

        watch(shutil, "rmtree", "delete")
        watch(os, "unlink", "delete")
        watch(os, "rename", "rename")
        watch(os, "replace", "rename")
        self.patch(os, "chown", chown)
        self.patch(os, "fsync", lambda descriptor: self.flushed.update({os.fstat(descriptor).st_ino: len(self.events)}))
        self.patch(os, "sync", lambda: self.record("sync"))
        self.patch(pwd, "getpwnam", lambda name: pwd.struct_passwd((name, "", *USERS[name], "", "/", "")))

    @contextmanager
    def _lock(self, folder):
        assert folder not in self._locks, "this would wait forever"
        self._locks.add(folder)
        self.record(f"lock {folder}")
        try:
            yield
        finally:
            self._locks.remove(folder)
            self.record(f"unlock {folder}")

    async def _run(self, program, *words, deadline_s):
        assert deadline_s >= 30
        if program == "systemctl":
            return self._systemctl(*words)
        return self._etcd_program(program, *words)

    def _etcd_program(self, program, *words):
        if program not in self.versions:
            raise ProgramMissing(program, program, ())
        if words == ("--version" if program.endswith("etcd") else "version",):
            return self.versions[program]
        self.record(" ".join((program, *words)))
        if (data := Path(words[2]).read_text()) == "damaged":
            raise KernelRefused(0, program, "damaged")
        if words[1] == "restore":
            (target,) = (Path(each.partition("=")[2]) for each in words if each.startswith("--data-dir="))
            assert not target.exists()
            write_member(target, f"restored {data}")
        return ""

    async def _try_etcd(self, program, user, settings, timeout_s):
        assert timeout_s >= 10
        self.record(f"try {program} as {user} on {settings['ETCD_DATA_DIR']}")
        self.trials.append(settings)
        return self.restored_data_serves

    def _systemctl(self, verb, *words):
        units = [each.removesuffix(".service") for each in words if not each.startswith("--")]
        if verb == "show":
            self._poll(units[0])
            names = words[1].removeprefix("--property=").split(",")
            assert all(name.isalpha() and name[0].isupper() and "XX" not in name for name in names)
            return "\n".join(self.units[units[0]].get(name, "") for name in names)
        self.record(" ".join(("systemctl", verb, *words)))
        for name in units:
            if verb in ("enable", "disable"):
                self.units[name]["UnitFileState"] = f"{verb}d"
            elif verb == "stop":
                self.units[name]["ActiveState"] = "failed" if name in self.broken else "inactive"
            elif verb in ("start", "restart"):  # until the job runs, a restarting unit is still active
                self.units[name]["Job"], self._polls[name] = "7", 2
        return ""

    def _poll(self, name):
        """A unit that starts is ready at the third look."""
        if self._polls.get(name):
            self._polls[name] -= 1
        elif self.units[name].pop("Job", ""):
            self.units[name]["ActiveState"] = "failed" if name in self.broken else "active"
            self.record(f"{name} {'fails' if name in self.broken else 'serves'}")

    def run_member(self, service, *lines):
        """Make `service` the one that runs this host's etcd member, with the data "site"."""
        write_member(service.data_dir, "site")
        if service == self.old:
            write(etcd_service.HOST_DROP_IN, "ours")
        write(self.etc / "etcd.env", "".join(f"{each}\n" for each in (f"ETCD_DATA_DIR={service.data_dir}", *lines)))
        self.units[service.name].update(ActiveState="active", UnitFileState="enabled", MainPID="42")
