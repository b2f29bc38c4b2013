"""The names of a site's etcd members, and those that an agent has discovered."""

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from dataplane.host import atomic_file

FILE, REMOVED_FILE = "etcd-members", "etcd-members-removed"
"""In an agent's state directory, with one client URL per line."""


def member_name(orchestrator: str) -> str:
    """Return the etcd member name for an orchestrator host. It cannot collide with a user name."""
    return f"etcd-{orchestrator}"


class KnownMembers(NamedTuple):
    """The members that etcd listed last, and those that it listed only earlier."""

    current: frozenset[str]
    removed: frozenset[str]

    @classmethod
    def read(cls, state_dir: Path) -> KnownMembers:
        """An unreadable file counts as empty."""
        return cls(_read(state_dir / FILE), _read(state_dir / REMOVED_FILE))

    def save(self, state_dir: Path) -> None:
        """Raises OSError."""
        for name, urls in ((REMOVED_FILE, self.removed), (FILE, self.current)):
            atomic_file.write(state_dir / name, "".join(f"{url}\n" for url in sorted(urls)).encode())

    def updated(self, urls: Iterable[str]) -> KnownMembers:
        return KnownMembers(current := frozenset(urls), (self.removed | self.current) - current)

    def endpoints(self, configured: Iterable[str]) -> tuple[str, ...]:
        """Return the endpoints that an agent with these `configured` ones uses."""
        urls = tuple(dict.fromkeys((*configured, *sorted(self.current))))
        return tuple(url for url in urls if url not in self.removed) or urls


def _read(path: Path) -> frozenset[str]:
    with suppress(OSError, ValueError):
        return frozenset(atomic_file.read(path).decode().split())
    return frozenset()
