"""A server as `bgplb init --kubernetes` leaves it, on loopback: its files, a real etcd, and the join endpoint."""

import os
import pwd
import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from orchestrator.cli.setup_steps import reporting
from orchestrator.client.environment import Environment
from orchestrator.site import install
from orchestrator.site.description import ControlHost, Join
from orchestrator.site.etcd.settings import CRL_FILE
from orchestrator.site.generate import read
from orchestrator.site.server import SITE_FILE, site_text
from orchestrator.site.setup.apply import generate
from tests.support.etcd.cluster import EtcdCluster, need_etcd
from tests.support.etcd.joinable_site import HOST, invoke, revocation_files

PUBLIC = "203.0.113.10"
"""Only written into certificates and the EdgeGateway; nothing connects to it."""


@contextmanager
def cluster_server(etc: Path) -> Iterator[EtcdCluster]:
    """Write the server's files to `etc`, and run its etcd with access control."""
    need_etcd()
    pki, file = etc / "site/pki", etc / SITE_FILE
    for folder in ("site", "manifests", "join"):
        (etc / folder).mkdir(parents=True)
    host = ControlHost(name="server", address=HOST, endpoint=PUBLIC)
    file.write_text(site_text(host, Join(host="server", kubernetes=True)))
    flags = f"--cert-file={pki}/etcd-server.pem --key-file={pki}/etcd-server.key --trusted-ca-file={pki}/ca.pem"
    etcd = EtcdCluster(
        1, (*flags.split(), "--client-cert-auth=true", f"--client-crl-file={etc}/{CRL_FILE}"), scheme="https"
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("orchestrator.site.etcd.settings.CLIENT_PORT", int(etcd.endpoints[0].rpartition(":")[2]))
        patch.setattr("orchestrator.site.local_network.addresses", lambda: {HOST})
        generate(reporting(Environment()), read(file), file)
        (etc / "ca.pem").write_bytes((pki / "ca.pem").read_bytes())
        patch.setattr(install, "_user", lambda name: pwd.getpwuid(os.getuid())[2:4])
        install.apply_change(etc, install.plan_change(etc, "server", revocation_files(etc)))
        try:
            etcd.start_all()
            assert invoke(etc, f"etcd bootstrap-auth --edge server --enable --config {etc}/site/etcd-root.yaml")[0] == 0
            yield etcd
        finally:
            etcd.close()


def helm_values(command: str) -> dict[str, str]:
    """The values that a printed helm command sets."""
    return dict(word.split("=", 1) for word in shlex.split(command) if "=" in word)


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Path, EtcdCluster]]:
    etc = tmp_path_factory.mktemp("server")
    with cluster_server(etc) as etcd:
        yield etc, etcd
