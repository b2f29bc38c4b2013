"""With real agents, a gateway's invalid registration is reported and affects only that gateway."""

import json

import pytest
from bgplb_lab import standard

from fsm.records import AgentRecord
from orchestrator.store.schema.records import encode
from tests.support.daemons.box import Box, Daemon

pytestmark = [pytest.mark.slow, pytest.mark.root]
KEY = "3Zt5yWJOmpXQZ5YJdnB5v3D0bTqGkXjC6V1Xn5uJ2nQ="


def registered(box: Box, role: str, name: str, public_key: str, lan_address: str = "") -> None:
    """Write a registration for that agent directly to etcd."""
    record = AgentRecord(name, role, f"i-{name}", "1", public_key, lan_address)
    box.run("etcdctl", "put", f"/bgplb/v1/agents/{role}/{name}", encode(record).decode())


def problems(box: Box, role: str, name: str) -> list[str]:
    report = json.loads(box.stored().get(f"/bgplb/v1/observed/{role}/{name}/base", "{}"))
    return [*report.get("problems", [])]


def orchestrator(box: Box) -> Daemon:
    folder = box.folder / "manifests"
    folder.mkdir()
    for name, text in standard.topology().manifests.items():
        (folder / name).write_text(text)
    return box.bgplb("orchestrator", box.config("orchestrator", name="orch-1", manifests=str(folder)))


def test_edge_agent_survives_a_gateway_with_an_invalid_key(box: Box) -> None:
    """From the store, then from disk without a store. The test writes the key, since an orchestrator rejects it."""
    etcd = box.etcd()
    deciding = orchestrator(box)
    config = box.config("edge-agent", name="edge-1", wireguard={"backend": "userspace"})
    edge = box.bgplb("edge-agent", config)
    registered(box, "node", "gw-a", KEY, "10.10.0.11")
    registered(box, "node", "gw-b", KEY, "10.10.0.12")
    box.wait(lambda: {"bgplb-g0", "bgplb-g1"} <= set(box.links()), "both tunnels")
    deciding.terminate()
    where = "/bgplb/v1/desired/edge/edge-1/group/edge-gateway"
    document = json.loads(box.stored()[where])
    document["tunnels"][1]["public_key"] = "no key"
    box.run("etcdctl", "put", where, json.dumps(document))
    box.wait(lambda: any("gw-b: public_key: 'no key'" in p for p in problems(box, "edge", "edge-1")), "the problem")
    box.wait(lambda: "bgplb-g1" not in box.links(), "the tunnel to go")
    assert "bgplb-g0" in box.links()
    edge.terminate()
    etcd.terminate()
    state = config.parent / "state-edge-agent" / "edge.json"
    text = json.loads(state.read_text())
    text["base"] = document  # as an older version kept it
    state.write_text(json.dumps(text))
    state.with_suffix(".journal").unlink()
    box.run("ip", "link", "del", "bgplb-g0")
    alone = box.bgplb("edge-agent", config)
    box.wait(lambda: "bgplb-g0" in box.links(), "the honest gateway's tunnel")
    assert alone.process.poll() is None and alone.events("problem")
