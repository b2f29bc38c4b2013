"""Released field types that no manifest uses."""

from contextlib import suppress
from ipaddress import ip_address
from typing import Annotated

from orchestrator.intent.addresses import POOL_LENGTHS, PREFIX_RULE
from orchestrator.intent.fields import MAX_PREFIX_LENGTH, Check, network, prefix

PART_RULE = "an IP address or a prefix without host bits, such as 192.0.2.10 or 192.0.2.0/29"


def _address_or_prefix(text: str) -> str:
    with suppress(ValueError):
        return str(ip_address(text))
    with suppress(ValueError):
        return str(network(text, PART_RULE))
    raise ValueError(PART_RULE)


_CEL = "isIP(self) || (isCIDR(self) && cidr(self) == cidr(self).masked())"
AddressOrPrefix = Annotated[str, Check(_address_or_prefix, _CEL, PART_RULE, max_length=MAX_PREFIX_LENGTH)]
PoolPrefix = Annotated[str, prefix(PREFIX_RULE, POOL_LENGTHS)]
