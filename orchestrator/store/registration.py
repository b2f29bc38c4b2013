"""Registers a daemon in etcd, keeps it registered, and detects duplicate names."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from fsm.ports import Clock
from fsm.records import AgentRecord
from fsm.records.host import HostWarning
from orchestrator.store.duplicates import is_renewed
from orchestrator.store.generation import Recollection
from orchestrator.store.keys import Keys
from orchestrator.store.lease import LeaseSession
from orchestrator.store.port import (
    CreatedAt,
    Guard,
    Indeterminate,
    KeyValue,
    LeaseLost,
    ModifiedAt,
    Put,
    Store,
    Unavailable,
)
from orchestrator.store.records import RecordError, decode, encode
from orchestrator.store.tasks import until_one_ends

RETRY_S = 0.2
VERIFY_EVERY_S = 10.0
"""Interval at which a daemon checks that its keys are still present and unchanged."""
RECOGNISE_EVERY_S = 1.0
"""Interval at which a rejected store is checked again."""

Log = Callable[..., None]
Told = tuple[int, str, str, tuple[HostWarning, ...]]
"""The registration fields that change at run time: certificate expiry, warnings, manifest digest and LAN address."""


class NameTaken(Exception):
    """Another running daemon is already registered in etcd with the same role and name."""


class Registration:
    """Keeps a daemon registered in etcd, by writing the record from `describe` to a key attached to its lease.

    A daemon registers even if it rejects the store, for example after a restore. The record then gives the reason and
    the data that `bgplb store accept` needs.
    """

    def __init__(
        self,
        *,
        store: Store,
        keys: Keys,
        clock: Clock,
        session: LeaseSession,
        role: str,
        name: str,
        describe: Callable[[], AgentRecord],
        log: Log,
        recollection: Recollection | None = None,
    ) -> None:
        self._store, self._keys, self._clock, self._session = store, keys, clock, session
        self._role, self._name, self._record, self.log = role, name, describe, log
        self.host_warnings: Callable[[], tuple[HostWarning, ...]] = tuple
        """Returns the warnings that the registration carries."""
        self.recollection = recollection or Recollection(keys, keys.agent(role, name))
        self._revision = self._lease = 0
        """Revision and lease of the last registration written."""
        self._mutable_fields: Told = (0, "", "", ())
        self.defers = False
        """Whether the next registration waits for the present one to end, which may be another host's."""

    def _describe(self) -> AgentRecord:
        return replace(self._record(), warnings=self.host_warnings())

    async def keep(self, on_return: Callable[[], None]) -> None:
        """Whenever the lease is lost, register under a new one and call `on_return`. Runs until cancelled."""
        while True:
            await self._session.lost.wait()
            self.log("lease lost")
            await self.register()
            on_return()

    async def verify(self) -> None:
        """Periodically restore our registration if it was changed or deleted. Runs until cancelled.

        Lease renewals succeed even after the key is deleted, so they cannot detect this. Raises NameTaken.
        """
        while True:
            await self._clock.sleep(VERIFY_EVERY_S)
            await self.refresh()

    async def refresh(self) -> None:
        """Rewrite our registration now if it is missing, altered or out of date. Raises NameTaken."""
        lease_id = self._session.lease_id
        if lease_id == 0:
            return  # `keep` is registering again
        try:
            kv = await self._store.get(self._keys.agent(self._role, self._name))
            if kv is None or kv.mod_revision != self._revision:
                self.log("registration was changed externally; restoring it")
                await self._claim()
            elif _mutable_fields(self._describe()) != self._mutable_fields:
                await self._claim()
        except LeaseLost:
            self._session.report_lost(lease_id)
        except (Unavailable, Indeterminate):
            pass  # `verify` tries again

    async def register(self) -> None:
        """Get a lease and register, retrying for as long as etcd is unreachable. Raises NameTaken.

        It first checks whether etcd was replaced or restored, and if so puts the reason in `recollection.refusal`.
        """
        silent = False
        while True:
            try:
                await self.recollection.recognise(self._store)
                if self.defers:
                    await self._defer()
                if self._session.lease_id == 0:
                    await self._session.open()
                if await self._claim():
                    self.log("registered", lease_ttl_s=self._session.granted_ttl_s)
                    return
            except LeaseLost:
                self._session.report_lost(self._session.lease_id)
            except (Unavailable, Indeterminate) as error:
                if not silent:
                    self.log("the store does not answer", reason=str(error))
                silent = True
            await self._clock.sleep(RETRY_S)

    async def _defer(self) -> None:
        """Raise NameTaken if a copy of this installation is registered. `_claim` refuses all other installations."""
        key, instance = self._keys.agent(self._role, self._name), self._describe().instance
        kv = await self._store.get(key)
        same = kv is not None and await self._registrant(kv, instance) == instance
        if same and await is_renewed(self._store, key, self._clock):
            raise NameTaken(
                f"{self._role} {self._name}: another host runs a copy of this installation ({instance}); "
                "run 'bgplb reset' on one of them"
            )
        self.defers = False

    async def _claim(self) -> bool:
        """Write this daemon's registration to etcd, replacing any from before a restart. Returns whether it did.

        Raises NameTaken if another running daemon has the same role and name.
        """
        key, record = self._keys.agent(self._role, self._name), self._describe()
        memory, refusal = self.recollection.memory, self.recollection.refusal
        record = replace(record, generation=memory.generation, refuses=refusal)
        if self._role == "edge":
            record = replace(record, incarnation=f"{record.instance}@{memory.born_revision}")
        kv = await self._store.get(key)
        if kv is not None:
            other = await self._registrant(kv, record.instance)
            if other != record.instance and await self._lives(kv):
                await self._session.close()
                raise NameTaken(
                    f"{self._role} {self._name}: another installation ({other}) of this name is alive; "
                    "give this one another name, or stop the other and wait until its lease ends"
                )
            if self._lease not in (0, kv.lease) and self._lease == self._session.lease_id and await self._lives(kv):
                await self._session.close()
                raise NameTaken(
                    f"{self._role} {self._name}: another process of the same installation ({record.instance}) has "
                    "registered: where its state directory was copied to, remove the file 'instance' and the key"
                )
        guard = CreatedAt(key, 0) if kv is None else ModifiedAt(key, kv.mod_revision)
        lease_id = self._session.lease_id
        result = await self._store.txn([guard], [Put(key, encode(record), lease_id)])
        if result.succeeded:
            self._revision, self._lease, self._mutable_fields = result.revision, lease_id, _mutable_fields(record)
        return result.succeeded

    async def _registrant(self, kv: KeyValue, us: str) -> str:
        """Return the instance UUID of the daemon that wrote the etcd registration `kv`.

        A corrupt registration raises RecordError while its lease is alive. After that, this daemon's own UUID (`us`) is
        returned, so that the caller replaces it.
        """
        try:
            return decode(kv.value, AgentRecord, kv.key).instance
        except RecordError:
            if await self._lives(kv):
                raise
            return us

    async def _lives(self, kv: KeyValue) -> bool:
        """Whether the key is attached to a live lease."""
        if kv.lease == 0:
            return False
        try:
            await self._store.time_to_live(kv.lease)
        except LeaseLost:
            return False
        return True

    def guard(self) -> tuple[Guard, ...]:
        """Return etcd transaction guards that fail if this daemon's registration key changed since it last wrote it."""
        return (ModifiedAt(self._keys.agent(self._role, self._name), self._revision),)


def _mutable_fields(record: AgentRecord) -> Told:
    return record.certificate_ends_ms, record.manifests, record.lan_address, record.warnings


async def until_obeyed(registration: Registration, session: LeaseSession, store: Store, clock: Clock, log: Log) -> None:
    """Wait until this daemon stops rejecting the etcd store, for example after `bgplb store accept`.

    Meanwhile the daemon maintains only its registration, which gives the reason for the rejection.
    """
    recollection = registration.recollection
    log("store rejected", reason=recollection.refusal)
    await session.close()  # deletes the keys written under the old lease
    await registration.register()
    await until_one_ends(
        {
            "lease": session.run(),
            "registration": registration.keep(lambda: None),
            "recognition": _until_recognised(recollection, store, clock),
        }
    )
    log("store accepted", generation=recollection.memory.generation)


async def _until_recognised(recollection: Recollection, store: Store, clock: Clock) -> None:
    while recollection.refusal:
        await clock.sleep(RECOGNISE_EVERY_S)
        with suppress(Unavailable):  # an unreachable store stays rejected
            await recollection.recognise(store)
