"""One shared file gives every gateway pod its own configuration."""

import json
from pathlib import Path
from typing import Any

import pytest

from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.config.pod import NodeFiles, node_config
from orchestrator.config.problems import ConfigError
from tests.support.config.egress_texts import FABRIC

OWN = {"locator": FABRIC["locator"]}
SHARED = {name: value for name, value in FABRIC.items() if name not in OWN}


def configured(folder: Path, address: str = "10.10.0.11", *, public: bool = False, **given: Any) -> NodeAgentConfig:
    (shared := folder / "shared.yaml").write_text(json.dumps({"etcd": {"endpoints": ["https://a:2379"]}, **given}))
    return node_config(shared, NodeFiles(Path("/host")), "gw-a", address, ("10.10.0.1",), public=public)[1]


def test_gateway_pod_config_takes_name_and_address_from_its_node(tmp_path: Path) -> None:
    config = configured(tmp_path, lan={"interface": "eth1"})
    assert (config.name, config.lan.address, config.lan.interface) == ("gw-a", "10.10.0.11", "eth1")
    assert (config.lan.targets, config.http.listen) == (("10.10.0.1",), "127.0.0.1:9179")
    assert config.etcd.key == Path("/host/etc/bgplb/etcd.key")
    assert configured(tmp_path, lan={"targets": []}).lan.targets == ()
    assert configured(tmp_path, "2001:db8::11", public=True).http.listen == "[2001:db8::11]:9179"


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ({"name": "all"}, "name: set by the pod"),
        ({"http": {"listen": None}}, "http.listen: set by the pod"),
        ({"lan": {"targets": ["router"]}}, "lan.targets"),
        ({"lan": 5}, "lan"),
    ],
)
def test_invalid_gateway_pod_setting_is_reported(tmp_path: Path, given: dict[str, Any], said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        configured(tmp_path, **given)


def with_own(folder: Path, shared: Any, nodes: Any, *, compute: bool = False) -> NodeAgentConfig:
    (folder / "shared.yaml").write_text(json.dumps({"etcd": {"endpoints": ["https://a:2379"]}, "egress": shared}))
    (per_node := folder / "per-node.yaml").write_text(json.dumps(nodes))
    arguments = folder / "shared.yaml", NodeFiles(Path("/host")), "n1", "10.10.0.11", ("10.10.0.1",)
    return node_config(*arguments, public=False, per_node=per_node, compute=compute)[1]


def test_a_nodes_own_egress_fields_override_the_shared_ones(tmp_path: Path) -> None:
    nodes = {"n1": {"egress": OWN | {"interface": "eth9"}}}
    config = with_own(tmp_path, SHARED, nodes, compute=True)
    assert (config.egress.interface, config.egress.router) == ("eth9", SHARED["router"])
    assert (config.shutdown, config.lan.targets) == ("leave", ())
    assert with_own(tmp_path, None, {"n2": {"egress": FABRIC}}).egress is None, "a gateway need not have egress"


@pytest.mark.parametrize(
    ("nodes", "compute", "said"),
    [
        ({}, False, "per-node.yaml: no locator for the node n1: .* gateways.perNode"),
        ({}, True, "per-node.yaml: no locator for the node n1: .* compute.perNode"),
        (
            {"n1": {"egress": {"locator": "2001:db8:9::/48"}}},
            False,
            "n1 in .*per-node.yaml.* egress.locator: .* within",
        ),
        ({"n1": {"egress": OWN | {"address": "2001:db8:f0::a"}}}, True, "egress.address: only a gateway"),
        ({"n1": OWN}, True, "per-node.yaml.*n1.egress"),
        ({"n1": 5}, True, "per-node.yaml.*n1"),
    ],
)
def test_a_missing_or_invalid_entry_is_reported(tmp_path: Path, nodes: Any, compute: bool, said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        with_own(tmp_path, SHARED, nodes, compute=compute)
