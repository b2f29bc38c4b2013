"""Parses and checks durations and times on the command line."""

import math
import re
from datetime import UTC, datetime, timedelta

import typer

from orchestrator.client.errors import BgplbError, ExitCode

_UNIT_S = {"s": 1, "m": 60, "h": 3600, "d": 86_400}


def parse_duration(text: str, argument: str, longest: timedelta) -> timedelta:
    """Parse a text such as 90s, 30m, 24h or 7d. Raises BgplbError, which names `argument`."""
    if match := re.fullmatch(r"([1-9][0-9]{0,7})([smhd])", text):
        duration = timedelta(seconds=int(match[1]) * _UNIT_S[match[2]])
        if duration <= longest:
            return duration
    raise BgplbError(ExitCode.BAD_INPUT, f"{argument} {text!r}: must be 1s to {longest.days}d, in whole s, m, h or d")


def parse_since(text: str, argument: str, now_ms: int) -> str:
    """Return the time that a duration before now, or an ISO date, means. It sorts like the times in our JSON.

    A time without a zone is UTC, as in our tables. Raises BgplbError, which names `argument`.
    """
    try:
        if text.endswith(tuple(_UNIT_S)):
            moment = datetime.fromtimestamp(now_ms / 1000, UTC) - parse_duration(text, argument, timedelta(days=3650))
        else:
            moment = datetime.fromisoformat(text)
        return moment.replace(tzinfo=moment.tzinfo or UTC).astimezone(UTC).isoformat(timespec="milliseconds")[:23]
    except ValueError, OverflowError:
        rule = "a duration such as 12h or 7d, or a time such as 2026-03-01 or '2026-03-01 14:00'"
        raise BgplbError(ExitCode.BAD_INPUT, f"{argument} {text!r}: must be {rule}") from None


def not_nan(seconds: float | None) -> float | None:
    """The callback of an option in seconds. The parser takes 'nan', which passes every check of a range."""
    if seconds is not None and math.isnan(seconds):
        raise typer.BadParameter("nan is not a number of seconds.")
    return seconds
