"""Builds a cluster of one member from a stopped member's database, and proves that it serves."""

import asyncio
import os
import pwd
import shutil
import socket
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from dataplane.errors import ProgramMissing
from dataplane.host.programs import Program, run, start_as
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.config._etcd_service import EtcdService
from orchestrator.site.etcd import _versions
from orchestrator.site.etcd.settings import url

DATABASE = "member/snap/db"
TOOLS: tuple[Program, ...] = ("bgplb-etcdutl", "etcdutl", "etcdctl")
RESTORE_TIMEOUT_S, TRIAL_TIMEOUT_S = 300.0, 30.0


async def choose_tool(service: EtcdService) -> Program:
    """Return the installed restore tool that is closest in version to the service's etcd. Raises BgplbError."""
    server, distances = (await _versions.installed(service.name))[:2], dict[Program, int]()
    for tool in TOOLS:
        with suppress(ProgramMissing):
            version = (await _versions.installed(tool))[:2]
            # 3.4 leaves the old members where 3.6 looks for them. From 3.6 on, etcdctl cannot restore.
            fits = version >= (3, 5) if server >= (3, 6) else (3, 4) <= version <= (3, 5)
            if server and fits and not (tool == "etcdctl" and version >= (3, 6)):
                distances[tool] = abs(version[1] - server[1])
    if not distances:
        text = f"no installed tool restores data for etcd {_versions.shown(server)}; nothing was changed"
        raise BgplbError(ExitCode.PREREQUISITE, f"{text}. Install that release's etcdutl, or for 3.4 its etcdctl")
    return min(distances, key=distances.__getitem__)


async def restore(source: Path, target: Path, service: EtcdService, settings: Mapping[str, str]) -> None:
    """Fill the data directory `target` from `source`, for the member that `settings` describe. Raises BgplbError."""
    tool, name, peer_url = (
        await choose_tool(service),
        settings["ETCD_NAME"],
        settings["ETCD_INITIAL_ADVERTISE_PEER_URLS"],
    )
    shutil.rmtree(target, ignore_errors=True)
    await run(
        tool,
        *("snapshot", "restore", str(source / DATABASE), "--skip-hash-check", f"--data-dir={target}"),
        *(f"--name={name}", f"--initial-cluster={name}={peer_url}", f"--initial-advertise-peer-urls={peer_url}"),
        f"--initial-cluster-token={settings.get('ETCD_INITIAL_CLUSTER_TOKEN', 'etcd-cluster')}",
        deadline_s=RESTORE_TIMEOUT_S,
    )
    hand_over(target, service)
    if not await _serves(service, {**settings, "ETCD_DATA_DIR": str(target)}):
        text = f"{service.name} does not serve the data that {tool} has restored; {source} is unchanged"
        raise BgplbError(ExitCode.CHECK_FAILED, f"{text}. See {_versions.GUIDE}")


def hand_over(folder: Path, service: EtcdService) -> None:
    """Give a new data directory to the service's user, and write it to disk."""
    for path in (*folder.rglob("*"), folder):
        os.chown(path, *pwd.getpwnam(service.name)[2:4], follow_symlinks=False)
        flush(path)


def flush(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


async def _serves(service: EtcdService, settings: Mapping[str, str]) -> bool:
    """Run etcd on ports that no client knows, until it sends the message that systemd would wait for."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as notify:
        notify.bind("")
        private = dict.fromkeys(("ETCD_LISTEN_CLIENT_URLS", "ETCD_LISTEN_PEER_URLS"), url(service.loopback, 0))
        private["NOTIFY_SOCKET"] = f"@{notify.getsockname()[1:].decode()}"
        process = await start_as(service.name, service.name, {**settings, **private})
        try:
            return b"READY=1" in await asyncio.wait_for(
                asyncio.get_running_loop().sock_recv(notify, 99), TRIAL_TIMEOUT_S
            )
        except TimeoutError:
            return False
        finally:
            with suppress(ProcessLookupError):
                process.kill()
            await process.wait()
