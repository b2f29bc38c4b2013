"""An extended CA with real TLS and etcd."""

import asyncio
import socket
import subprocess
import sys
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from orchestrator.cli.setup_steps import reporting
from orchestrator.client.environment import Environment
from orchestrator.pki.authority import Authority
from orchestrator.site import install
from orchestrator.site.etcd import ca_reload
from orchestrator.site.host_bundle import File
from orchestrator.site.join.access import KEYS
from tests.contract.auth.joining import server_files, site
from tests.support.etcd.joinable_site import HOST, JoinableSite
from tests.support.pinned import unavailable

pytestmark = pytest.mark.slow

__all__ = ["server_files", "site"]

FAKETIME = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)
RENEW = """
import pathlib, sys
from orchestrator.cli.main import app
from orchestrator.client.environment import Environment
app(["renew"], obj=Environment(etc=pathlib.Path(sys.argv[1])))
"""
CONNECT = """
import grpc, pathlib, sys
login = grpc.ssl_channel_credentials(*(pathlib.Path(each).read_bytes() for each in sys.argv[2:]))
try:
    grpc.secure_channel(sys.argv[1], login).unary_unary("/etcdserverpb.Cluster/MemberList")(b"")
    print("OK")
except grpc.RpcError as error:
    print(error.code().name)
"""


@pytest.mark.parametrize("months", [-11, 11])
async def test_gateway_replaces_a_ca_that_its_clock_rejects(site: JoinableSite, tmp_path: Path, months: int) -> None:
    host, now = site.host(f"ca{months}"), datetime.now(UTC)
    await host.request(await site.token())
    invalid = Authority("bgplb-ca", now + timedelta(days=months * 30), 100, (None, site.key)).pem
    install.apply_change(tmp_path, install.plan_change(tmp_path, host.name, replace(host, ca=invalid).files()))
    await site.run("renew", etc=tmp_path)
    assert (tmp_path / "ca.pem").read_bytes() == site.ca
    await site.store((tmp_path / host.certificate_file).read_text(), host.key).get(KEYS.meta)


@pytest.mark.root
async def test_a_gateway_whose_clock_is_decades_ahead_reaches_etcd(site: JoinableSite, tmp_path: Path) -> None:
    host, certificate = site.host("fast"), tmp_path / "bgplb-node-fast.pem"
    files = host.files() | {certificate.name: File((await host.request(await site.token())).certificate)}
    install.apply_change(tmp_path, install.plan_change(tmp_path, host.name, files))
    if FAKETIME is None:
        unavailable("needs libfaketime")
    clock = {"FAKETIME": "+70y", "FAKETIME_DONT_FAKE_MONOTONIC": "1", "FAKETIME_DISABLE_SHM": "1"}

    async def run(*script: str | Path) -> bytes:
        command, env = [sys.executable, "-c", *script], clock | {"LD_PRELOAD": str(FAKETIME)}
        return await asyncio.to_thread(subprocess.check_output, command, env=env, timeout=60)

    address = site.etcd.endpoints[0].removeprefix("https://")
    connect = CONNECT, address, tmp_path / "ca.pem", certificate.with_suffix(".key"), certificate
    assert await run(*connect) == b"UNAVAILABLE\n"
    await site.run("renew")
    await run(RENEW, tmp_path)
    assert await run(*connect) == b"OK\n"


async def test_one_server_at_a_time_restarts_etcd_and_only_while_all_serve(site: JoinableSite, monkeypatch) -> None:
    env, closed = reporting(Environment(etc=site.etc)), site.enter_context(socket.socket())
    closed.bind((HOST, 0))
    access, (up,) = ca_reload.root_access(env), site.etcd.endpoints
    for other, has_turn in ((f"https://{HOST}:{closed.getsockname()[1]}", False), (up, True), (up, False)):
        monkeypatch.setattr(ca_reload, "root_access", lambda _, other=other: replace(access, endpoints=[up, other]))
        assert await ca_reload.take_turn(env) == has_turn
