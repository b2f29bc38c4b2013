"""Runs `bgplb expose` on a manifest folder, and reads what it wrote."""

import pytest
import typer.main
from typer.testing import CliRunner

from fsm.records import Identity
from orchestrator.cli.main import app
from orchestrator.client.environment import Environment
from orchestrator.manifests import removals
from orchestrator.manifests.example import example_manifests
from orchestrator.manifests.folder import read_folder
from orchestrator.store.port import Put
from orchestrator.store.schema.records import encode
from tests.support.cli.fakes import KEYS, InstantClock
from tests.support.config import texts
from tests.support.etcd.fake import FakeEtcd

POOL = texts.POOL.replace("    namespaces:\n      - ingress-system\n", "")
"""The pool in the fake site's store."""


def environment(folder, lan_address=""):
    """Return the environment of a host whose etcd knows the LAN address of gw-a."""
    etcd = FakeEtcd(InstantClock())
    etcd.commit([Put(KEYS.spec("Identity", "node.gw-a"), encode(Identity("node", "gw-a", "key", lan_address)))])
    return Environment(open_store=lambda *_: etcd.client(), etc=folder.parent, run=folder.parent)


def expose(folder, words, code=0, lan_address=""):
    env = environment(folder, lan_address)
    result = CliRunner().invoke(app, ["expose", *words.split(), "--wait=0"], obj=env, catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result.output


def files(folder):
    """Without the record of removals, which stays because no leader runs."""
    return {file.name: file.read_text() for file in folder.iterdir() if file.name != removals.FILE}


def routes(folder):
    pools = [pool for pool in read_folder(folder).pools if pool.port_mappings]
    return {pool.port_mappings[0].label: pool.forwards[0].target for pool in pools}


HOST = "192.168.1.20"


def run(folder, words, code=0, lan_address=""):
    """Run a subcommand that has no --wait."""
    env = environment(folder, lan_address)
    result = CliRunner().invoke(app, ["expose", *words.split()], obj=env, catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result.stdout if "json" in words else result.output


def pools(folder):
    return {pool.name: pool for pool in read_folder(folder).pools if pool.port_mappings or pool.outbound}


@pytest.fixture
def folder(tmp_path):
    path = tmp_path / "manifests"
    path.mkdir()
    (path / "site.yaml").write_text(example_manifests())
    etcd = "{endpoints: ['http://127.0.0.1:1']}"
    (tmp_path / "orchestrator.yaml").write_text(f"name: server\netcd: {etcd}\nmanifests: {path}\n")
    return path


def invoke(folder, words):
    runner = typer.testing.CliRunner()
    return runner.invoke(app, ["expose", *words.split()], obj=environment(folder), catch_exceptions=False)


def mapping(folder, pool="expose-tcp-443"):
    return pools(folder)[pool].port_mappings[0]


def change(folder, *arguments, stdin=None):
    words = ["expose", "443", "--wait=0", *arguments]
    return CliRunner().invoke(app, words, obj=environment(folder), input=stdin, catch_exceptions=False)
