"""Edits the manifest folder for `bgplb expose`, one whole file at a time. All functions raise BgplbError."""

import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from pathlib import Path

import yaml

from dataplane.host import atomic_file
from dataplane.host.folder_lock import locked_folder
from fsm.records import EdgeGatewaySpec, PoolSpec
from fsm.records._address_lists import Ranges
from fsm.text import name_list
from orchestrator.client.environment import Environment, silence_grpc
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.config.files import load
from orchestrator.config.orchestrator import OrchestratorConfig
from orchestrator.config.problems import ConfigError
from orchestrator.config.yaml_text import documents
from orchestrator.intent import removals, shared, skipped
from orchestrator.intent._address_lists import unused_files
from orchestrator.intent.exposures import Json, is_editable
from orchestrator.intent.folder import FolderUnreadable, read_files
from orchestrator.intent.loader import Intent, ParseCache, read_intent
from orchestrator.intent.removals import PendingRemoval
from orchestrator.site.server import SITE_FILE, read_server
from orchestrator.store.port import StoreError

HEADER = "# Written by 'bgplb expose'. You may edit this file, or delete it to close the ports.\n"


def locate(env: Environment, given: Path | None) -> Path:
    """Return the folder given by --manifests, or else that of this host's orchestrator."""
    if given is not None:
        return given
    file = env.etc / "orchestrator.yaml"
    try:
        server = read_server(env.etc) if os.access(env.etc / SITE_FILE, os.R_OK) and not file.exists() else None
        if server is not None and server.kubernetes:
            text = "this server's pools are in Kubernetes; create a Service as in docs/services.md"
            raise BgplbError(ExitCode.REFUSED, text)
        if not os.path.exists(file):  # noqa: PTH110 - Path.exists raises if access is denied
            text = f"{file} not found: run this as root on the server, or give --manifests"
            raise BgplbError(ExitCode.PREREQUISITE, text)
        folder = load(file, OrchestratorConfig).manifests
    except ConfigError as error:
        raise BgplbError(ExitCode.BAD_INPUT, str(error)) from error
    if folder is None:
        text = f"{file} names no manifest folder; in Kubernetes, create an EIPPool as in docs/expose.md"
        raise BgplbError(ExitCode.REFUSED, text)
    return folder


@contextmanager
def locked(path: Path, *, read_only: bool = False) -> Iterator[Folder]:
    """Read the folder under a lock, so that two commands cannot take the same port or pool address.

    With several servers, the lock and the changes extend to all of them. That needs etcd, unless `read_only` is set.
    """
    try:
        with nullcontext() if read_only else _on_all_servers(path.absolute()), locked_folder(path):
            yield Folder(path)
    except PermissionError as error:
        raise BgplbError(ExitCode.PREREQUISITE, f"{error.filename}: {error.strerror}; run this as root") from error
    except OSError as error:
        raise BgplbError(ExitCode.BAD_INPUT, f"{error.filename}: {error.strerror}") from error
    except FolderUnreadable as error:
        raise BgplbError(ExitCode.BAD_INPUT, f"{path}: {error}") from error


@contextmanager
def _on_all_servers(path: Path) -> Iterator[None]:
    if path.name != shared.MANIFESTS or not shared.is_enabled(path.parent):
        yield
        return
    silence_grpc()
    from orchestrator.site.shared.transaction import transaction

    try:
        with transaction(path.parent):
            yield
    except StoreError as error:
        raise BgplbError(ExitCode.UNREACHABLE, str(error)) from error
    except ConfigError as error:
        raise BgplbError(ExitCode.BAD_INPUT, str(error)) from error


def render(document: Json) -> str:
    return HEADER + yaml.safe_dump(document, sort_keys=False)


class Folder:
    """A valid manifest folder. Every change is validated against the other files before it is written."""

    def __init__(self, path: Path, cache: ParseCache | None = None) -> None:
        self.path, self._files = path, read_files(path)
        self._skipped, self._cache = list(skipped.search(path, self._files)), cache or ParseCache()
        self._offered: dict[str, bytes] = {}
        self.lists: dict[str, Ranges] = {}
        """By digest, the long lists of the folder and of its previews."""
        self.intent = self._validated(self._files)

    def _validated(self, files: dict[str, bytes]) -> Intent:
        intent = read_intent(files, str(self.path), skipped=self._skipped, cache=self._cache)
        if not intent.ok:
            raise BgplbError(ExitCode.BAD_INPUT, "\n".join(map(str, intent.problems)))
        self.lists |= {each.digest: each for each in intent.address_lists.values()}
        return intent

    def reread(self) -> Folder:
        """Return the folder as it is now, without a lock; or this one, if that is the same or not valid."""
        with suppress(FolderUnreadable, BgplbError):
            if read_files(self.path) != self._files:
                return Folder(self.path, self._cache)
        return self

    def offer_lists(self, files: Mapping[str, bytes]) -> None:
        """Let changed manifests name the lists in these files. Each is saved with the first pool that does."""
        self._offered.update(files)

    def list_files(self) -> dict[str, bytes]:
        """Return the lists that `bgplb expose` had written when the folder was read."""
        return {name: self._files[name] for name in unused_files(self._files, self.intent.origins, ())}

    def group(self, name: str | None) -> EdgeGatewaySpec:
        """Return the EdgeGateway of this name, or the only one."""
        found = [group for group in self.intent.edge_gateways if name in (None, group.name)]
        if len(found) != 1:
            names = name_list(group.name for group in self.intent.edge_gateways)
            raise BgplbError(ExitCode.BAD_INPUT, f"--group must name one EdgeGateway of {self.path}: {names}")
        return found[0]

    def file_of(self, pool: str) -> Path:
        """Return the file that defines a pool, or would define a new one."""
        return self.path / self.intent.origins.get(("EIPPool", pool), f"{pool}.yaml")

    def document(self, pool: PoolSpec) -> Json:
        """Return the parsed manifest of a pool in the form that `bgplb expose` writes.

        Raises BgplbError if the file is a symlink, or if the pool or file holds more, which an edit might destroy.
        """
        file = self.file_of(pool.name)
        found = [each.value for each in documents(self._files[file.name], keep_ambiguous=True)]
        if not is_editable(pool) or len(found) != 1 or found[0]["kind"] != "EIPPool" or file.is_symlink():
            raise BgplbError(ExitCode.REFUSED, f"{file} is not a plain file with just this exposure; edit it by hand")
        return dict(found[0])

    def preview_all(self, manifests: Mapping[str, Json]) -> dict[str, PoolSpec]:
        """Return the pools as the leader would accept them if these manifests, keyed by pool name, were all saved."""
        changed = {self.file_of(name).name: render(document).encode() for name, document in manifests.items()}
        intent = self._validated(self._files | self._offered | changed)
        return {pool.name: pool for pool in intent.pools if pool.name in manifests}

    def content(self, name: str) -> bytes | None:
        """Return a pool's file as it was when the folder was read, or None if there was none."""
        return self._files.get(self.file_of(name).name)

    def delete_all(
        self, pools: Collection[PoolSpec], edited: Mapping[str, Json], recorded: Sequence[PendingRemoval]
    ) -> None:
        """Delete these pools' manifests and save the `edited` ones, unless another file needs or repeats one.

        `recorded` makes every later leader carry it out.
        """
        self.preview_all(edited)
        for pool in pools:
            self.document(pool)
        deleted = {self.file_of(pool.name).name for pool in pools}
        remaining = self._validated({name: data for name, data in self._files.items() if name not in deleted})
        defined = {**remaining.retained(), **remaining.origins}
        for pool in pools:
            if file := defined.get(("EIPPool", pool.name)):
                text = f"{self.path / file} also defines {pool.name}, which would keep its ports open"
                raise BgplbError(ExitCode.REFUSED, f"{text}; move that file out of the folder first")
        contents = {name: render(document).encode() for name, document in edited.items()}
        self.replace_all({**contents, **dict.fromkeys(pool.name for pool in pools)}, recorded)

    def replace_all(self, contents: Mapping[str, bytes | None], recorded: Sequence[PendingRemoval] = ()) -> None:
        """Write the files of these pools, or delete those given as None. If one fails, the others are restored."""
        changed = self._with_lists({self.file_of(name).name: data for name, data in contents.items()})
        returning = {*self.intent.origins, *(("EIPPool", name) for name, data in contents.items() if data)}
        earlier = (each for each in self.intent.removals if each.only_ports or each.ref not in returning)
        if (pending := tuple(dict.fromkeys((*earlier, *recorded)))) != self.intent.removals:
            changed = {removals.FILE: removals.encode(pending), **changed}  # first, in case this process dies
        with ExitStack() as undo:
            for file, data in changed.items():
                _put(self.path / file, data)
                undo.callback(_put, self.path / file, self._files.get(file))
            undo.pop_all()

    def forget_removals(self, complete: Collection[PendingRemoval]) -> None:
        _put(self.path / removals.FILE, removals.encode([x for x in self.intent.removals if x not in complete]))

    def _with_lists(self, changed: dict[str, bytes | None]) -> dict[str, bytes | None]:
        """Put new lists before the `changed` files and unused ones after them, so that every step is valid."""
        if not (self._offered or self.intent.address_lists):
            return changed
        files = {name: data for name, data in {**self._files, **self._offered, **changed}.items() if data is not None}
        intent = self._validated(files)
        unused = unused_files(files, intent.origins, intent.pools)
        new = {
            name: data for name, data in self._offered.items() if name not in unused and data != self._files.get(name)
        }
        return {**new, **changed, **dict.fromkeys(unused & self._files.keys())}


def _put(file: Path, data: bytes | None) -> None:
    if data is None:
        file.unlink(missing_ok=True)
    else:
        atomic_file.write(file, data, mode=0o644)
