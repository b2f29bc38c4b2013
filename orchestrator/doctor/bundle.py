"""Builds the support bundle, which must contain no secrets and no address of a home or a client.

Configuration is serialised from its parsed form instead of being copied, so only known fields are included. Keys and
passwords are in separate files, which this module never opens.
"""

import io
import json
import re
import tarfile
from collections import Counter
from collections.abc import AsyncIterator, Mapping
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Network, IPv6Address
from pathlib import Path

from dataplane.errors import KernelError
from dataplane.host.programs import Program, run
from orchestrator.doctor.files import Config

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


_GROUP = "[0-9a-f]{1,4}"
_REST_OF_IPV6 = rf"(?:(?::{_GROUP}){{7}}|(?::{_GROUP}){{0,6}}::(?:{_GROUP}(?::{_GROUP}){{0,6}})?)"
# An IPv6 address is found by its first group, because in logs anything may precede it, such as the escape "%5B".
_ADDRESS = re.compile(
    rf"(?P<local>f[c-f][0-9a-f]{{2}}{_REST_OF_IPV6})"
    rf"|(?P<ipv6>[23][0-9a-f]{{3}}{_REST_OF_IPV6}|(?:64:ff9b::|::ffff:){_GROUP}:{_GROUP})"
    r"|(?<!\d)(?P<ipv4>\d{1,3}(?:\.\d{1,3}){3})(?!\d)"
    r"|(?<![0-9a-f]{2}:)(?P<mac>[0-9a-f]{2}(?::[0-9a-f]{2}){5})(?!:[0-9a-f])"
    r"|(?:(?<=enx)|(?<=wlx)|(?<=wwx))(?P<in_name>[0-9a-f]{12})",  # udev names interfaces after their MAC address
    re.IGNORECASE | re.ASCII,
)
_KEPT_IPV4 = tuple(
    IPv4Network(each)
    for each in ("0.0.0.0/8", "10.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "172.16.0.0/12", "192.168.0.0/16")
)
"""Not 100.64.0.0/10: a provider knows which customer has which of those."""
_FIRST_MULTICAST = IPv4Address("224.0.0.0")
_KEPT_MACS = ("00:00:00:00:00:00", "ff:ff:ff:ff:ff:ff")
_MADE_FROM_A_MAC = b"\xff\xfe"
"""The middle of such an interface identifier (RFC 4291, appendix A)."""


class Pseudonyms:
    """Replaces the addresses that identify a home or a client in text that is meant for strangers.

    Numbers addresses in order of appearance, so that one address has one name and the name reveals nothing.

    Private addresses stay, as they are needed to follow routes and rules. MAC addresses go, because public databases
    map those of routers to streets.
    """

    def __init__(self) -> None:
        self._names: dict[str, str] = {}
        self._counts = Counter[str]()

    def hide(self, text: str) -> str:
        """Return `text` with names such as "public-ipv4-1". Ports and prefix lengths stay."""
        return _ADDRESS.sub(self._replacement, text)

    def _replacement(self, found: re.Match[str]) -> str:
        address = found[0].lower()
        if found["mac"]:
            return found[0] if address in _KEPT_MACS else self._name("mac", address)
        if found["in_name"]:
            return "-" + self._name("mac", bytes.fromhex(address).hex(":"))
        if found["ipv4"]:
            return self._name("public-ipv4", address) if _is_public_ipv4(address) else found[0]
        with suppress(ValueError):  # too many groups: a port follows without brackets
            parsed = IPv6Address(address)
            if found["local"] and parsed.packed[11:13] != _MADE_FROM_A_MAC:
                return found[0]
            address = parsed.compressed
        return self._name("local-ipv6" if found["local"] else "public-ipv6", address)

    def _name(self, kind: str, address: str) -> str:
        if address not in self._names:
            self._counts[kind] += 1
            self._names[address] = f"{kind}-{self._counts[kind]}"
        return self._names[address]


def _is_public_ipv4(text: str) -> bool:
    try:
        address = IPv4Address(text)
    except ValueError:  # a version number
        return False
    return address < _FIRST_MULTICAST and not any(address in network for network in _KEPT_IPV4)
