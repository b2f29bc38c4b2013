"""BIRD's reply codes, as documented in its source under doc/reply_codes and seen from BIRD 2.0.12.

Decide by code, never by text: the texts change between releases. Also between releases a code may
move: `configure` answers 0003 when it is done at once and 0004 when something has still to be
flushed, and BIRD 3 says 0004 nearly always.
"""

from enum import IntEnum


class Code(IntEnum):
    """The codes that this package reads."""

    OK = 0
    """End of a table, or success without output."""
    WELCOME = 1
    """Greeting of a new connection."""
    READING_CONFIGURATION = 2
    """First line of `configure`."""
    RECONFIGURED = 3
    """The new configuration is in force."""
    RECONFIGURATION_IN_PROGRESS = 4
    """Accepted; some protocols are still being flushed."""
    RECONFIGURATION_QUEUED = 5
    """Accepted; begins when the one in progress has ended."""
    SHUTTING_DOWN = 6
    """Reconfiguration ignored because BIRD is shutting down. Treated as an error despite its 0xxx code."""
    ALREADY_DISABLED = 8
    """`disable` found the protocol disabled."""
    DISABLED = 9
    """The protocol was disabled."""
    ALREADY_ENABLED = 10
    """`enable` found the protocol enabled."""
    ENABLED = 11
    """The protocol was enabled."""
    STATUS = 13
    """Last line of `show status`."""
    ROUTE_COUNT = 14
    """Total of `show route count`."""
    RESTRICTED = 16
    """The connection is now read-only."""
    CONFIGURATION_OK = 20
    """`configure check` found no fault."""
    VERSION = 1000
    """First line of `show status`."""
    PROTOCOL_ROW = 1002
    """A row of `show protocols`."""
    PROTOCOL_DETAILS = 1006
    """Detail lines of `show protocols all`."""
    ROUTE_ROW = 1007
    """A row of `show route`, or the name of the table above the rows."""
    UPTIME = 1011
    """The router id and timestamp lines of `show status`."""
    BFD_ROW = 1020
    """A row, or the heading, of `show bfd sessions`."""
    PROTOCOL_HEADING = 2002
    """The heading of `show protocols`."""
    REPLY_TOO_LONG = 8000
    """The reply exceeded BIRD's buffer."""
    ROUTE_NOT_FOUND = 8001
    """No such network: an empty list, not a fault."""
    CONFIGURATION_ERROR = 8002
    """The file is wrong; the text begins with file, line and column."""
    NO_PROTOCOL_MATCHES = 8003
    """No protocol has such a (quoted) name."""
    PROTOCOL_DOWN = 8005
    """The protocol is down."""
    ACCESS_DENIED = 8007
    """The connection is restricted."""
    PARSE_ERROR = 9001
    """Syntax error; also an unknown unquoted name, or `show route exported` for a session that is down."""


def is_refusal(code: int) -> bool:
    return code >= 8000 or code == Code.SHUTTING_DOWN
