"""The init container of gateway pods, and the removal of the logins that it copies."""

from pathlib import Path

import pytest
import trustme
from structlog.testing import capture_logs

from orchestrator.config.pod import NodeFiles
from orchestrator.daemons.pod_cleanup import purge
from orchestrator.daemons.pod_prepare import prepare
from orchestrator.process.instance import InstanceError
from tests.contract.daemons.pod_node import container, files, node_in
from tests.support.daemons.box import Box


def issue(folder: Path, user: str = "bgplb-node-gw-a") -> dict[str, bytes]:
    authority = trustme.CA()
    issued = authority.issue_cert("gateway.test", common_name=user)
    folder.mkdir(parents=True, exist_ok=True)
    authority.cert_pem.write_to_path(folder / "ca.pem")
    issued.cert_chain_pems[0].write_to_path(folder / "etcd.pem")
    issued.private_key_pem.write_to_path(folder / "etcd.key")
    return content(folder)


def content(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir()}


@pytest.mark.parametrize("user", ["bgplb-node-gw-a", "bgplb-node-gw-a_1f2e3d4c", "bgplb-node-shortened+_1f2e3d4c"])
def test_an_earlier_charts_login_is_copied_once_and_stays_for_its_agent(tmp_path: Path, user: str) -> None:
    node = NodeFiles(tmp_path)
    login = issue(node.certificates, user)
    prepare(node)
    assert content(node.pod_certificates) == content(node.certificates) == login
    assert not any(path.stat().st_mode & 0o077 for path in (node.pod_certificates, *node.pod_certificates.iterdir()))
    renewed = issue(node.pod_certificates)
    prepare(node)
    assert content(node.pod_certificates) == renewed


@pytest.mark.parametrize("user", ["", "root", "bgplb-orchestrator-orch-1"])
def test_only_a_gateways_login_is_copied(tmp_path: Path, user: str) -> None:
    node = NodeFiles(tmp_path)
    if user:
        issue(node.certificates, user)
    prepare(node)
    assert content(node.pod_certificates) == {}


def test_a_node_with_an_agent_on_the_host_is_refused(tmp_path: Path) -> None:
    node = NodeFiles(tmp_path)
    issue(node.certificates)
    (node.certificates / "node-agent.yaml").touch()
    with pytest.raises(InstanceError, match=r"an agent on the host \(/etc/bgplb/node-agent.yaml\)"):
        prepare(node)
    assert not node.state.exists()


def test_purge_removes_both_copies_of_the_login(tmp_path: Path) -> None:
    node = node_in(tmp_path)
    issue(node.certificates)
    prepare(node)
    (node.pod_certificates / "renewal.json").touch()
    assert (purge(node), files(node)) == (0, set())


@pytest.mark.slow
@pytest.mark.root
def test_purge_finishes_on_a_read_only_etc_and_names_what_stays(box: Box) -> None:
    node = node_in(box.folder)
    issue(node.pod_certificates)
    (node.certificates / "etcd.key").touch()
    box.run("mount", "--bind", "-o", "ro", *[str(node.root / "etc")] * 2)
    cleanup = container(box, node, "+net_admin", "purge")
    assert (cleanup.end(), node.state.exists()) == (0, False)
    assert len(cleanup.events("not removed: the file system is read-only")) == 1


def test_copying_a_login_logs_no_part_of_its_key(tmp_path: Path) -> None:
    node = NodeFiles(tmp_path)
    key = issue(node.certificates)["etcd.key"].decode()
    with capture_logs() as logs:
        prepare(node)
    assert logs and not any(line in str(logs) for line in key.splitlines())
