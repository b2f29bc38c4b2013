"""Configuration files with an egress section."""

from typing import Any

import yaml

from orchestrator.config.files import parse
from orchestrator.config.node_agent import NodeAgentConfig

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
