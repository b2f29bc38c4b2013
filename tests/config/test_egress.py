"""Section `egress` of a node agent's file: what would harm the machine is refused, with the field's name."""

from typing import Any

import pytest
import yaml

from orchestrator.config.files import parse
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.config.problems import ConfigError

HEAD = {"name": "gw-a", "etcd": {"endpoints": ["http://127.0.0.1:2379"]}, "lan": {"address": "10.10.0.11"}}
FABRIC = {
    "interface": "eth1",
    "router": "2001:db8:f0::1",
    "segments": "2001:db8:5000::/36",
    "locator": "2001:db8:500a::/48",
}
LAN = {"vpc": "vpc-1", "name": "lan", "interface": "tenant1", "vrf": "vrf1", "table": 1001}


def read(**fields: Any) -> NodeAgentConfig:
    return parse(yaml.safe_dump(HEAD | {"egress": FABRIC | fields}).encode(), NodeAgentConfig, "f")


def test_valid_egress_config_is_parsed() -> None:
    egress = read(tenants=[LAN], closed=["10.0.0.0/8"]).egress
    assert egress is not None
    assert egress.closed == ("10.0.0.0/8",)
    assert egress.tenants[0].table == 1001


@pytest.mark.parametrize(
    ("fields", "said"),
    [
        ({"tenants": [LAN | {"table": 254}]}, r"egress.tenants\[0\].table: .* the kernel's own 'main'"),
        ({"tenants": [LAN | {"table": 10078}]}, r"egress.tenants\[0\].table: .* the return-path tables"),
        ({"tenants": [LAN, LAN | {"table": 7}]}, r"egress.tenants\[1\].interface: .* no other network"),
        ({"tenants": [LAN | {"interface": "eth1"}]}, r"egress.tenants\[0\].interface: .* towards the fabric"),
        ({"closed": ["fe80::%eth0/10"]}, r"egress.closed\[0\]: .* without host bits"),
        ({"closed": ["10.0.0.1/8"]}, r"egress.closed\[0\]: .* without host bits"),
        ({"locator": "2001:db8:9::/48"}, r"egress.locator: .* a prefix within segments"),
    ],
)
def test_egress_config_that_would_harm_the_host_is_rejected(fields: dict[str, Any], said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        read(**fields)
