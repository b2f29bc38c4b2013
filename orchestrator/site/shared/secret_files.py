"""Copies dns.yaml and notifications.yaml among a site's servers. Their secrets must stay out of etcd.

A server posts its files to the others' join endpoints, sealed with a key that is derived from the CA's. The endpoint
leaves them in its folder, and root's loop installs each file that has a higher version than the local one.
"""

import asyncio
from base64 import urlsafe_b64encode
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

import msgspec
from cryptography.fernet import Fernet, InvalidToken

from dataplane.host import atomic_file
from dataplane.host.folder_lock import locked_folder
from fsm.ports import Clock
from orchestrator.config.files import load
from orchestrator.config.orchestrator import OrchestratorConfig
from orchestrator.config.problems import ConfigError
from orchestrator.config.servers import read_servers
from orchestrator.notify import receivers
from orchestrator.notify.servers import settings
from orchestrator.site.environment import SetupEnv
from orchestrator.site.join.client import JoinClient
from orchestrator.site.join.protocol import MAX_SEALED_BYTES, Denied, Unreachable
from orchestrator.site.receivers import write_secret
from orchestrator.site.server import PKI, REGISTRY_DIR
from orchestrator.site.setup.host import require_server
from orchestrator.site.shared.replicator import derived_key
from orchestrator.store._periodic import Periodic

VERSIONS_FILE = "secret-files.json"
INTERVAL_S, RETRY_S = 2.0, 5.0
_PARSERS = {receivers.FILE: receivers.parse, settings.FILE: settings.parse}


class Version(NamedTuple):
    """A file's text, which is empty if it does not exist. The greater version wins."""

    changed_ms: int = 0
    text: str = ""


Versions = dict[str, Version]


class Inbox:
    """The sealed messages that wait in the join endpoint's folder."""

    def __init__(self, etc: Path, ca_key: bytes) -> None:
        self._etc, self._fernet = etc, Fernet(urlsafe_b64encode(derived_key(ca_key, b"bgplb secret files")))

    def seal(self, versions: Versions) -> bytes:
        return self._fernet.encrypt(msgspec.json.encode(versions))

    def _open(self, sealed: bytes) -> Versions:
        try:
            return msgspec.json.decode(self._fernet.decrypt(sealed), type=Versions)
        except (InvalidToken, msgspec.DecodeError):
            raise Denied("the files are not from a server of this site") from None

    def put(self, sealed: bytes) -> None:
        """Keep a message from another server. Raises Denied, ConfigError and OSError."""
        self._open(sealed)
        if not read_servers(self._etc):
            raise Denied("this site has only one server")
        atomic_file.write(self._etc / REGISTRY_DIR / f"{sha256(sealed).hexdigest()[:16]}.sealed", sealed)

    def take(self) -> Iterator[Versions]:
        """Yield each message, and delete it once the caller has handled it."""
        for path in sorted((self._etc / REGISTRY_DIR).glob("*.sealed")):
            with suppress(Denied):
                if path.is_file() and not path.is_symlink() and path.stat().st_size <= MAX_SEALED_BYTES:
                    yield self._open(atomic_file.read(path))
            path.unlink()


class SecretSharing:
    """The loop of the server `name`. `send(host, sealed)` raises Denied or Unreachable."""

    def __init__(
        self,
        etc: Path,
        name: str,
        inbox: Inbox,
        send: Callable[[str, bytes], Awaitable[None]],
        clock: Clock,
        report: Callable[[str], None],
    ) -> None:
        self._etc, self._name, self._inbox = etc, name, inbox
        self._send, self._clock, self._report = send, clock, report
        self._versions: Versions = {}
        with suppress(FileNotFoundError, msgspec.DecodeError):
            self._versions = msgspec.json.decode((etc / VERSIONS_FILE).read_bytes(), type=Versions)
        self._errors: dict[str, str] = {}

    async def run(self, wall_ms: Callable[[], int]) -> None:
        """Run until cancelled. The first message also asks the others for what this server has missed."""
        deliveries: dict[str, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as tasks:
            async for _ in Periodic(self._clock, INTERVAL_S):
                try:
                    hosts = {each.public for each in read_servers(self._etc) if each.name != self._name}
                    has_news = await asyncio.to_thread(self._merge, wall_ms())  # the lock's holder may be in this loop
                except (OSError, ConfigError, UnicodeError) as error:
                    self._note("this server", error)
                else:
                    for host in [each for each in deliveries if has_news or each not in hosts]:
                        deliveries.pop(host).cancel()
                    deliveries |= {host: tasks.create_task(self._deliver(host)) for host in hosts - deliveries.keys()}

    def _merge(self, now_ms: int) -> bool:
        """Take in local edits and the others' messages. Returns whether some server may be behind."""
        with locked_folder(self._etc):
            versions, is_ahead = {name: self._local_version(name, now_ms) for name in _PARSERS}, False
            for message in self._inbox.take():
                for name, own in versions.items():
                    theirs = message.get(name, Version())
                    is_ahead |= own > theirs
                    if theirs > own and self._is_valid(name, theirs.text):
                        config = load(self._etc / "orchestrator.yaml", OrchestratorConfig)
                        write_secret(self._etc / name, theirs.text, config)
                        versions[name] = theirs
            if changed := versions != self._versions:
                atomic_file.write(self._etc / VERSIONS_FILE, msgspec.json.encode(versions))
                self._versions = versions
        return changed or is_ahead

    def _local_version(self, name: str, now_ms: int) -> Version:
        path, known = self._etc / name, self._versions.get(name, Version())
        text = path.read_text() if path.exists() else ""
        is_new = text != known.text and self._is_valid(name, text)
        return Version(max(now_ms, known.changed_ms + 1), text) if is_new else known

    def _is_valid(self, name: str, text: str) -> bool:
        try:
            _PARSERS[name](text.encode(), Path(name))
        except ConfigError as error:
            self._note(name, error)
            return False
        return True

    async def _deliver(self, host: str) -> None:
        while True:
            try:
                return await self._send(host, self._inbox.seal(self._versions))
            except (Denied, Unreachable) as error:
                self._note(host, error)
            await self._clock.sleep(RETRY_S)

    def _note(self, subject: str, error: Exception) -> None:
        if self._errors.get(subject) != str(error):
            self._errors[subject] = str(error)
            self._report(f"DNS settings and receivers are not shared yet: {error}")


async def share(env: SetupEnv) -> None:
    """Run this server's loop, as root, until cancelled."""
    server, inbox = require_server(env), Inbox(env.etc, (env.etc / PKI / "ca.key").read_bytes())

    async def send(host: str, sealed: bytes) -> None:
        await JoinClient(host, server.port).send_sealed((env.etc / "ca.pem").read_text(), sealed)

    await SecretSharing(env.etc, server.name, inbox, send, env.clock, env.report).run(env.wall_ms)
