"""What a site knows about the devices that have appeared at its backends' addresses."""

import re
from dataclasses import dataclass

CONFIRM_VERB = "device-confirm"
MAX_RULINGS = 256
"""Of one EdgeGateway. A confirmation then displaces the oldest; the gateways remember their backends themselves."""
_MAC = re.compile(r"[0-9a-f]{2}(:[0-9a-f]{2}){5}")


@dataclass(frozen=True, slots=True)
class DeviceRuling:
    """Whether the device `mac` is the backend `host`, an address or a name as the forwards state it.

    The user has confirmed that it is, or else a gateway has found that it is not.
    """

    host: str
    mac: str
    confirmed: bool = False
    lan: str = ""
    """The only LAN on which it holds, if any. In another house, the same address may be that device's own."""


def is_mac(text: str) -> bool:
    return _MAC.fullmatch(text) is not None
