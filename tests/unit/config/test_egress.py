"""Section `egress` of a node agent's file: what would harm the machine is refused, with the field's name."""

from typing import Any

import pytest

from orchestrator.config.problems import ConfigError
from tests.support.config.egress_texts import LAN, read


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
