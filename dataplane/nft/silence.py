"""Blocks all traffic on some interfaces for a failover drill. The kernel ends the block even if the agent dies."""

from collections.abc import Sequence

from dataplane.host.programs import run

TABLE = "bgplb_silence"
"""A separate table, which exists only during a drill."""
_DELETE_TABLE = f"add table inet {TABLE}\ndelete table inet {TABLE}\n"


def ruleset(devices: Sequence[str], duration_ms: int) -> str:
    """Render an nft table that drops all traffic on `devices` until their set elements expire after `duration_ms`."""
    elements = ", ".join(f'"{device}" timeout {duration_ms}ms' for device in devices)
    return (
        f"{_DELETE_TABLE}table inet {TABLE} {{\n"
        f"  set silent {{ type ifname; flags timeout; elements = {{ {elements} }}; }}\n"
        "  chain in { type filter hook prerouting priority raw; iifname @silent drop; }\n"
        "  chain out { type filter hook postrouting priority raw; oifname @silent drop; }\n"
        "}\n"
    )


async def block(devices: Sequence[str], duration_ms: int) -> None:
    """Drop all traffic on these interfaces for `duration_ms`. Returns immediately. Raises DataplaneError."""
    await run("nft", "-f", "-", stdin=ruleset(devices, duration_ms))


async def unblock() -> None:
    """End a failover drill's traffic block by deleting its nft table, if it exists. Raises DataplaneError."""
    await run("nft", "-f", "-", stdin=_DELETE_TABLE)
