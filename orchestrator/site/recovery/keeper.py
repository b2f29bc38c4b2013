"""A gateway's part: it downloads and keeps its servers' parcels, and gives them to a server that is being restored."""

import asyncio
from collections.abc import Callable, Hashable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

from cryptography import x509

from dataplane.host import atomic_file
from fsm.backoff import Backoff
from fsm.ports import Clock
from orchestrator.pki import crl
from orchestrator.process.backup_state import KeeperJob, Notice, ShelfIndex
from orchestrator.site.join.client import JoinClient
from orchestrator.site.join.protocol import Denied, Unreachable, pin_of
from orchestrator.site.recovery import protocol
from orchestrator.site.recovery.protocol import Greeting, Parcel, Testimony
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
    """The encrypted backups and the revocation lists that a gateway keeps. Methods raise OSError.

    A file's name begins with its number of arrival, because a server's clock may be wrong.
    """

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


CALL_INTERVAL_S, ANSWER_TIMEOUT_S = 2.0, 4.0
"""A new server is called within their sum."""
PAUSE_S = Backoff(CALL_INTERVAL_S, 300.0)
"""Each call starts a running server's join endpoint, and a removed gateway calls for good."""
UPLOAD_PAUSE_FACTOR = 3
"""Whoever has got the lost server's address can ask for copies, but must not fill the home's uplink with them."""


class Keeper:
    """Methods raise Denied, Unreachable, OSError and ValueError."""

    def __init__(self, job: KeeperJob, clock: Clock) -> None:
        self._job, self._clock, self._folder = job, clock, Path(job.shelf)
        self._shelf, self._ca = Shelf(self._folder), Path(job.ca).read_text()
        self._sent_copy: dict[JoinClient, str] = {}
        self._testified: dict[JoinClient, str] = {}
        """By server: the nonce of the last restore that has got the one, or the other."""

    async def download(self, notices: Mapping[str, Notice]) -> None:
        """Store each parcel that is new. One server's failure does not stop the others."""
        known, errors = ShelfIndex.read(self._folder).received, []
        index = ShelfIndex({name: notice for name, notice in known.items() if name in notices})
        for name, notice in notices.items():
            try:
                if known.get(name) != notice:
                    await self._store(notice)
                    index.received[name] = notice
                    index.save(self._folder)
            except (Denied, Unreachable) as error:
                errors.append(error)
        if errors:
            raise errors[0]

    async def _store(self, notice: Notice) -> None:
        server, path = JoinClient(notice.host, notice.port), protocol.PARCEL_PATH + notice.parcel
        data = await server.exchange("GET", path, ca=self._ca, limit=protocol.MAX_PARCEL_BYTES)
        if sha256(data).hexdigest() != notice.parcel:
            raise Unreachable(f"{server} sent another backup than it has announced")
        parcel = protocol.decode(data, Parcel)
        for earlier in self._shelf.add_list(parcel.revocations):
            with suppress(Denied):  # a node keeps its state when its cluster joins another site
                await server.exchange("POST", protocol.LIST_PATH, earlier.encode(), ca=self._ca)
        if parcel.backup:
            self._shelf.add_copy(parcel.backup)
        await server.exchange("POST", path, ca=self._ca)

    async def call_forever(self) -> None:
        """Call each address at which a new server may appear."""
        ports = {notice.port for notice in ShelfIndex.read(self._folder).received.values()}
        await asyncio.gather(*(self._keep_calling(JoinClient(x, port)) for x in set(self._job.hosts) for port in ports))

    async def _keep_calling(self, server: JoinClient) -> None:
        pause_s = CALL_INTERVAL_S
        while True:
            began_s = self._clock.now()
            if await self.serve_restore(server):
                pause_s = max(CALL_INTERVAL_S, UPLOAD_PAUSE_FACTOR * (self._clock.now() - began_s - ANSWER_TIMEOUT_S))
            elif self._clock.now() - began_s < ANSWER_TIMEOUT_S and await self.is_running(server):
                pause_s = PAUSE_S.after(pause_s)
            else:
                pause_s = CALL_INTERVAL_S
            await self._clock.sleep(pause_s)

    async def is_running(self, server: JoinClient) -> bool:
        """Whether a join endpoint of this gateway's site answers."""
        with suppress(Denied, Unreachable, TimeoutError):
            async with asyncio.timeout(ANSWER_TIMEOUT_S):
                return bool(await server.fetch_ca(pin_of(x509.load_pem_x509_certificate(self._ca.encode()))))
        return False

    async def serve_restore(self, server: JoinClient) -> bool:
        """Return whether `bgplb restore` waits at `server`, and give it what it has not got yet."""
        try:
            async with asyncio.timeout(ANSWER_TIMEOUT_S):
                greeting = protocol.decode(await server.exchange("GET", protocol.RESTORE_PATH), Greeting)
        except Denied, Unreachable, TimeoutError:
            return False
        with suppress(Denied, Unreachable):  # the next call repeats it
            if greeting.wants_copy and self._sent_copy.get(server) != greeting.nonce:
                await self._send_copy(server)
                self._sent_copy[server] = greeting.nonce
            if self._testified.get(server) != greeting.nonce:
                login = Path(self._job.certificate).read_bytes(), Path(self._job.key).read_bytes()
                testimony = Testimony.sign(self._shelf.lists(), greeting.nonce, *login)
                await server.exchange("POST", protocol.RESTORE_PATH, protocol.encode(testimony))
                self._testified[server] = greeting.nonce
        return True

    async def _send_copy(self, server: JoinClient) -> None:
        """Send the copies, the latest first, until the server can open one."""
        for path in self._shelf.copies():
            with suppress(OSError):
                if protocol.decode(await server.exchange("POST", protocol.COPY_PATH, atomic_file.read(path)), bool):
                    return
