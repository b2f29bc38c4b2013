"""The unit that a compute pod leaves on its node. tests/e2e/install/test_no_router.py boots a host with it."""

import re
import shutil

import pytest
from structlog.testing import capture_logs

from orchestrator.config.pod import NodeFiles
from orchestrator.daemons import pod_isolation
from tests.support.kernel.namespaces import inside, ip, shell


@pytest.fixture
def node(tmp_path):
    node = NodeFiles(tmp_path)
    for folder in (node.state, tmp_path / "etc/systemd/system"):
        folder.mkdir(parents=True)
    return node


def files(node):
    return [path for path in node.root.rglob("*") if not path.is_dir()]


@pytest.mark.root
def test_the_units_command_gives_the_last_tables_their_routes_of_last_resort(node, namespace):
    for tables in ([1003], [1001, 1002]):
        pod_isolation.install_unit(node)
        pod_isolation.save_tables(node, tables)
    unit = (node.root / "etc/systemd/system/sysinit.target.wants" / pod_isolation.UNIT).read_text()
    command, source = (re.search(rf"(?m)^{key}(.*)", unit)[1] for key in ("ExecStart=", "StandardInput=file:"))
    shell(namespace, f"{command} < {node.root}{source}")
    for version in ("-4", "-6"):
        routes = ip("-n", namespace, version, "route", "show", "table", "all", "proto", "77")
        assert sorted(re.findall(r"unreachable default .*table (\d+) metric 4000000000", routes)) == ["1001", "1002"]
    assert inside(namespace, "sh", "-c", f"{command} < {node.root}{source}").returncode == 0
    pod_isolation.remove(node)
    assert files(node) == []


def test_a_node_without_systemd_still_starts_its_pod(node):
    shutil.rmtree(node.root / "etc/systemd")
    with capture_logs() as logs:
        pod_isolation.install_unit(node)
    assert (files(node), [each["log_level"] for each in logs]) == ([], ["warning"])
