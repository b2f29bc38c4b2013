"""`bgplb upgrade` restarts or moves an etcd member only if the cluster can bear that."""

import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from orchestrator.client.errors import ExitCode
from orchestrator.config.servers import ListedServer
from orchestrator.site import preflight
from orchestrator.site.etcd import alias as etcd_alias
from orchestrator.site.servers.local import write_servers
from orchestrator.site.upgrade import etcd_move, etcd_name, etcd_plan
from tests.unit.destructive.host import refused, write

OLD, NEW = "3.4.23", "3.5.16"


def run_cluster(host, service, own, *others):
    """Let this host's member and the others answer with these versions, or not at all for None."""
    peers = ",".join(f"{name}=https://192.0.2.{n}:2380" for n, name in enumerate("bcde"[: len(others)], 2))
    host.run_member(
        service,
        "ETCD_NAME=a",
        "ETCD_LISTEN_CLIENT_URLS=https://10.0.0.1:2379,https://10.0.0.9:2379",
        f"ETCD_INITIAL_CLUSTER={peers},a=https://192.0.2.1:2380".replace("=,", "="),
        *(f"ETCD_{name}_FILE={name}" for name in ("TRUSTED_CA", "CERT", "KEY")),
    )
    host.members = {"https://10.0.0.1:2379": own} | {f"https://192.0.2.{n}:2379": x for n, x in enumerate(others, 2)}


@pytest.fixture(autouse=True)
def actions(host):
    async def move(env, source, target, *, convert=False):
        assert env is host.env
        host.record(f"{'convert' if convert else 'move'} {source.name} to {target.name}")

    host.is_outdated, login = True, (Path("TRUSTED_CA"), Path("CERT"), Path("KEY"))
    host.patch(etcd_plan, "tls_context", lambda *files: files)
    host.patch(etcd_plan, "server_version", lambda url, context: {login: host.members[url]}[context])
    host.patch(etcd_plan, "runs_other", lambda pid, name: pid == 42 and name.endswith("etcd") and host.is_outdated)
    host.patch(etcd_move, "move", move)
    host.patch(etcd_move, "start", host.async_step("restart", host.env, "restart"))
    host.patch(etcd_move, "add_alias", host.async_step("alias", host.env))


async def run(host, steps):
    host.events.clear()
    for step in await steps:
        assert step.text
        await step.run()
    return host.events


async def upgrade(host, *, keep=False):
    return await run(host, etcd_plan.upgrade_steps(host.env, keep_service=keep))


async def revert(host):
    return await run(host, etcd_plan.revert_steps(host.env))


CHANGES = {"move": ("old", upgrade), "restart": ("new", upgrade), "revert": ("new", revert)}


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("others", [(None,), (OLD, None), (None, OLD), (None, None), (OLD, OLD, OLD, None)])
async def test_a_serving_member_is_left_alone_while_any_other_is_down(host, change, others):
    service, command = CHANGES[change]
    run_cluster(host, getattr(host, service), OLD, *others)
    down = ", ".join(name for name, version in zip("bcde", others, strict=False) if not version)
    with pytest.raises(etcd_plan.QuorumAtRisk, match=f"remove {down}$") as raised:
        await command(host)
    assert raised.value.code == ExitCode.REFUSED and not host.events


@pytest.mark.parametrize("members", [(OLD,), (OLD, OLD, NEW), (None, None, OLD), (None,)])
async def test_a_member_moves_if_all_others_serve_or_it_is_down_itself(host, members):
    run_cluster(host, host.old, *members)
    assert await upgrade(host) == ["move etcd to bgplb-etcd"]


async def test_the_members_are_counted_when_the_step_runs(host):
    run_cluster(host, host.old, OLD, OLD, OLD)
    (step,) = await etcd_plan.upgrade_steps(host.env, keep_service=False)
    host.members["https://192.0.2.3:2379"] = None
    with pytest.raises(etcd_plan.QuorumAtRisk):
        await step.run()


@pytest.mark.parametrize(("change", "version"), [("move", "3.3.1"), ("restart", "3.6.1"), ("revert", NEW)])
async def test_no_member_gets_a_version_that_the_cluster_would_refuse(host, change, version):
    service, command = CHANGES[change]
    run_cluster(host, getattr(host, service), version, version, version)
    with refused(ExitCode.REFUSED, "needs version"):
        await command(host)
    assert not host.events


@pytest.mark.parametrize("is_outdated", [False, True])
@pytest.mark.parametrize("service", ["old", "new"])
async def test_a_member_that_stays_restarts_only_for_a_new_program(host, service, is_outdated):
    run_cluster(host, getattr(host, service), OLD)
    host.is_outdated = is_outdated
    assert await upgrade(host, keep=service == "old") == ["restart"] * is_outdated


async def test_a_host_without_a_running_member_is_left_alone(host):
    assert await upgrade(host) == await revert(host) == [] and not host.reports
    run_cluster(host, host.old, OLD)
    host.units["etcd"]["MainPID"] = "0"
    assert await upgrade(host) == await revert(host) == [] and "no running member" in host.reports[0]


def put_on_own_disk(host):
    def stat(path, **options):
        found = real(path, **options)
        return os.stat_result((*found[:2], found.st_dev + (path == host.old.data_dir), *found[3:]))

    real = Path.stat
    host.patch(Path, "stat", stat)


def edit_settings(host, old, new):
    (file := host.etc / "etcd.env").write_bytes(file.read_bytes().replace(old, new))


REASONS = {
    "has 3.5.17": lambda host: host.members.update({"https://10.0.0.1:2379": "3.5.17"}),
    "has 3.6.0": lambda host: host.versions.update(etcd="3.6.0"),
    "has 3.6,": lambda host: host.members.update({"https://192.0.2.2:2379": "3.6.1"}),
    "does not name": lambda host: edit_settings(host, b"/etcd/bgplb\n", b"/etcd/bgplb-\xff\n"),
    "name /": lambda host: edit_settings(host, b"/etcd/bgplb\n", b"/etcd/bgplb # and more\n"),
    "not joined": lambda host: (host.old.data_dir / "member/wal/0.wal").unlink(),
    "disk of its own": put_on_own_disk,
    "own.conf configures": lambda host: host.units["etcd"].update(DropInPaths="/etc/etcd.service.d/own.conf"),
}


@pytest.mark.parametrize("reason", REASONS)
async def test_data_that_the_packages_etcd_might_not_serve_stays(host, reason):
    run_cluster(host, host.old, OLD, OLD)
    host.is_outdated = False
    REASONS[reason](host)
    assert await upgrade(host) == [] and reason in host.reports[0]


async def test_the_same_version_a_newer_patch_elsewhere_and_a_mounted_folder_prevent_no_move(host):
    run_cluster(host, host.old, NEW, "3.5.20")
    put_on_own_disk(host)
    host.patch(Path, "is_mount", lambda path: path == host.new.data_dir.parent)
    assert await upgrade(host) == ["move etcd to bgplb-etcd"]


async def test_a_full_disk_or_incomplete_settings_are_refused_before_any_step(host):
    run_cluster(host, host.old, OLD)
    host.patch(shutil, "disk_usage", lambda _: SimpleNamespace(free=0))
    with refused(ExitCode.PREREQUISITE, "MiB free"):
        await etcd_plan.upgrade_steps(host.env, keep_service=False)
    edit_settings(host, b"ETCD_NAME", b"#")
    with refused(ExitCode.BAD_INPUT, "etcd.env: ETCD_NAME is not set"):
        await etcd_plan.upgrade_steps(host.env, keep_service=False)


@pytest.mark.parametrize(("moves", "other"), [(True, NEW), (False, NEW), (True, None)])
async def test_the_restart_for_the_alias_needs_a_completed_move_and_all_members(host, moves, other):
    write(etcd_name.DEBIAN)
    run_cluster(host, host.old, OLD, OLD)
    _, alias = await etcd_plan.upgrade_steps(host.env, keep_service=False)
    run_cluster(host, host.new if moves else host.old, NEW, other)
    await alias.run()
    assert host.events == ["alias"] * (moves and other == NEW)


@pytest.mark.parametrize("obstacle", [None, "down", "foreign", "exists", "never moved", "not moved yet"])
async def test_a_member_that_moved_earlier_restarts_for_the_alias_once(host, obstacle):
    write(etcd_name.DEBIAN)
    run_cluster(host, host.old if obstacle == "not moved yet" else host.new, NEW, None if obstacle == "down" else NEW)
    host.is_outdated = False
    if obstacle != "never moved":
        write(etcd_move.snapshot_path(host.new))
    if obstacle == "foreign":
        host.patch(etcd_name, "obstacle", host.async_step("asked", host.env, result="clients use it"))
    if obstacle == "exists":
        await etcd_alias.add()
    steps = await etcd_plan.upgrade_steps(host.env, keep_service=True)
    assert (len(steps), len(host.reports)) == (obstacle is None, obstacle in ("down", "foreign"))
    await upgrade(host, keep=True)
    assert host.only("alias", "restart", "move") == ["alias"] * (obstacle is None)


@pytest.mark.parametrize("has_data", [False, True])
async def test_an_etcd_that_the_operator_started_during_the_wait_keeps_its_name_and_data(host, has_data):
    write(etcd_name.DEBIAN)
    write(etcd_move.snapshot_path(host.new))
    run_cluster(host, host.new, NEW)
    restart, alias = await etcd_plan.upgrade_steps(host.env, keep_service=False)
    if has_data:
        host.old.data_dir.mkdir()
    await restart.run()
    await alias.run()
    assert host.events == ["restart", *["alias"] * (not has_data)]


@pytest.mark.parametrize(
    ("installed", "members", "verb"),
    [(OLD, (NEW,), "convert"), (NEW, (NEW,), "move"), (OLD, (NEW, OLD), "move"), ("3.6.1", (NEW,), "move")],
)
async def test_only_a_sole_members_data_is_converted_for_the_older_etcd(host, installed, members, verb):
    run_cluster(host, host.new, *members)
    host.versions["etcd"] = installed
    assert await revert(host) == [f"{verb} bgplb-etcd to etcd"]


async def test_a_server_that_expects_others_is_not_converted(host):
    run_cluster(host, host.new, NEW)
    write_servers(host.env, [ListedServer(name="a", address="10.0.0.1", public="192.0.2.1")])
    with refused(ExitCode.REFUSED, "needs version"):
        await revert(host)


REFUSALS = {
    "missing or masked": (ExitCode.PREREQUISITE, lambda host: host.units["etcd"].update(LoadState="masked")),
    "has no data": (ExitCode.REFUSED, lambda host: shutil.rmtree(host.new.data_dir)),
    "in use: clients": (ExitCode.REFUSED, lambda host: host.units["etcd"].update(MainPID="7")),
    "no installed tool": (ExitCode.PREREQUISITE, lambda host: host.versions.pop("bgplb-etcdutl")),
}


@pytest.mark.parametrize("text", REFUSALS)
async def test_a_revert_needs_a_free_etcd_the_data_and_a_tool(host, text):
    run_cluster(host, host.new, NEW)
    host.patch(preflight, "etcd_in_use", host.async_step("asked", host.clock, result="clients"))
    code, cause = REFUSALS[text]
    cause(host)
    with refused(code, text):
        await etcd_plan.revert_steps(host.env)


async def test_a_link_that_systemd_has_not_loaded_hides_no_etcd_in_use(host):
    run_cluster(host, host.new, NEW)
    await etcd_alias.add()
    host.units["etcd"].update(Id="etcd.service", MainPID="7")
    host.patch(preflight, "etcd_in_use", host.async_step("asked", host.clock, result="clients"))
    with refused(ExitCode.REFUSED, "in use"):
        await revert(host)


@pytest.mark.parametrize("is_installed", [False, True])
async def test_the_alias_does_not_count_as_the_distributions_etcd(host, is_installed):
    run_cluster(host, host.new, NEW)
    await etcd_alias.add()
    host.units["etcd"].update(Id="bgplb-etcd.service", MainPID="42")
    host.patch(preflight, "etcd_in_use", host.async_step("asked", host.clock, result="clients"))
    if is_installed:
        write(etcd_alias.PACKAGED_UNITS / "etcd.service")
        assert await revert(host) == ["convert bgplb-etcd to etcd"]
    else:
        with refused(ExitCode.PREREQUISITE, "missing or masked"):
            await revert(host)
