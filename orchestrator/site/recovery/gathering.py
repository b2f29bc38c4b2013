"""The step of `bgplb restore` in which a new server gets what the gateways have kept."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from aiohttp import web
from cryptography import x509

from dataplane.firewall import host_firewall
from dataplane.firewall.openings import Opening
from dataplane.host import atomic_file
from fsm.ports import Clock
from fsm.text import name_list
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.pki import crl
from orchestrator.pki.authority import CA, Authority, serial_of
from orchestrator.process.backup_state import ServerFolders
from orchestrator.site import firewall_service
from orchestrator.site.backup import archive
from orchestrator.site.backup.archive import Backup
from orchestrator.site.backup.create import gateways_by_user
from orchestrator.site.environment import SetupEnv
from orchestrator.site.join.endpoint import Endpoint, listen_on, server_context
from orchestrator.site.recovery import protocol, sealed
from orchestrator.site.recovery.keeper import ANSWER_TIMEOUT_S, CALL_INTERVAL_S, MAX_LISTS
from orchestrator.site.recovery.keys import RecoveryKey
from orchestrator.site.recovery.protocol import Greeting, Testimony
from orchestrator.site.server import PKI
from orchestrator.site.setup.firewall_rules import check_firewall
from orchestrator.site.setup.host import utc_now
from orchestrator.tasks.tasks import run_until_first_exit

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
    """Answers on the join port before a restore, and collects the gateways' backups and revocation lists.

    Give it the `key` to get a backup, or a `backup` to get only the revocations since then.

    The first to call may be a gateway that was removed, with a backup from before that. Only the others can tell.
    """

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


@dataclass(frozen=True, slots=True)
class Hearing:
    """How a restore listens. The last three fields are the arguments of `Listener.wait`."""

    nonce: str
    open_firewall: bool
    timeout_s: float = PATIENCE_S
    trusted: str = ""
    is_confirmed: Callable[[], bool] | None = None


def received_copy(env: SetupEnv) -> Path:
    """Where a restore keeps the copy that it has chosen, so that it can be repeated."""
    return ServerFolders.beside(env.etc).saved / "restored.backup"


def fetch_copy(env: SetupEnv, key: RecoveryKey, port: int, hearing: Hearing) -> set[str]:
    """Save the newest backup that the gateways bring as `received_copy`, and return their revocation lists."""
    listener = Listener(env.clock, env.progress, hearing.nonce, key=key)
    env.progress(
        f"waiting for the gateways on TCP port {port}. They call the lost server's address or name by themselves;\n"
        "if this host has another, run 'bgplb join ADDRESS' on each of them now"
    )
    asyncio.run(_listen(env, listener, port, hearing))
    assert listener.best is not None
    received_copy(env).parent.mkdir(mode=0o755, parents=True, exist_ok=True)
    atomic_file.write(received_copy(env), listener.best.copy)
    return listener.lists


def fetch_lists(env: SetupEnv, backup: Backup, port: int, hearing: Hearing) -> set[str]:
    """Return the revocation lists of the gateways that call in time."""
    if not gateways_by_user(backup.etcd.keys, backup.etcd.users):
        return set()
    listener = Listener(env.clock, env.progress, hearing.nonce, backup=backup)
    env.progress(f"waiting up to {PATIENCE_S:.0f} s for the gateways, which know the removals since the backup")
    asyncio.run(_listen(env, listener, port, hearing))
    return listener.lists


async def _listen(env: SetupEnv, listener: Listener, port: int, hearing: Hearing) -> None:
    """The gateways cannot verify a server that has yet to get its CA, so any certificate serves."""
    stand_in = Authority(CA, utc_now(env), 1)
    tls = server_context(stand_in.pem.encode(), stand_in.key.encode(), utc_now(env))
    endpoint = Endpoint(None, b"", tls, env.clock, more=listener.respond)
    try:
        socket = listen_on(port)
    except OSError as error:
        raise BgplbError(ExitCode.REFUSED, f"TCP port {port}: {error.strerror}; nothing was changed") from error
    with socket:
        async with _opened(env, port, add=hearing.open_firewall):
            waiting = listener.wait(hearing.timeout_s, hearing.trusted, hearing.is_confirmed)
            await run_until_first_exit({"endpoint": endpoint.serve(socket, None), "gateways": waiting})
    if silent := listener.silent():
        env.report(f"note: {name_list(silent)} did not call; removals that only they know apply when they return")


@asynccontextmanager
async def _opened(env: SetupEnv, port: int, *, add: bool) -> AsyncIterator[None]:
    """Open the port for the block, or print the rules. The restored server later opens it for its own IP version."""
    env.etc.mkdir(exist_ok=True)
    had_rules = (env.etc / host_firewall.ADDED_FILE).exists()
    try:
        await check_firewall(env, [Opening("tcp", port, version=x) for x in (4, 6)], add=add, tunnels=False)
        yield
    finally:
        if add and not had_rules:
            with suppress(FileNotFoundError):
                for error in await firewall_service.while_paused(env.etc, host_firewall.remove_added):
                    env.report(f"warning: a firewall rule may remain: {error}")
