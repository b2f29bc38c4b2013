"""Copies dns.yaml and notifications.yaml among a site's servers. Their secrets must stay out of etcd.

A server posts its files to the others' join endpoints, sealed with a key that is derived from the CA's. The endpoint
leaves them in its folder, and root's loop merges them with the local ones, entry by entry.
"""

import asyncio
from base64 import urlsafe_b64encode
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import lru_cache
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

import msgspec
from cryptography.fernet import Fernet, InvalidToken

from dataplane.host import atomic_file
from dataplane.host.folder_lock import locked_folder
from fsm.ports import Clock
from fsm.problems import WarningKind
from fsm.records.host import HostWarning
from orchestrator.config import schema
from orchestrator.config.files import load
from orchestrator.config.orchestrator import OrchestratorConfig
from orchestrator.config.problems import ConfigError, Problem
from orchestrator.config.servers import read_servers
from orchestrator.dns import settings
from orchestrator.manifests.shared import SECRET_WARNINGS_FILE
from orchestrator.notify import receivers
from orchestrator.site.environment import SetupEnv
from orchestrator.site.join.client import JoinClient
from orchestrator.site.join.protocol import MAX_SEALED_BYTES, Denied, Unreachable
from orchestrator.site.receivers import write_secret
from orchestrator.site.server import PKI, REGISTRY_DIR
from orchestrator.site.setup.host import require_server
from orchestrator.site.shared import conflicts, ledger
from orchestrator.site.shared.replicator import derived_key
from orchestrator.tasks.periodic import Periodic

VERSIONS_FILE = "secret-files.json"
INTERVAL_S, RETRY_S = 2.0, 5.0
_PARSERS = {receivers.FILE: receivers.parse, settings.FILE: settings.parse}
_HEADER = "header"
"""An entry among the files, whose text is a `_Header` in JSON."""


class Version(NamedTuple):
    """The number and text of a `_ledger.Copy`. The text is empty if the file does not exist."""

    number: int = 0
    text: str = ""


Versions = dict[str, Version]


class _Header(msgspec.Struct):
    sender: str = ""
    ledgers: dict[str, ledger.Ledger] = {}


def _decode(data: bytes) -> Versions:
    """Decode a message or VERSIONS_FILE. Raises UnknownSchema and DecodeError."""
    versions = schema.decode(data, Versions)
    _header_of(versions)
    return versions


def _header_text(versions: Versions) -> bytes:
    return versions.get(_HEADER, Version(text="{}")).text.encode()


def _header_of(versions: Versions) -> _Header:
    return schema.decode(_header_text(versions), _Header)


def _copies_in(versions: Versions) -> dict[str, ledger.Copy]:
    ledgers = _header_of(versions).ledgers
    files = dict.fromkeys(_PARSERS, Version()) | versions
    return {name: ledger.Copy(*each, ledgers.get(name)) for name, each in files.items() if name != _HEADER}


@lru_cache(maxsize=8)  # each pass checks the same local files
def _problem(name: str, text: str) -> str:
    try:
        _PARSERS[name](text.encode(), Path(name))
    except ConfigError as error:
        return str(error)
    return ""


class Inbox:
    """The sealed messages that wait in the join endpoint's folder."""

    def __init__(self, etc: Path, ca_key: bytes) -> None:
        self._etc, self._fernet = etc, Fernet(urlsafe_b64encode(derived_key(ca_key, b"bgplb secret files")))

    def seal(self, versions: Versions) -> bytes:
        return self._fernet.encrypt(msgspec.json.encode(versions))

    def _open(self, sealed: bytes) -> Versions:
        try:
            return _decode(self._fernet.decrypt(sealed))
        except InvalidToken, msgspec.DecodeError:
            raise Denied("the files are not from a server of this site") from None

    def put(self, sealed: bytes) -> None:
        """Keep a message from another server. Raises Denied, ConfigError and OSError."""
        try:
            self._open(sealed)
        except schema.UnknownSchema as error:
            raise Denied(str(error)) from None
        if not read_servers(self._etc):
            raise Denied("this site has only one server")
        atomic_file.write(self._etc / REGISTRY_DIR / f"{sha256(sealed).hexdigest()[:16]}.sealed", sealed)

    def take(self) -> Iterator[Versions]:
        """Yield each message, and delete it once the caller has handled it. One of a later schema stays."""
        messages = {}
        for path in sorted((self._etc / REGISTRY_DIR).glob("*.sealed")):
            with suppress(schema.UnknownSchema):
                with suppress(Denied):
                    if path.is_file() and not path.is_symlink() and path.stat().st_size <= MAX_SEALED_BYTES:
                        messages[path] = self._open(atomic_file.read(path))
                        continue
                path.unlink()
        for path, message in messages.items():
            yield message
            path.unlink()


class SecretSharing:
    """The loop of the server `name`. `send(host, sealed)` raises Denied or Unreachable.

    The orchestrator adds the content of `warnings_file` to the status.
    """

    def __init__(
        self,
        etc: Path,
        name: str,
        inbox: Inbox,
        send: Callable[[str, bytes], Awaitable[None]],
        clock: Clock,
        report: Callable[[str], None],
        warnings_file: Path | None = None,
    ) -> None:
        self._etc, self._name, self._inbox = etc, name, inbox
        self._send, self._clock, self._report = send, clock, report
        self._warnings_file = warnings_file
        self._versions: Versions = {}
        self._refusal = ""
        """Why VERSIONS_FILE must be left alone, and nothing is shared."""
        try:
            with suppress(FileNotFoundError, msgspec.DecodeError):
                self._versions = _decode((etc / VERSIONS_FILE).read_bytes())
        except schema.UnknownSchema as error:
            self._refusal = str(error)
        self._problems: dict[tuple[str, str], str] = {}
        """By the name of a server and of its file; without a file, for all of them."""
        self._warnings: list[HostWarning] = []
        self._written: list[HostWarning] | None = None

    async def run(self, wall_ms: Callable[[], int]) -> None:
        """Run until cancelled. The first message also asks the others for what this server has missed."""
        deliveries: dict[tuple[str, str], asyncio.Task[None]] = {}
        others: set[tuple[str, str]] = set()
        async with asyncio.TaskGroup() as tasks:
            async for _ in Periodic(self._clock, INTERVAL_S):
                try:
                    others = {(each.name, each.public) for each in read_servers(self._etc) if each.name != self._name}
                    has_news = await asyncio.to_thread(self._merge)  # the lock's holder may be in this loop
                except (OSError, ConfigError, UnicodeError) as error:
                    self._problems[self._name, ""] = str(error)
                else:
                    has_news |= bool(self._problems.pop((self._name, ""), ""))  # a failed pass may have had some
                    for other in [each for each in deliveries if has_news or each not in others]:
                        deliveries.pop(other).cancel()
                    deliveries |= {each: tasks.create_task(self._deliver(*each)) for each in others - deliveries.keys()}
                self._warn({self._name, *(name for name, _ in others)})

    def _merge(self) -> bool:
        """Take in local edits and the others' messages. Returns whether some server may be behind."""
        if self._refusal:
            raise ConfigError([Problem(str(self._etc / VERSIONS_FILE), "", "", "", self._refusal)])
        with locked_folder(self._etc):
            before = _copies_in(self._versions)
            copies = dict(before)
            has_news = False
            for name in _PARSERS:
                text = (self._etc / name).read_text() if (self._etc / name).exists() else ""
                was_invalid = bool(self._problems.get((self._name, name)))
                if self._check(self._name, name, text):
                    copies[name] = ledger.edited(copies[name], text)
                    has_news |= was_invalid  # the others then repeat what it has missed
            if copies != before:
                self._save(copies, {})
            for message in self._inbox.take():
                has_news |= self._take_in(copies, message)
                self._save(copies, message)
        return has_news or copies != before

    def _take_in(self, copies: dict[str, ledger.Copy], message: Versions) -> bool:
        """Merge a message into `copies` and the files. Returns whether its sender is behind."""
        sender = _header_of(message).sender
        is_behind = False
        for name, theirs in _copies_in(message).items():
            if name not in _PARSERS:  # a later release's
                copies[name] = max(copies.get(name, theirs), theirs, key=ledger.rank)
            elif self._check(sender, name, theirs.text) and not self._problems[self._name, name]:
                copies[name] = ours = self._install(name, copies[name], theirs)
                is_behind |= ours != theirs
        return is_behind

    def _install(self, name: str, ours: ledger.Copy, theirs: ledger.Copy) -> ledger.Copy:
        merged, losers = ledger.merged(ours, theirs, lambda text: not _problem(name, text))
        for loser in losers:
            conflicts.keep(self._etc / name, loser.encode())
        if merged.text != ours.text:
            write_secret(self._etc / name, merged.text, load(self._etc / "orchestrator.yaml", OrchestratorConfig))
        return merged

    def _check(self, server: str, name: str, text: str) -> bool:
        """Whether a server's file is valid here. One that is not is neither merged nor replaced."""
        self._problems[server, name] = _problem(name, text)
        return not self._problems[server, name]

    def _save(self, copies: dict[str, ledger.Copy], message: Versions) -> None:
        header = _Header(self._name, {name: copy.ledger for name, copy in copies.items() if copy.ledger})
        document = schema.rewritten(header, _header_text(message), _header_text(self._versions))
        versions = {name: Version(copy.number, copy.text) for name, copy in copies.items()}
        versions[_HEADER] = Version(text=msgspec.json.encode(document, order="sorted").decode())
        if versions != self._versions:
            atomic_file.write(self._etc / VERSIONS_FILE, msgspec.json.encode(versions))
            self._versions = versions

    async def _deliver(self, server: str, host: str) -> None:
        last_error = ""
        while True:
            try:
                await self._send(host, self._inbox.seal(self._versions))
            except Denied as error:
                self._problems[server, ""] = f"it refuses them: {error}"
            except Unreachable as error:  # the status reports a server that is down
                if str(error) != last_error:
                    self._report(f"DNS settings and receivers are not shared yet: {error}")
                last_error = str(error)
            else:
                self._problems[server, ""] = ""
                return
            await self._clock.sleep(RETRY_S)

    def _warn(self, servers: set[str]) -> None:
        warnings = list(conflicts.warnings_of(self._etc))
        for (server, _), problem in sorted(self._problems.items()):
            if problem and server == self._name:
                warnings.append(WarningKind.SECRETS_UNSHARED.report(error=problem))
            elif problem and server in servers:
                warnings.append(WarningKind.SECRETS_UNREAD.report(server, error=problem))
        for each in warnings:
            if each not in self._warnings:
                self._report(f"{each.detail}; {each.fix}")
        self._warnings = warnings
        if self._warnings_file is not None and warnings != self._written:
            with suppress(OSError):  # the journal has them, and the next pass tries again
                atomic_file.write(self._warnings_file, msgspec.json.encode(warnings), mode=0o644, durable=False)
                self._written = warnings


async def share(env: SetupEnv) -> None:
    """Run this server's loop, as root, until cancelled."""
    server, inbox = require_server(env), Inbox(env.etc, (env.etc / PKI / "ca.key").read_bytes())

    async def send(host: str, sealed: bytes) -> None:
        await JoinClient(host, server.port).send_sealed((env.etc / "ca.pem").read_text(), sealed)

    sharing = SecretSharing(env.etc, server.name, inbox, send, env.clock, env.report, SECRET_WARNINGS_FILE)
    await sharing.run(env.wall_ms)
