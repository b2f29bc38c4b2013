"""Fixtures and requests for hosts that join a server."""

import os
import pwd
from collections.abc import AsyncIterator, Iterator
from datetime import timedelta
from pathlib import Path

import pytest

from orchestrator.cli.setup_steps import reporting
from orchestrator.client.environment import Environment
from orchestrator.pki.keys import build_csr, new_key
from orchestrator.site import install
from orchestrator.site.description import ControlHost, Join
from orchestrator.site.etcd.settings import CRL_FILE
from orchestrator.site.generate import read
from orchestrator.site.host_bundle import File
from orchestrator.site.join.protocol import SERVER, JoinRequest
from orchestrator.site.server import GROUP_FILE, SITE_FILE, group_text, read_server, site_text
from orchestrator.site.setup.apply import generate
from orchestrator.site.setup.tokens import create_token
from tests.support.etcd.cluster import EtcdCluster, need_etcd
from tests.support.etcd.joinable_site import HOST, JoinableSite, invoke, revocation_files


@pytest.fixture(scope="module")
def server_files(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Path, EtcdCluster]]:
    need_etcd()
    etc = tmp_path_factory.mktemp("server")
    pki, file = etc / "site/pki", etc / SITE_FILE
    for folder in ("site", "manifests", "join"):
        (etc / folder).mkdir()
    file.write_text(site_text(ControlHost(name="server", address=HOST), Join(host="server")))
    (etc / GROUP_FILE).write_text(group_text(read_server(etc)).replace(HOST, "203.0.113.10"))
    flags = f"--cert-file={pki}/etcd-server.pem --key-file={pki}/etcd-server.key --trusted-ca-file={pki}/ca.pem"
    cluster = EtcdCluster(
        1, (*flags.split(), "--client-cert-auth=true", f"--client-crl-file={etc}/{CRL_FILE}"), scheme="https"
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("orchestrator.site.etcd.settings.CLIENT_PORT", int(cluster.endpoints[0].rpartition(":")[2]))
        patch.setattr("orchestrator.site.preflight.check_programs", lambda: pytest.fail("it would change this host"))
        patch.setattr(install, "_user", lambda name: pwd.getpwuid(os.getuid())[2:4])
        generate(reporting(Environment()), read(file), file)
        copies = {name: File((pki / name).read_text()) for name in ("ca.pem", "etcd-server.pem")} | revocation_files(
            etc
        )
        install.apply_change(etc, install.plan_change(etc, "server", copies))
        try:
            cluster.start_all()
            assert invoke(etc, f"etcd bootstrap-auth --node manual --enable --config {etc}/site/etcd-root.yaml")[0] == 0
            yield etc, cluster
        finally:
            cluster.close()


@pytest.fixture
async def site(server_files: tuple[Path, EtcdCluster]) -> AsyncIterator[JoinableSite]:
    async with JoinableSite(*server_files) as made:
        yield made


def server_token(site, hours=1):
    return create_token(Environment(etc=site.etc), timedelta(hours=hours), 1, "", for_servers=True)


def request(token, name="new", address="192.0.2.9"):
    csr = build_csr(SERVER, new_key()).decode()
    return JoinRequest(csr, token.id, token.secret, server={"name": name, "address": address})
