"""The encrypted backups and the revocation lists that a gateway keeps. Methods raise OSError."""

from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from dataplane.host import atomic_file
from orchestrator.pki import crl
from orchestrator.site.recovery.sealed import BadCopy, read_envelope

LATEST, DAYS, GENERATIONS = 2, 3, 3
"""It keeps the latest copies, and the last of each of the latest days and of etcd's latest generations."""
MAX_LISTS = 4
_DAY_MS = 86_400_000


class _Copy(NamedTuple):
    path: Path
    day: int
    generation: str
    recipient: bytes


class Shelf:
    """A file's name begins with its number of arrival, because a server's clock may be wrong."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def copies(self) -> list[Path]:
        """Return the backups, the latest first."""
        return self._files("backup")

    def lists(self) -> list[str]:
        """Return the revocation lists in PEM, the latest first."""
        return [atomic_file.read(path).decode(errors="replace") for path in self._files("crl")]

    def add_copy(self, data: bytes) -> None:
        """Store a backup, and only then delete those that it makes needless. Raises BadCopy."""
        created = datetime.fromtimestamp(read_envelope(data).created_ms / 1000, UTC)
        self._add(f"{created:%Y%m%dT%H%M%SZ}.backup", data)
        whole = []
        for path in self.copies():
            with suppress(BadCopy):
                each = read_envelope(atomic_file.read(path))
                whole.append(_Copy(path, each.created_ms // _DAY_MS, each.generation, each.key.recipient))
        for path in set(self.copies()) - _worth_keeping(whole):
            path.unlink()

    def add_list(self, current: str) -> list[str]:
        """Store the server's list. Returns the earlier ones that revoke more, which stay. Raises ValueError."""
        revoked, earlier, longer = crl.entries(current).keys(), self._files("crl"), dict[str, Path]()
        for path in earlier:
            with suppress(ValueError):
                if not crl.entries(text := atomic_file.read(path).decode()).keys() <= revoked:
                    longer.setdefault(text, path)
        self._add("revoked.crl", current.encode())
        for path in set(earlier).difference([*longer.values()][: MAX_LISTS - 1]):
            path.unlink()
        return [*longer]

    def _files(self, suffix: str) -> list[Path]:
        return sorted(self._folder.glob(f"{'[0-9]' * 8}-*.{suffix}"), reverse=True)

    def _add(self, name: str, data: bytes) -> None:
        self._folder.mkdir(mode=0o700, exist_ok=True)
        for leftover in self._folder.glob(".*.new"):  # of a write that was interrupted
            leftover.unlink()
        number = max((int(path.name[:8]) for path in self._files(name.rpartition(".")[2])), default=0) + 1
        atomic_file.write(self._folder / f"{number:08}-{name}", data)


def _worth_keeping(copies: Sequence[_Copy]) -> set[Path]:
    """A restore begins a generation, so a server that was restored from an old file cannot displace the good copy.

    Within its generation, a new recovery key ends the copies for the old one, which may have leaked.
    """
    latest = copies[0]
    valid = [each for each in copies if each.generation != latest.generation or each.recipient == latest.recipient]

    def last_of_each(period: Callable[[_Copy], Hashable], count: int) -> list[_Copy]:
        found: dict[Hashable, _Copy] = {}
        for each in valid:
            found.setdefault(period(each), each)
        return [*found.values()][:count]

    days = last_of_each(lambda each: each.day, DAYS)
    generations = last_of_each(lambda each: each.generation, GENERATIONS)
    return {each.path for each in (*valid[:LATEST], *days, *generations)}
