"""`bgplb dns` with an orchestrator process, a real etcd and a real name server on loopback."""

import json
import shutil
import subprocess

import pytest
import yaml

from tests.contract.daemons.notifying_server import Server
from tests.support.etcd.cluster import running
from tests.support.name_server import NAME, SECRET, Knot
from tests.support.waiting import until

pytestmark = pytest.mark.slow

EDGES = {"a": "203.0.113.1", "b": "203.0.113.2"}


def write_edges(folder, *names):
    edges = [{"name": name, "endpoint": EDGES[name], "asn": 64512} for name in names]
    head = {"apiVersion": "networking.example.net/v1alpha1", "kind": "EdgeGateway", "metadata": {"name": "default"}}
    (folder / "gateways.yaml").write_text(
        yaml.safe_dump(head | {"spec": {"edges": edges, "gateways": ["gw-a"], "gatewayASN": 64513}})
    )


def test_a_leader_without_a_state_file_knows_the_record_of_a_server_that_it_removes(tmp_path, monkeypatch):
    """As in a pod that starts after `server remove`, and finds the patched EdgeGateway."""
    monkeypatch.delenv("BGPLB_CONFIG", raising=False)
    (manifests := tmp_path / "manifests").mkdir()
    write_edges(manifests, "a", "b")
    with running(1) as etcd, Knot(tmp_path) as knot:
        knot.edit(*(f"set www 30 A {address}" for address in EDGES.values()))
        server = Server(tmp_path, etcd, None)
        server.config.write_text(json.dumps(json.loads(server.config.read_text()) | {"manifests": str(manifests)}))

        def records():
            (name,) = json.loads(server.bgplb("dns", "show", "-o", "json"))["names"]
            return {each["address"]: each["server"] or each["state"] for each in name["records"]}

        try:
            server.start()
            options = "--server", knot.address, "--port", str(knot.port), "--key-file", "-"
            server.bgplb("dns", "set", NAME, *options, stdin=f"hmac-sha256:bgplb:{SECRET}")
            until(lambda: set(records().values()) == {"a", "b"}, "both servers", 90, 0.2)
            assert server.daemon.terminate()[0] == 0
            shutil.rmtree(tmp_path / "state")
            write_edges(manifests, "b")
            server.start()
            # Ask etcd, since `dns show` would make the orchestrator look at the servers.
            stored = ["etcdctl", "--endpoints", etcd.endpoints[0], "get", "/bgplb/v1/spec/EdgeGateway/default"]
            until(lambda: EDGES["a"] not in subprocess.check_output(stored, text=True), "the removal", 90, 0.2)
            until(lambda: EDGES["a"] in records(), "a reading of the records", 90, 0.2)
            assert records() == {EDGES["a"]: "removed", EDGES["b"]: "b"}
        finally:
            server.daemon.process.kill()
            server.daemon.end()
