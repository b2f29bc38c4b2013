"""Blocks all traffic on some interfaces for a failover drill. The kernel ends the block even if the agent dies."""

from collections.abc import Sequence

from dataplane.nft import program
from dataplane.nft.owned import OwnedTable
from dataplane.nft.syntax import quoted
from fsm.numbers import NftTable, Priority

TABLE = NftTable.DRILL
_DELETE_TABLE = program.removal(f"inet {TABLE}")


def ruleset(devices: Sequence[str], duration_ms: int) -> str:
    """Render an nft table that drops all traffic on `devices` until their set elements expire after `duration_ms`."""
    elements = ", ".join(f"{quoted(device)} timeout {duration_ms}ms" for device in devices)
    return (
        f"{_DELETE_TABLE}table inet {TABLE} {{\n"
        f"  set silent {{ typeof iifname; flags timeout; elements = {{ {elements} }}; }}\n"
        f"  chain in {{ type filter hook prerouting priority {Priority.DRILL}; iifname @silent drop; }}\n"
        f"  chain out {{ type filter hook postrouting priority {Priority.DRILL}; oifname @silent drop; }}\n"
        "}\n"
    )


async def block(devices: Sequence[str], duration_ms: int) -> None:
    """Drop all traffic on these interfaces for `duration_ms`. Returns immediately. Raises DataplaneError."""
    await OwnedTable(f"inet {TABLE}").load(ruleset(devices, duration_ms))


async def unblock() -> None:
    """End a failover drill's traffic block by deleting its nft table, if it exists. Raises DataplaneError."""
    await OwnedTable(f"inet {TABLE}").remove()
