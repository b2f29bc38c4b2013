"""Builds the support bundle, which must contain no secrets and no address of a home or a client.

Configuration is serialised from its parsed form instead of being copied, so only known fields are included. Keys and
passwords are in separate files, which this module never opens.
"""

import io
import json
import tarfile
from collections.abc import AsyncIterator, Mapping
from pathlib import Path

from dataplane.errors import KernelError
from dataplane.host.programs import Program, run
from orchestrator.doctor.files import Config
from orchestrator.doctor.pseudonyms import Pseudonyms

COMMAND_TIMEOUT_S = 20.0
"""Timeout per command, sized for reading a journal from a slow disk."""
KERNEL_COMMANDS: Mapping[str, tuple[Program, tuple[str, ...]]] = {
    "kernel/links.json": ("ip", ("-json", "-details", "-statistics", "link")),
    "kernel/addresses.json": ("ip", ("-json", "address")),
    "kernel/rules-ipv4.json": ("ip", ("-json", "-4", "rule")),
    "kernel/rules-ipv6.json": ("ip", ("-json", "-6", "rule")),
    "kernel/routes-ipv4.json": ("ip", ("-json", "-4", "route", "show", "table", "all")),
    "kernel/routes-ipv6.json": ("ip", ("-json", "-6", "route", "show", "table", "all")),
    "kernel/nftables.txt": ("nft", ("list", "table", "inet", "bgplb")),
}
"""Commands that dump kernel state, by file name in the bundle. Only bgplb's own nftables table is included."""
JOURNAL_LINES = "5000"
"""Journal lines per daemon: several hours, or a day on a quiet system."""


async def host_files(configurations: Mapping[str, Config]) -> AsyncIterator[tuple[str, str]]:
    """Yield (file name, content) for this host's configuration, kernel state and daemon journals."""
    for role, config in configurations.items():
        yield f"configuration/{role}.json", config.model_dump_json(indent=2)
    journals = {f"journal/bgplb-{role}.txt": f"bgplb-{role}" for role in (*configurations, "bird") if role != "cli"}
    arguments = ("--no-pager", "--output=short-iso-precise", f"--lines={JOURNAL_LINES}")
    journal_commands: dict[str, tuple[Program, tuple[str, ...]]] = {
        name: ("journalctl", (*arguments, f"--unit={unit}")) for name, unit in journals.items()
    }
    for name, (program, argv) in {**KERNEL_COMMANDS, **journal_commands}.items():
        try:
            yield name, await run(program, *argv, deadline_s=COMMAND_TIMEOUT_S)
        except KernelError as error:
            yield name, f"unavailable: {error}\n"


def archive(name: str, files: Mapping[str, str], now_s: int) -> bytes:
    """Return a .tar.gz archive with `files` in a top-level folder called `name`, and pseudonyms for addresses."""
    packed, pseudonyms = io.BytesIO(), Pseudonyms()
    with tarfile.open(fileobj=packed, mode="w:gz") as tar:
        for path, text in files.items():
            content = pseudonyms.hide(text).encode()
            member = tarfile.TarInfo(str(Path(name) / path))
            member.size, member.mtime, member.mode = len(content), now_s, 0o600
            tar.addfile(member, io.BytesIO(content))
    return packed.getvalue()


def as_json(value: object) -> str:
    return json.dumps(value, indent=2, ensure_ascii=False) + "\n"
