"""Parses a duration on the command line."""

import re
from datetime import timedelta

from orchestrator.client.errors import BgplbError, ExitCode

_UNIT_S = {"s": 1, "m": 60, "h": 3600, "d": 86_400}


def parse_duration(text: str, argument: str, longest: timedelta) -> timedelta:
    """Parse a text such as 90s, 30m, 24h or 7d. Raises BgplbError, which names `argument`."""
    if match := re.fullmatch(r"([1-9][0-9]{0,7})([smhd])", text):
        duration = timedelta(seconds=int(match[1]) * _UNIT_S[match[2]])
        if duration <= longest:
            return duration
    raise BgplbError(ExitCode.BAD_INPUT, f"{argument} {text!r}: must be 1s to {longest.days}d, in whole s, m, h or d")
