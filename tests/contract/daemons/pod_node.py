"""A node on which the gateway's pod runs as processes."""

from pathlib import Path

import pytest
import trustme

from fsm.records import NodePool
from orchestrator.config.pod import NodeFiles
from orchestrator.gateway.state import NodeState
from orchestrator.process.state_file import save
from tests.contract.daemons.kernel_objects import add_foreign_objects
from tests.support.agents.fakes import WEB, make_tunnel_config
from tests.support.daemons.box import PYTHON, Box, Daemon, need
from tests.support.daemons.saved_state import with_keys

SHARED = {"etcd": {"endpoints": ["https://127.0.0.1:1"]}, "linger_ms": 1000}
IN_POD = """
import pathlib, sys
from orchestrator.cli.environment import Environment
from orchestrator.cli.main import app
app(["node-agent", "pod", *sys.argv[2:]], obj=Environment(etc=pathlib.Path(sys.argv[1])))
"""


def node_in(folder: Path) -> NodeFiles:
    node = NodeFiles(folder / "host")
    for each in (node.certificates, node.state, node.net_sysctls, node.network_lock.parent):
        each.mkdir(parents=True)
    return node


def files(node: NodeFiles) -> set[str]:
    return {path.name for top in ("etc", "run", "var/lib") for path in (node.root / top).rglob("*")}


def container(box: Box, node: NodeFiles, capabilities: str, *words: str) -> Daemon:
    limits = ("setpriv", "--no-new-privs", f"--bounding-set=-all,{capabilities}")
    return box.start(*limits, PYTHON, "-c", IN_POD, str(box.folder), *words, f"--host={node.root}")


def enrol(node: NodeFiles) -> None:
    authority = trustme.CA()
    issued = authority.issue_cert("gw-a")
    issued.private_key_pem.write_to_path(node.certificates / "etcd.key")
    (node.certificates / "etcd.key").chmod(0o600)
    authority.cert_pem.write_to_path(node.certificates / "ca.pem")
    issued.cert_chain_pems[0].write_to_path(node.root / "new")
    (node.root / "new").rename(node.certificates / "etcd.pem")


@pytest.fixture
def node(box: Box) -> NodeFiles:
    need("wireguard-go", "setpriv")
    made = node_in(box.folder)
    add_foreign_objects(box)
    box.run("ip", "route", "replace", "198.51.100.0/24", "via", "10.10.0.1")  # stands for the default route
    box.run("mount", "--bind", "/proc/sys/net", str(made.net_sysctls))
    box.run("mount", "--bind", "-o", "ro", "/proc/sys", "/proc/sys")
    save(
        made.state / "node.json",
        NodeState(with_keys(make_tunnel_config("node", "gw-a", WEB)), {"web": NodePool(WEB, False, 3)}),
    )
    return made
