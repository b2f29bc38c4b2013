"""One shared file gives every gateway pod its own configuration."""

import json
from pathlib import Path
from typing import Any

import pytest

from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.config.pod import NodeFiles, node_config
from orchestrator.config.problems import ConfigError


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
