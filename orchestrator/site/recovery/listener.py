"""Answers on the join port before a restore, and collects the gateways' backups and revocation lists.

The first to call may be a gateway that was removed, with a backup from before that. Only the others can tell.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from aiohttp import web
from cryptography import x509

from fsm.ports import Clock
from fsm.text import name_list
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.pki import crl
from orchestrator.pki.authority import CA, serial_of
from orchestrator.site.backup import archive
from orchestrator.site.backup.create import gateways_by_user
from orchestrator.site.recovery import protocol, sealed
from orchestrator.site.recovery.keeper import ANSWER_TIMEOUT_S, CALL_INTERVAL_S
from orchestrator.site.recovery.keys import RecoveryKey
from orchestrator.site.recovery.protocol import Greeting, Testimony
from orchestrator.site.recovery.shelf import MAX_LISTS
from orchestrator.site.server import PKI

ONE_ROUND_S = CALL_INTERVAL_S + ANSWER_TIMEOUT_S + 2
"""Each gateway that has lost its server calls within this time."""
PATIENCE_S = 20.0
"""A gateway may also have yet to notice the loss."""
POLL_S, MAX_UPLOADS = 0.25, 4


@dataclass(frozen=True, slots=True)
class Candidate:
    """A backup, and the encrypted file that it came in."""

    backup: archive.Backup
    copy: bytes = b""
    created_ms: int = 0

    def ca(self) -> x509.Certificate:
        return x509.load_pem_x509_certificate(self.backup.read(f"{PKI}/{CA}.pem"))


class Listener:
    """Give it the `key` to get a backup, or a `backup` to get only the revocations since then."""

    def __init__(
        self,
        clock: Clock,
        progress: Callable[[str], None],
        nonce: str,
        key: RecoveryKey | None = None,
        backup: archive.Backup | None = None,
    ) -> None:
        self._clock, self._progress, self._key = clock, progress, key
        self._greeting = Greeting(nonce, wants_copy=key is not None)
        self.best = Candidate(backup) if backup else None
        self.lists: set[str] = set()
        """The revocation lists that the backup's CA has signed."""
        self._revoked: set[int] = set()
        self._callers: set[str] = set()
        self._first_s = clock.now() if backup else None
        """When the first copy arrived, even an unusable one."""
        self._rejection = ""
        self._uploads = asyncio.Semaphore(MAX_UPLOADS)

    async def respond(self, request: web.BaseRequest) -> web.StreamResponse:
        """Answer any request to the join port. Raises Denied."""
        match request.method, request.path:
            case "GET", protocol.RESTORE_PATH:
                return web.Response(body=protocol.encode(self._greeting))
            case "POST", protocol.COPY_PATH if self._key is not None:
                async with self._uploads:
                    copy = await request.clone(client_max_size=protocol.MAX_PARCEL_BYTES).read()
                return web.Response(body=protocol.encode(self._take_copy(copy, self._key)))
            case "POST", protocol.RESTORE_PATH if self.best is not None:
                body = await request.clone(client_max_size=MAX_LISTS * protocol.MAX_LIST_BYTES).read()
                self._take_testimony(protocol.decode(body, Testimony), self.best.ca())
                return web.Response()
        return web.Response(status=503, text="the server is being restored")

    def _take_copy(self, copy: bytes, key: RecoveryKey) -> bool:
        is_first = self.best is None
        try:
            backup, created_ms = archive.unpack(sealed.unseal(copy, key)), sealed.read_envelope(copy).created_ms
        except (sealed.BadCopy, archive.BadBackup) as error:
            if self._first_s is None:
                self._first_s, self._rejection = self._clock.now(), str(error)
            return False
        if is_first:
            self._first_s = self._clock.now()
        if self.best is None or created_ms > self.best.created_ms:
            self.best = Candidate(backup, copy, created_ms)
            self._progress(f"received the backup of {backup.header.created:%Y-%m-%d %H:%M:%S} UTC")
        return True

    def _take_testimony(self, testimony: Testimony, ca: x509.Certificate) -> None:
        user = testimony.witness(ca, self._greeting.nonce)
        for text in testimony.lists:
            try:
                self._revoked.update(crl.entries(text, ca))
            except ValueError:  # damaged on the gateway's disk, and the other lists still count
                continue
            self.lists.add(text)
        if user not in self._callers:
            self._callers.add(user)
            self._progress(f"{self._gateways().get(user, user)} has called")

    def _gateways(self) -> dict[str, str]:
        return gateways_by_user(self.best.backup.etcd.keys, self.best.backup.etcd.users) if self.best else {}

    def witnesses(self) -> set[str]:
        """The gateways that have called and that nobody knows to be removed. One that the backup lacks has its user."""
        gateways, own = self._gateways(), self.best.backup.files.get(f"{PKI}/{crl.FILE}") if self.best else None
        revoked = self._revoked.union(crl.entries(own.data.decode()) if own and own.data else ())
        return {gateways.get(user, user) for user in self._callers if serial_of(user) not in revoked}

    def silent(self) -> list[str]:
        """The backup's gateways that have not called, and may know of a later backup or removal."""
        named = {name for user, name in self._gateways().items() if serial_of(user) not in self._revoked}
        return sorted(named - self.witnesses())

    async def wait(self, timeout_s: float, trusted: str = "", is_confirmed: Callable[[], bool] | None = None) -> None:
        """Wait until enough gateways have called. Raises BgplbError.

        A backup that one of several gateways offers needs a second caller, or the operator's word for that gateway:
        `trusted` names it, or `is_confirmed` returns True.
        """
        deadline_s, question = self._clock.now() + timeout_s, ""
        while True:
            waited_s = -1.0 if self._first_s is None else self._clock.now() - self._first_s
            witnesses, silent = self.witnesses(), self.silent()
            if self.best is None and waited_s >= PATIENCE_S:
                raise BgplbError(ExitCode.BAD_INPUT, f"the gateways' backup: {self._rejection}; nothing was changed")
            if self.best is not None and waited_s >= self._needed_s(witnesses, silent, trusted):
                return
            if self.best is not None and waited_s >= ONE_ROUND_S and self._key is not None and len(witnesses) == 1:
                if (doubt := self._doubt(min(witnesses), silent)) != question:
                    question = doubt
                    if is_confirmed:
                        is_confirmed()  # what was typed before the question is no answer
                    how = "press Enter" if is_confirmed else f"repeat this with --from {min(witnesses)}"
                    self._progress(f"waiting: {question}; to go on without, {how}")
                if is_confirmed and is_confirmed():
                    return
            if self._key is not None and self._clock.now() >= deadline_s:
                fix = f"; if {min(witnesses)} is yours, give --from {min(witnesses)}" if question and witnesses else ""
                text = question or "no gateway has called; they need the join port, and this host's address"
                raise BgplbError(ExitCode.TIMED_OUT, f"{text}{fix}; nothing was changed")
            await self._clock.sleep(POLL_S)

    def _needed_s(self, witnesses: set[str], silent: list[str], trusted: str) -> float:
        """Return for how long to listen. A single caller may have a backup from before the others joined."""
        if len(witnesses) > 1:
            return PATIENCE_S if silent else 0.0
        if witnesses and (not silent or trusted in witnesses):
            return ONE_ROUND_S
        return PATIENCE_S if self._key is None else float("inf")

    @staticmethod
    def _doubt(witness: str, silent: list[str]) -> str:
        return f"{name_list(silent)} must confirm that {witness} was not removed, and has not called"
