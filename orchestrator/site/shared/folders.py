"""A server's copies of the shared folders: updates them without losing an edit, and selects what may be shared."""

import os
from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

import msgspec

from dataplane.host import atomic_file
from orchestrator.intent import skipped
from orchestrator.intent.folder import read_files
from orchestrator.intent.loader import Intent, ParseCache, read_intent
from orchestrator.intent.objects import is_foreign
from orchestrator.intent.shared import MANIFESTS, PATH, RECORDS
from orchestrator.site.join.records import FILE, Records
from orchestrator.site.shared.history import united_records

BASE_FILE = "..shared"
"""The digests of the shared files that the folder last had. A file that differs from its digest was edited here.

It is within the folder, so that an old copy of the folder is recognised as old. The loader ignores names like it.
"""
CONFLICTS = "*.conflict-*.orig"

Files = Mapping[str, bytes]


def _digest(data: bytes | None) -> str:
    return "" if data is None else sha256(data).hexdigest()


class SharedFolder(ABC):
    """One folder of the configuration directory. Methods raise OSError and FolderUnreadable."""

    def __init__(self, path: Path) -> None:
        self.path, self.name = path, path.name

    @abstractmethod
    def read(self) -> dict[str, bytes]:
        """Return the files of the types that are shared, by name."""

    @abstractmethod
    def shareable(self, files: Files, agreed: Files) -> Files:
        """Return those of `files` that replace the `agreed` ones. Raises ValueError if the edits must stay local."""

    @abstractmethod
    def write(self, name: str, data: bytes) -> None:
        """Replace a file atomically, with the folder's owner and mode."""

    @abstractmethod
    def _has_site_data(self, name: str, data: bytes) -> bool:
        """Whether a file is of use to the site. A folder without one was wiped."""

    def put(self, name: str, data: bytes | None) -> None:
        """Write a file, or delete it if `data` is None."""
        if data is None:
            (self.path / name).unlink(missing_ok=True)
        else:
            self.write(name, data)

    def update(self, agreed: Files) -> None:
        """Apply the other servers' changes, and leave local edits of other files in place. It can be repeated."""
        files = self.read()
        relevant = [name for name, data in files.items() if self._has_site_data(name, data)]
        base = self._read_base() if relevant or not agreed else None
        if base is None:  # of unknown age, so a file that the others lack may be one that they have deleted
            base = dict.fromkeys(relevant, "unknown")
        for name in sorted({*agreed, *base}):
            ours, new = files.get(name), agreed.get(name)
            if ours == new or base.get(name, "") == _digest(new):
                continue
            if ours is not None and _digest(ours) != base.get(name):
                new = self._resolve(name, ours, new)
            self.put(name, new)
        self.set_base(agreed)

    def _resolve(self, name: str, ours: bytes, theirs: bytes | None) -> bytes | None:
        """Return the content of a file that was changed both here and elsewhere."""
        self.set_aside(name, ours)
        return theirs

    def set_aside(self, name: str, data: bytes) -> None:
        """Keep the losing version of a file under a name that is neither applied nor shared."""
        atomic_file.write(self.path / f"{name}.conflict-{_digest(data)[:8]}.orig", data)

    def _read_base(self) -> dict[str, str] | None:
        with suppress(FileNotFoundError, msgspec.DecodeError):
            return msgspec.json.decode(atomic_file.read(self.path / BASE_FILE), type=dict[str, str])
        return None

    def set_base(self, agreed: Files) -> None:
        """Record that the folder has received, or supplied, these files."""
        if (base := {name: _digest(data) for name, data in agreed.items()}) != self._read_base():
            self.write(BASE_FILE, msgspec.json.encode(base))


class ManifestFolder(SharedFolder):
    """The manifests. Only files that the loader applies are shared, because any other may hold a secret."""

    def __init__(self, etc: Path) -> None:
        super().__init__(etc / MANIFESTS)

    def read(self) -> dict[str, bytes]:
        return read_files(self.path)

    def write(self, name: str, data: bytes) -> None:
        atomic_file.write(self.path / name, data, mode=0o644)

    def _has_site_data(self, name: str, data: bytes) -> bool:
        return skipped.objects_in(data, parse=False) != frozenset()

    def shareable(self, files: Files, agreed: Files) -> Files:
        cache = ParseCache()
        intent = read_intent(files, str(self.path), skipped=skipped.search(self.path, files), cache=cache)
        if not intent.ok:
            raise ValueError(str(intent.problems[0]))
        applied = {name: files[name] for name in sorted(set(intent.origins.values()))}
        for name in applied:
            if not PATH.fullmatch(f"{self.name}/{name}"):
                raise ValueError(f"{name}: the name must consist of letters, digits, '-', '_' and '.'")
            for document in cache.files[name][1]:
                if isinstance(document.value, dict) and is_foreign(document.value):
                    text = "is not a bgplb object and may hold a secret; move it to a file of its own"
                    raise ValueError(f"{name}:{document.line}: {document.value['kind']} {text}")
        _check_removals(read_intent(agreed, str(self.path), cache=cache), intent)
        return applied


def _check_removals(before: Intent, after: Intent) -> None:
    """Raise ValueError for a removal that a leader would not carry out if it saw this folder's skipped files."""
    for ref in sorted(before.origins.keys() - after.origins.keys()):
        for entry in after.skipped:
            if entry.objects is None or ref in entry.objects or (entry.empty and entry.file == before.origins[ref]):
                fix = f"restore the manifest of {'/'.join(ref)}, or remove this file to delete the object"
                raise ValueError(f"{entry.file}: skipped ({entry.reason}); {fix}")


class RecordFolder(SharedFolder):
    """The join records, which belong to the join endpoint's user."""

    def __init__(self, etc: Path) -> None:
        super().__init__(etc / RECORDS)

    def read(self) -> dict[str, bytes]:
        paths = (path for path in self.path.iterdir() if PATH.fullmatch(f"{self.name}/{path.name}"))
        return {path.name: atomic_file.read(path) for path in paths}

    def write(self, name: str, data: bytes) -> None:
        folder = self.path.stat()
        atomic_file.write(self.path / name, data, owner=(folder.st_uid, folder.st_gid) if os.geteuid() == 0 else None)

    def _has_site_data(self, name: str, data: bytes) -> bool:
        return name == FILE

    def _resolve(self, name: str, ours: bytes, theirs: bytes | None) -> bytes | None:
        if name == FILE and theirs is not None and not _damage(ours):
            return united_records(ours, theirs)
        return super()._resolve(name, ours, theirs)

    def shareable(self, files: Files, agreed: Files) -> Files:
        if damage := _damage(files.get(FILE, b"{}")):
            raise ValueError(f"{FILE}: damaged ({damage}); delete it to get the shared one back")
        for name, data in files.items():
            if b"PRIVATE KEY-----" in data:
                raise ValueError(f"{name}: holds a private key; move it out of the folder")
        return files


def _damage(registry: bytes) -> str:
    try:
        msgspec.json.decode(registry, type=Records)
    except (msgspec.DecodeError, UnicodeError) as error:
        return str(error)
    return ""
