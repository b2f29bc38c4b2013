"""Host names as the targets of forwards.

`Forward.to` holds the name itself. Earlier releases reject a pool that has one, whereas they would ignore a new field
and forward to the gateway itself.
"""

import re

MAX_NAME_LENGTH = 253
_LABEL = "[A-Za-z0-9]([-_A-Za-z0-9]{0,61}[A-Za-z0-9])?"
NAME_PATTERN = rf"^{_LABEL}(\.{_LABEL})*\.?$"
"""DHCP clients also register names with underscores. A final dot turns the search domains off."""
EXCLUDED_PATTERN = r"(?i)((^|\.)([0-9]+|0x[0-9a-f]*|localhost)|^gateway|^([0-9]+\.){3}[^.]+)\.?$"
"""What the resolver would read as an address, loopback, the word for each gateway itself, and mistyped addresses."""
_NAME, _EXCLUDED = re.compile(NAME_PATTERN), re.compile(EXCLUDED_PATTERN)


def is_name(host: str) -> bool:
    """Return whether `host` is a valid host name. No IP address is one."""
    return len(host) <= MAX_NAME_LENGTH and not _EXCLUDED.search(host) and _NAME.fullmatch(host) is not None
