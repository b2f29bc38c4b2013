"""Hints for manifest fields that are written the way `bgplb expose` takes them."""

import re
from typing import Any


def hint(loc: tuple[int | str, ...], value: Any) -> str:
    """Return advice to append to the error for `value` at the field path `loc`, or ""."""
    match loc, value:
        case ("spec", "forwards" | "portMappings" | "sharedPorts", _, "port"), str():
            if found := re.fullmatch(r"([0-9]{1,5}) ?- ?([0-9]{1,5})", value):
                return f"; for a range, write port: {found[1]} and endPort: {found[2]}"
        case ("spec", "forwards", _, "toPort"), str() if "-" in value:
            return "; give only the first port of the range"
        case ("spec", "forwards", _, "to"), str():
            if found := re.fullmatch(r"(gateway|[0-9.]{7,15}|\[[0-9A-Fa-f:]{2,39}\])(?::([0-9]{1,5}))?", value):
                own = "; for each gateway itself, leave out to" if found[1] == "gateway" else ""
                return own + (f"; give the port as toPort: {found[2]}" if found[2] else "")
    return ""
