"""The only caller of nft. It keeps working beside other nft versions in the same network namespace.

Since 1.1.2, nft stores a description of each set's type. Older versions crash on it if the set is an anonymous map, or
was declared with a single `type` instead of `typeof`. Most commands read the sets of all tables, so one such set stops
every older nft on the host. bgplb therefore writes none, and keeps an older nft away from the tables that have one.

A table is named with its family, as in ``inet bgplb``. Functions raise DataplaneError.
"""

import asyncio
import json
import re
import signal
from collections.abc import Awaitable, Callable
from functools import partial

from dataplane.errors import KernelRefused, ProgramKilled
from dataplane.host.programs import path_of, run
from dataplane.nft import inventory

UPGRADE_ADVICE = "install nftables 1.1.2 or later (Debian 13), or run the gateway from bgplb's image"
_OWN_TABLE = re.compile(r"inet bgplb(_\w+)?")
_NFT_TABLE = re.compile(r"\w+ [A-Za-z_.][\w/.-]*")
"""The names that nft's syntax can express. The kernel accepts any."""
_outdated: set[tuple[int, int]] = set()
"""The nft executables that have crashed on a newer version's set. Each further crash could leave a core dump."""


class UnreadableTable(KernelRefused):
    """This host's nft crashes on a table that the operation needs."""

    def __init__(self, table: str) -> None:
        super().__init__(0, f"list table {table}")
        self.args = (f"this host's nft crashes on a set that a newer nft wrote in table {table}: {UPGRADE_ADVICE}",)


def removal(table: str) -> str:
    """Return the script that deletes a table if it exists."""
    return f"add table {table}\ndelete table {table}\n"


async def load(
    table: str, script: str, namespace: str | None = None, deadline_s: float = 5.0, *, check: bool = False
) -> None:
    """Run `script`, which changes only `table`, as one transaction. With `check`, only try it."""
    options = ["--check"] if check else []
    nft = partial(run, "nft", *options, namespace=namespace, deadline_s=deadline_s)

    async def confined(unreadable: set[str]) -> str:
        if table in unreadable and (check or not _OWN_TABLE.fullmatch(table)):
            raise UnreadableTable(table)
        if table in unreadable or script == removal(table):
            await asyncio.to_thread(inventory.delete, table, namespace)
        if script == removal(table):
            return ""
        # If the last command lists a table, nft reads only that table for the whole transaction.
        return await nft("--terse", "-f", "-", stdin=f"{script}\nlist table {table}\n")

    await _with_fallback(partial(nft, "-f", "-", stdin=script), confined, namespace)


async def accepts(commands: str, namespace: str | None) -> bool:
    """Whether nft and the kernel accept these commands. Nothing is changed."""
    try:
        await run("nft", "--check", "-f", "-", stdin=commands, namespace=namespace)
    except ProgramKilled:
        raise
    except KernelRefused as error:
        if error.errno:  # nft did not start
            raise
        return False
    return True


async def list_object(
    kind: str, table: str, *name: str, option: str = "-j", namespace: str | None, deadline_s: float = 5.0
) -> str:
    """List a `table`, or the `chain` or `set` with this name in it."""
    nft = partial(run, "nft", option, "list", kind, *table.split(), *name, namespace=namespace, deadline_s=deadline_s)

    async def if_readable(unreadable: set[str]) -> str:
        if table in unreadable:
            raise UnreadableTable(table)
        return await nft()

    return await _with_fallback(nft, if_readable, namespace)


async def list_ruleset(namespace: str | None = None, deadline_s: float = 30.0, *, as_json: bool = False) -> str:
    """List all but the `unreadable_tables`, without set elements. `dataplane.nft.listing` parses the text form."""
    options = ("-j", "--terse") if as_json else ("--handle", "--stateless", "--terse")
    nft = partial(run, "nft", *options, "list", namespace=namespace, deadline_s=deadline_s, warnings=not as_json)

    async def by_table(unreadable: set[str]) -> str:
        tables = filter(_NFT_TABLE.fullmatch, await asyncio.to_thread(inventory.tables, namespace))
        parts = [await nft("table", *table.split()) for table in tables if table not in unreadable]
        return await asyncio.to_thread(_joined_json, parts) if as_json else "".join(parts)

    return await _with_fallback(partial(nft, "ruleset"), by_table, namespace)


async def unreadable_tables(namespace: str | None) -> set[str]:
    """Return the tables on which this host's nft crashes. Empty until this process has seen such a crash."""
    return await asyncio.to_thread(inventory.incompatible_tables, namespace) if _executable() in _outdated else set()


async def _with_fallback(
    usual: Callable[[], Awaitable[str]], fallback: Callable[[set[str]], Awaitable[str]], namespace: str | None
) -> str:
    """Call `usual`, or `fallback` with the unreadable tables if there are any. nft crashes before any change."""
    if not (unreadable := await unreadable_tables(namespace)):
        try:
            return await usual()
        except ProgramKilled as error:
            unreadable = await asyncio.to_thread(inventory.incompatible_tables, namespace)
            if error.signal != signal.SIGSEGV or not unreadable:
                raise
            _outdated.add(_executable())
    return await fallback(unreadable)


def _executable() -> tuple[int, int]:
    """Identify the installed nft, so that an upgrade is noticed."""
    status = path_of("nft").stat()
    return status.st_ino, status.st_mtime_ns


def _joined_json(listings: list[str]) -> str:
    return json.dumps({"nftables": [item for listing in listings for item in json.loads(listing)["nftables"]]})
