"""`bgplb upgrade` waits for the site around each step, and deletes only the builds that nothing runs from."""

import json
import sys
from dataclasses import replace
from signal import SIGTERM
from types import SimpleNamespace

import pytest

from fsm.records import AgentRecord
from orchestrator.build import FILE
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.site.upgrade import builds, etcd_move, etcd_plan, old_daemons, services, workflow
from orchestrator.site.upgrade.services import Step
from orchestrator.store.port import Put
from orchestrator.store.schema.keys import Keys
from orchestrator.store.schema.records import encode
from tests.support.etcd.fake import FakeEtcd
from tests.unit.destructive.host import refused, write

OPTIONS = workflow.Options(timeout_s=7, dry_run=False, force=False, keep_etcd=False, revert_etcd=False)


class FakeTurn:
    is_ok = is_unused = True

    def __init__(self, host):
        self._host = host

    async def wait(self, timeout_s, *, interrupts=False, hands_over=False):
        assert timeout_s == 7
        self._host.record("wait" + " for redundancy" * interrupts + " for the standby" * hands_over)

    async def wait_until_unused(self, timeout_s):
        assert timeout_s == 7
        self._host.record("wait for connections")
        return self.is_unused

    def begin_step(self):
        self._host.record("begin")

    async def aclose(self):
        self._host.record("leave the queue")


def step(host, name, **options):
    return Step(name, host.async_step(name), **options)


@pytest.mark.parametrize("option", ["", "allow_interruption", "force", "all_at_once"])
async def test_a_server_interrupts_its_traffic_for_wireguard_go_only_on_request(host, option):
    async def main_pid(unit):
        return 42 * (unit == services.EDGE)

    async def is_outdated(unit):
        return False

    host.patch(services, "main_pid", main_pid)
    host.patch(services, "_is_outdated", is_outdated)
    host.patch(services, "_outdated_tunnels", lambda: [43])
    options = replace(OPTIONS, **{option: True}) if option else OPTIONS
    steps = await services.agent_steps(clock=host.clock, may_interrupt=options.may_interrupt)
    assert ["wireguard-go" in each.text for each in steps] == [True] * bool(option)


@pytest.mark.parametrize("outdated", [[services.NODE], [services.BIRD], [services.NODE, services.BIRD]])
async def test_a_gateway_hands_its_pools_over_only_for_its_data_plane(host, outdated):
    async def main_pid(unit):
        return (42 + len(signals)) * (unit != services.EDGE)

    async def is_outdated(unit):
        return unit in outdated

    async def systemctl(*words):
        host.record(" ".join(words))

    signals = []
    host.patch(services, "main_pid", main_pid)
    host.patch(services, "_is_outdated", is_outdated)
    host.patch(services, "_outdated_tunnels", list)
    host.patch(services, "os", SimpleNamespace(kill=lambda *arguments: signals.append(arguments)))
    host.patch(services.systemd, "systemctl", systemctl)
    steps = await services.agent_steps(clock=host.clock, may_interrupt=False)
    for each in steps:
        await each.run()
    if services.BIRD in outdated:
        assert (signals, host.events) == ([(42, SIGTERM)], [f"start {services.NODE}", f"try-restart {services.BIRD}"])
        assert [(each.hands_over, each.resets) for each in steps] == [(True, False), (False, False)]
    else:
        assert (signals, host.events, steps[0].hands_over) == ([], [f"try-restart {services.NODE}"], False)
    host.patch(services, "_outdated_tunnels", lambda: [44])
    first, *_, last = await services.agent_steps(clock=host.clock, may_interrupt=False)
    assert first.hands_over and (last.text, last.resets) == ("replace wireguard-go", True)


@pytest.mark.parametrize(("is_unused", "allowed"), [(True, False), (False, False), (False, True)])
async def test_a_step_that_would_reset_connections_is_left_out_while_there_are_some(host, is_unused, allowed):
    turn, steps = FakeTurn(host), [step(host, "a", resets=True), step(host, "b")]
    turn.is_unused = is_unused
    is_complete = await workflow.run_steps(host.env, replace(OPTIONS, allow_interruption=allowed), steps, turn)
    assert is_complete is ("a" in host.events) is (is_unused or allowed) and "b" in host.events
    assert ("wait for connections" in host.events) is not allowed
    assert host.reports[0].startswith("a" if is_complete else "note: did not a, which would reset")


def raising(error):
    def action():
        raise error

    return action


@pytest.mark.parametrize("careful", [False, True])
async def test_the_site_must_be_no_worse_before_each_step_and_after_the_last(host, careful):
    steps = [step(host, "a"), step(host, "b", interrupts=True), step(host, "c", hands_over=True)]
    await workflow.run_steps(host.env, replace(OPTIONS, allow_interruption=not careful), steps, FakeTurn(host))
    second, third = ("wait for redundancy", "wait for the standby") if careful else ("wait", "wait")
    assert host.events == ["wait", "begin", "a", second, "begin", "b", third, "begin", "c", "wait"]
    assert host.reports == ["a", "b", "c"]


@pytest.mark.parametrize("failing", ["wait", "a"])
async def test_no_step_follows_a_failure(host, failing):
    host.before(failing, raising(BgplbError(ExitCode.TIMED_OUT, "worse")))
    with refused(ExitCode.TIMED_OUT, "^worse$"):
        await workflow.run_steps(host.env, OPTIONS, [step(host, "a"), step(host, "b")], FakeTurn(host))
    assert host.events == ([] if failing == "wait" else ["wait", "begin"])


async def test_a_skipped_restart_of_etcd_fails_the_upgrade_after_the_other_steps(host):
    host.before("a", raising(etcd_plan.QuorumAtRisk(ExitCode.REFUSED, "b is down")))
    with refused(ExitCode.REFUSED, "etcd was not changed: b is down"):
        await workflow.run_steps(host.env, OPTIONS, [step(host, "a"), step(host, "b")], FakeTurn(host))
    assert host.events == ["wait", "begin", "wait", "begin", "b", "wait"]


def add_build(folder, package):
    write(folder / FILE, json.dumps({"parts_date": "2026-01-01", "parts": {}, "package": package}))
    return folder


def add_process(pid, program, command):
    write(builds.PROC / f"{pid}/cmdline", f"{command}\0run\0")
    (builds.PROC / f"{pid}/exe").symlink_to(program)


@pytest.fixture
def installed(host):
    """A server with a new build. Each kind of step is due until it has run."""

    def plan(name):
        async def steps(*arguments, **options):
            assert arguments == (host.env,) * (name in ("upgrade", "revert"))
            text = name + " kept" * options.get("keep_service", False)
            return [] if text in host.events else [step(host, text)]

        return steps

    def new_turn(env, opened, keys, role, name, socket):
        assert (env, opened, keys.prefix, role, name, socket) == (host.env, store, "/p/", "orchestrator", "a", "admin")
        return FakeTurn(host)

    add_build(builds.HOME / "package", "2")
    builds.activate(build := add_build(builds.HOME / "builds/2", "2"))
    add_build(builds.HOME / "builds/1", "1")
    host.patch(sys, "prefix", str(build))
    write(host.etc / "orchestrator.yaml")
    host.etcd, host.running = FakeEtcd(host.clock), "0.7.0.dev0+s52fa1e70f9"
    (store := host.etcd.client()).close = host.async_step("close etcd")
    host.patch(old_daemons, "query_daemon", lambda socket, request: {"admin": {request["cmd"]: host.running}}[socket])
    config = SimpleNamespace(name="a", admin_socket="admin", etcd=SimpleNamespace(discover=False, prefix="/p/"))
    host.config = config
    host.env = replace(host.env, open_store=host.step("open etcd", config.etcd, host.clock, result=store))
    model = workflow.DAEMON_MODELS["orchestrator"]
    host.patch(workflow, "load", host.step("check", host.etc / "orchestrator.yaml", model, result=config))
    host.patch(workflow, "Turn", new_turn)
    host.patch(etcd_move, "finish", host.async_step("finish", host.env))
    for module, name in ((services, "control"), (services, "agent"), (etcd_plan, "upgrade"), (etcd_plan, "revert")):
        host.patch(module, f"{name}_steps", plan(name))
    host.events.clear()
    return host


async def upgrade(host, **options):
    await workflow.upgrade_host(host.env, replace(OPTIONS, **options))
    return host.events


async def test_etcd_moves_between_the_control_plane_and_the_agent_and_old_builds_go_last(installed):
    assert await upgrade(installed) == [
        *("lock /usr/lib/bgplb", "check", "open etcd", "close etcd", "open etcd"),
        *("wait", "begin", "control", "wait", "begin", "upgrade", "wait", "begin", "agent", "wait"),
        *("leave the queue", "close etcd"),
        "rename /usr/lib/bgplb/bin/.python3 /usr/lib/bgplb/bin/python3",
        *("delete /usr/lib/bgplb/builds/1", "unlock /usr/lib/bgplb"),
    ]
    assert installed.reports[-1] == "this host is at 2, and the site is OK"


@pytest.mark.parametrize(
    ("options", "done"),
    [
        ({"force": True}, ["control", "upgrade", "agent"]),
        ({"force": True, "keep_etcd": True}, ["control", "upgrade kept", "agent"]),
        ({"revert_etcd": True}, ["wait", "revert", "wait"]),
        ({"all_at_once": True}, ["control", "upgrade", "agent"]),
        ({"dry_run": True}, []),
    ],
)
async def test_only_force_and_all_at_once_skip_the_waits(installed, options, done):
    await upgrade(installed, **options)
    assert installed.only("wait", "control", "upgrade", "agent", "revert") == done


def register(host, role, name, version):
    host.etcd.commit([Put(Keys("/p/").agent(role, name), encode(AgentRecord(name, role, "i", version)))])


@pytest.mark.parametrize("options", [{}, {"dry_run": True}, {"force": True}], ids=str)
@pytest.mark.parametrize("daemon", ["orchestrator a", "orchestrator b", "edge b", "node b"])
async def test_nothing_is_touched_beside_a_daemon_that_is_too_old(installed, options, daemon):
    write(installed.root / "etc/systemd/system/bgplb-etcd.service.d/bgplb-move.conf")
    register(installed, "node", "c", "0.7.0.dev0+s52fa1e70f9")
    if daemon == "orchestrator a":  # this host's own, which is not registered
        installed.running = "0.6.0.dev0"
    else:
        register(installed, *daemon.split(), "0.6.0.dev0")
    with refused(ExitCode.REFUSED, rf"version: {daemon} \(0.6.0.dev0\); nothing.*to 0.7.0 first.*--all-at-once"):
        await upgrade(installed, **options)
    assert installed.events == ["lock /usr/lib/bgplb", "check", "open etcd", "close etcd", "unlock /usr/lib/bgplb"]
    await upgrade(installed, all_at_once=True)
    assert installed.only("control", "upgrade", "agent") == ["control", "upgrade", "agent"]


async def test_an_agents_host_finds_its_own_old_agent_in_etcd(installed):
    """Those of 0.1.0 have no socket to ask."""
    (installed.etc / "orchestrator.yaml").rename(installed.etc / "node-agent.yaml")
    installed.patch(workflow, "load", lambda *_: installed.config)
    installed.patch(old_daemons, "query_daemon", lambda *_: raising(BgplbError(ExitCode.UNREACHABLE, "no socket"))())
    register(installed, "node", "a", "0.1.0.dev0")
    with refused(ExitCode.REFUSED, r"node a \(0.1.0.dev0\)"):
        await upgrade(installed)


async def test_force_still_needs_no_etcd(installed):
    installed.env.open_store(installed.config.etcd, installed.clock).reachable = False
    assert "control" in await upgrade(installed, force=True)


async def test_a_dry_run_only_names_the_steps_that_are_due(installed):
    write(installed.root / "etc/systemd/system/bgplb-etcd.service.d/bgplb-move.conf")
    await upgrade(installed, dry_run=True)
    assert not installed.only("delete", "wait", "finish") and installed.reports[0].startswith("would clean up")
    installed.events += "control", "upgrade", "agent"
    await upgrade(installed, dry_run=True)
    assert installed.reports[1::2] == ["would control\nwould upgrade\nwould agent", "nothing to restart"]


@pytest.mark.parametrize("role", ["orchestrator", "node-agent"])
@pytest.mark.parametrize("reverts", [False, True])
async def test_only_an_agents_upgrade_changes_the_network_managers_and_restarts_none(installed, role, reverts):
    (installed.etc / "orchestrator.yaml").rename(installed.etc / f"{role}.yaml")
    installed.patch(workflow, "load", lambda *_: installed.config)
    drop_ins = installed.async_step("drop-ins", installed.env.report, restart=False)
    installed.patch(workflow, "install_drop_ins", drop_ins)
    events = await upgrade(installed, force=True, revert_etcd=reverts)
    assert ("drop-ins" in events) is (role == "node-agent" and not reverts)
    assert installed.reports[-1] == ("etcd runs as bgplb-etcd.service" if reverts else "this host is at 2")


async def test_a_restart_without_effect_fails_and_the_build_in_use_stays(installed):
    add_process(10, builds.HOME / "builds/1/bin/python3", "python3")
    installed.before("leave the queue", lambda: installed.events.remove("control"))
    with refused(ExitCode.CHECK_FAILED, "no effect: control"):
        await upgrade(installed)
    assert not installed.only("delete") and "builds/1 stays" in installed.reports[-1]


async def test_the_old_build_stays_after_a_failure(installed):
    installed.before("agent", raising(BgplbError(ExitCode.TIMED_OUT, "worse")))
    with refused(ExitCode.TIMED_OUT, "worse"):
        await upgrade(installed)
    assert not installed.only("delete") and installed.only("leave", "close")[1:] == ["leave the queue", "close etcd"]


REFUSALS = {
    "pip": (ExitCode.PREREQUISITE, lambda host: (builds.installed() / FILE).unlink()),
    "image": (ExitCode.PREREQUISITE, lambda host: add_build(builds.installed(), "")),
    "no systemd": (ExitCode.PREREQUISITE, lambda host: (host.root / "run/systemd/system").rmdir()),
    "old command": (ExitCode.REFUSED, lambda host: host.patch(sys, "prefix", str(builds.HOME / "builds/1"))),
    "unpacking": (ExitCode.REFUSED, lambda host: add_build(builds.HOME / "package", "3")),
}


@pytest.mark.parametrize("case", REFUSALS)
async def test_only_the_completely_installed_package_upgrades(installed, case):
    code, cause = REFUSALS[case]
    cause(installed)
    with refused(code, "packages|being installed"):
        await upgrade(installed)
    assert not installed.only("check", "control")


@pytest.mark.parametrize(
    ("service", "options", "finishes"),
    [
        ("new", {}, True),
        ("old", {}, True),
        ("old", {"revert_etcd": True}, True),
        ("new", {"revert_etcd": True}, False),
        ("new", {"dry_run": True}, False),
    ],
)
async def test_an_interrupted_move_is_finished_first_unless_it_is_to_be_undone(installed, service, options, finishes):
    installed.run_member(getattr(installed, service))
    write(installed.root / "etc/systemd/system/bgplb-etcd.service.d/bgplb-move.conf")
    events = await upgrade(installed, **options)
    start = 2 if "revert_etcd" in options else 4  # after the look for old daemons
    finish = ["lock /etc/bgplb", "finish", "unlock /etc/bgplb"]
    assert events[start : start + 3] == finish if finishes else "finish" not in events


def test_only_builds_that_are_neither_installed_nor_unpacked_nor_running_are_deleted(host):
    folders = {name: add_build(builds.HOME / "builds" / name, name) for name in "12345"}
    add_build(builds.HOME / "package", "5")
    add_process(10, folders["1"] / "bin/bird", "bird")
    add_process(11, "/usr/bin/sleep", "sleep")
    write(builds.PROC / "2/cmdline")  # a kernel thread has no program
    (builds.HOME / "bin").mkdir()
    (builds.HOME / "bin/bgplb").symlink_to(folders["3"] / "bin/bgplb")
    builds.activate(folders["4"])
    assert host.only("delete") == ["delete /usr/lib/bgplb/builds/2"]
    assert host.events[-3].endswith("/bin/bgplb")  # no link leads into a build when it is deleted
    assert (builds.HOME / "libexec/wireguard-go").readlink() == folders["4"] / "bin/wireguard-go"
    assert builds.prune() == [folders["1"]]
    assert host.only("delete")[1:] == ["delete /usr/lib/bgplb/builds/3"]


@pytest.mark.parametrize("has_lib", [False, True])
def test_the_virtual_environment_of_an_old_release_stays_while_a_daemon_runs_from_it(host, has_lib):
    names = "lib/module.py", "bin/python3", "pyvenv.cfg"
    for name in names:
        write(builds.HOME / "saved" / name, "old")
    (builds.HOME / "saved/bin/python3").rename(builds.HOME / "python")
    (builds.HOME / "saved/bin/python3").symlink_to("/missing/python3")
    if has_lib:
        write(builds.HOME / "lib/leftover")
    add_process(10, "/usr/bin/python3.11", builds.HOME / "bin/python3")
    builds.activate(build := add_build(builds.HOME / "builds/2", "2"))
    assert set(names) <= host.files("usr/lib/bgplb") and not (builds.HOME / "saved").exists()
    (builds.PROC / "10/cmdline").unlink()
    builds.prune()
    assert not (builds.HOME / "lib").exists() and not (builds.HOME / "pyvenv.cfg").exists()
    assert (builds.HOME / "bin/python3").readlink() == build / "bin/python3"
