"""The owner of bgplb's nftables tables: it alone loads them, and knows whether the kernel still has them.

A feature declares a table as an nft script. After each load the owner reads the table back through netlink and
remembers that. The reading includes the handles, which the kernel never reuses, and leaves out what packets change. So
a flush, an edit and a restored copy all differ from it, however nft's versions would print them.
"""

import asyncio
import threading
import weakref
from collections import deque
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from math import inf
from socket import socket

from dataplane.errors import DataplaneError, KernelError, KernelRefused, ProgramKilled
from dataplane.host.readable import Readable
from dataplane.netlink import wire
from dataplane.netlink.transport import NETLINK_NETFILTER, NetlinkSocket, kernel_error, open_socket
from dataplane.nft import features, netlink, program
from dataplane.nft.netlink import Attr, Fields, Message

_COMPARED = {
    Message.GET_TABLE: (Attr.TABLE_HANDLE, Attr.TABLE_FLAGS),
    Message.GET_CHAIN: (Attr.CHAIN_NAME, Attr.CHAIN_HANDLE, Attr.CHAIN_HOOK, Attr.CHAIN_POLICY),
    Message.GET_SET: (Attr.SET_NAME, Attr.SET_HANDLE, Attr.SET_FLAGS),
    Message.GET_OBJECT: (Attr.OBJECT_NAME, Attr.OBJECT_HANDLE),
    Message.GET_RULE: (Attr.RULE_CHAIN, Attr.RULE_HANDLE, Attr.RULE_EXPRESSIONS),
}
_CHANGES_BY_ITSELF = netlink.SET_TIMEOUT | netlink.SET_DYNAMIC
_EVENT_BYTES = 1 << 17
_REMEMBERED_WRITES = 256

Row = tuple[bytes, ...]
OnCommit = Callable[[], object] | None


class RulesRefused(KernelRefused):
    """The kernel, or nft, has refused a script. The table is unchanged. `reason` says why, in one clause."""

    def __init__(self, table: str, error: KernelRefused, reason: str) -> None:
        super().__init__(error.errno, error.op)
        self.args = (f"the rules of table {table} were refused: {reason}",)
        self.reason = reason


@dataclass(frozen=True)
class Content:
    """What the kernel has in a table: the `_COMPARED` attributes of its objects, and the elements of its sets."""

    rows: dict[Message, list[Row]] = field(default_factory=dict)
    elements: dict[str, set[Row]] = field(default_factory=dict)

    @property
    def exists(self) -> bool:
        return bool(self.rows)

    @property
    def is_dormant(self) -> bool:
        return any(int.from_bytes(flags) for _, flags in self.rows.get(Message.GET_TABLE, ()))

    @property
    def chains(self) -> list[str]:
        return self._names(Message.GET_CHAIN)

    @property
    def rules(self) -> list[str]:
        """The chain of each rule."""
        return self._names(Message.GET_RULE)

    @property
    def handles(self) -> dict[str, list[int]]:
        """The handles of each chain's rules, in their order."""
        found: dict[str, list[int]] = {}
        for chain, handle, *_ in self.rows.get(Message.GET_RULE, ()):
            found.setdefault(netlink.text(chain), []).append(int.from_bytes(handle))
        return found

    @property
    def counters(self) -> list[str]:
        return self._names(Message.GET_OBJECT)

    @property
    def sets(self) -> dict[str, int]:
        """The flags of the named sets and maps."""
        flags = {netlink.text(row[0]): int.from_bytes(row[2]) for row in self.rows.get(Message.GET_SET, ())}
        return {name: bits for name, bits in flags.items() if not bits & netlink.SET_ANONYMOUS}

    def _names(self, kind: Message) -> list[str]:
        return [netlink.text(row[0]) for row in self.rows.get(kind, ())]


class OwnedTable:
    """One table, named with its family. Methods raise DataplaneError, and a load that is refused RulesRefused.

    With `large_sets`, the elements of sets are not compared: their feature checks them after `intrusions`.
    """

    def __init__(
        self, name: str, namespace: str | None = None, *, deadline_s: float = 30.0, large_sets: bool = False
    ) -> None:
        self.name = name
        self.namespace, self._deadline_s, self._large_sets = namespace, deadline_s, large_sets
        self.writes = 0
        """The transactions so far."""
        self.generations: deque[int] = deque(maxlen=_REMEMBERED_WRITES)
        """Those of its latest loads, each of which changed no other table."""
        self._script: str | None = None
        self._applied: Content | None = None
        """What the kernel had after the last load. None before the first, and while that is in doubt."""
        self._reading = b"", Content()
        self._socket, self._socket_lock = NetlinkSocket(NETLINK_NETFILTER, namespace), threading.Lock()
        weakref.finalize(self, self._socket.close)
        self._lock = asyncio.Lock()
        self._missing: dict[object, str] = {}
        """What the trials found for each kind of refusal since the last write. They run nft a dozen times."""
        self._written_until: float = 0
        """The generation after the last own transaction; infinite during one."""
        self._filled_until: float = 0
        self.intrusions = 0
        """The transactions of other programs on this table that `notice` has been given."""
        with _registry_lock:
            _registry.add(self)

    def generation(self) -> bytes:
        """Return a value that changes with every transaction on any table."""
        with self._socket_lock:
            try:
                return netlink.generation(self._socket)
            finally:
                if self.namespace is not None:  # the name may come to mean another namespace
                    self._socket.close()

    def content(self) -> Content:
        """Return what the kernel has now. It blocks only after a transaction that may have changed it."""
        generation = self.generation()  # first, so that a change during the read is not missed
        if (content := self._known_content(generation)) is None:
            content = _read(self.name, self.namespace, self._large_sets)
            self._reading = generation, content
        return content

    async def read(self) -> Content:
        """Like `content`, without blocking the event loop."""
        if self.namespace is None and (content := self._known_content(self.generation())) is not None:
            return content
        return await asyncio.to_thread(self.content)

    def _known_content(self, generation: bytes) -> Content | None:
        """Return the last reading if only loads of other tables have followed it."""
        read_at, content = self._reading
        if self.namespace is not None or (loaded := loaded_between(read_at, generation)) is None or self.name in loaded:
            return None
        self._reading = generation, content
        return content

    def is_intact(self) -> bool:
        """Whether the kernel has the table as the last load left it. It blocks as `content` does."""
        return self._applied is not None and self.content() == self._applied

    async def is_applied(self) -> bool:
        """Like `is_intact`, without blocking the event loop."""
        return self._applied is not None and await self.read() == self._applied

    async def has_drifted(self) -> bool:
        """Whether another program has changed the table since a load."""
        return self._applied is not None and not self._lock.locked() and not await self.is_applied()

    def adopt(self, content: Content) -> None:
        """Take `content` as the result of a load: the caller has found that an earlier process wrote what it wants."""
        self._applied = content

    async def ensure(self, script: str | None, *, keep: Collection[str] | None = None) -> bool:
        """`load` the script unless it is applied, and return whether anything was written. None removes the table."""
        if script is None:
            return await self.remove()
        if script == self._script and await self.is_applied():
            return False
        await self.load(script, keep=keep)
        return True

    async def load(self, script: str, *, keep: Collection[str] | None = None, on_commit: OnCommit = None) -> None:
        """Replace the table in one transaction.

        Without `keep`, the script must begin by deleting the table. With it, the owner first clears the table of all
        but the sets and counters with these names, and the script only adds.

        `on_commit` is called once the kernel announces a change of the table, which is this one unless the load then
        fails. After a deletion, nft takes some 20 ms more to exit.
        """
        async with self._lock:
            if keep and (await self.read()).is_dormant:  # no transaction may both wake a table and add a base chain
                await self._run(f"add table {self.name}\n")
            self._applied = await self._run(await self._whole(script, keep), on_commit)
            self._script = script

    async def change(self, script: str, on_commit: OnCommit = None) -> None:
        """Change a part of the table. If it was not intact before, it still is not."""
        async with self._lock:
            before = await self.read()
            was_intact = before == self._applied
            after = await self._run(script, on_commit)
            self._script = self._script if was_intact else None
            self._applied = after if was_intact or not before.exists else None

    async def remove(self) -> bool:
        """Delete the table, and return whether it existed."""
        async with self._lock:
            existed = (await self.read()).exists
            if existed:
                await self._run(program.removal(self.name))
            self._script, self._applied = None, Content()
            return existed

    async def refusal_of(self, script: str, *, keep: Collection[str] | None = None) -> RulesRefused | None:
        """Return why `load` would be refused, if it would. Nothing is changed."""
        whole = await self._whole(script, keep)
        try:
            await program.load(self.name, whole, self.namespace, self._deadline_s, check=True)
        except KernelRefused as error:
            return await self._explained(script, error)
        return None

    async def _whole(self, script: str, keep: Collection[str] | None) -> str:
        return script if keep is None else _cleared(self.name, await self.read(), keep, script)

    async def _run(self, script: str, on_commit: OnCommit = None) -> Content:
        """Load a script, and return the table as it left it."""
        with self._watching(on_commit) as transactions:
            before = int.from_bytes(self.generation())
            self._written_until, after = inf, before
            try:
                await program.load(self.name, script, self.namespace, self._deadline_s)
                self.writes += 1
                self._applied, self._missing = None, {}
                after = int.from_bytes(self.generation())
            except KernelRefused as error:
                if not any(map(self._changes_in, transactions())):  # else the script may only have been out of date
                    raise await self._explained(script, error) from error
                raise self._interference() from error
            finally:
                self._written_until = after
            if after == before + 1 and [set(each.changes) for each in transactions()] == [{self.name}]:
                self.generations.append(after)
            content = await self.read()
            if int.from_bytes(self.generation()) > before + 1 and script != program.removal(self.name):
                # A deletion is harmless if it came first, and shows in the content if it came last.
                changes = filter(None, map(self._changes_in, transactions()))
                writes = [x for x in changes if Message.NEW_TABLE in x or Message.DELETE_TABLE not in x]
                if len(writes) > 1 or not content.exists:
                    raise self._interference()
        return content

    def _interference(self) -> KernelError:
        return KernelError(f"table {self.name} was changed by another program during the update")

    def notice(self, transaction: netlink.Transaction) -> bool:
        """Take note of a transaction, and return whether it is another program's that the owner has not seen."""
        is_foreign = transaction.generation > self._written_until and bool(self._changes_in(transaction))
        self.intrusions += is_foreign
        return is_foreign

    @contextmanager
    def filling(self) -> Iterator[None]:
        """Take the changes of elements meanwhile as the feature's own, which writes large sets through netlink."""
        self._filled_until = inf
        try:
            yield
        finally:
            self._filled_until = int.from_bytes(self.generation())

    def _changes_in(self, transaction: netlink.Transaction) -> set[int]:
        own = {Message.NEW_ELEMENTS, Message.DELETE_ELEMENTS} if transaction.generation <= self._filled_until else set()
        return transaction.changes.get(self.name, set()) - own

    @contextmanager
    def _watching(self, on_commit: OnCommit) -> Iterator[Callable[[], list[netlink.Transaction]]]:
        """Yield a function that returns the transactions so far on this table and on bgplb's others."""
        found: list[netlink.Transaction] = []
        transactions = netlink.Transactions(self.name.split()[1].partition("_")[0])

        def read() -> list[netlink.Transaction]:
            with suppress(OSError):  # the end of the queue
                while data := events.recv(_EVENT_BYTES):
                    found.extend(transactions.feed(data))
            return found

        def has_committed() -> bool:
            return any(map(self._changes_in, read()))

        with _events(self.namespace) as events, ExitStack() as stack:
            if on_commit is not None:
                stack.enter_context(closing(Readable(events.fileno(), lambda: has_committed() and on_commit())))
            yield read

    async def _explained(self, script: str, error: KernelRefused) -> RulesRefused:
        if isinstance(error, ProgramKilled | program.UnreadableTable):
            raise error  # no verdict on the rules
        case = features.used_by(script), _first_error(str(error))
        if case not in self._missing:
            with suppress(DataplaneError):
                self._missing[case] = features.advice(await features.missing(case[0], self.namespace))
        return RulesRefused(self.name, error, self._missing.get(case) or case[1])


_registry: weakref.WeakSet[OwnedTable] = weakref.WeakSet()
_registry_lock = threading.Lock()


def owned_tables(namespace: str | None = None) -> list[OwnedTable]:
    """Return the tables of a network namespace that have an owner in this process."""
    with _registry_lock:
        return [table for table in _registry if table.namespace == namespace]


def loaded_between(earlier: bytes, later: bytes, namespace: str | None = None) -> set[str] | None:
    """Return the tables that this process has loaded between two generations of a network namespace.

    Returns None if there may have been any other transaction, or `earlier` is empty.
    """
    if earlier == later:
        return set()
    between = range(int.from_bytes(earlier) + 1, int.from_bytes(later) + 1)
    if not earlier or not 0 < len(between) <= _REMEMBERED_WRITES:
        return None
    loads = {x: table.name for table in owned_tables(namespace) for x in tuple(table.generations) if x in between}
    return set(loads.values()) if len(loads) == len(between) else None


def _first_error(message: str) -> str:
    """Return nft's first error, without the position in the script and the later errors that follow from it."""
    first = message.partition("Error: ")[2].partition("\n")[0].strip()
    return f"nft says: {first}" if first else message


@contextmanager
def _events(namespace: str | None) -> Iterator[socket]:
    try:
        sock = open_socket(NETLINK_NETFILTER, namespace, groups=(netlink.EVENT_GROUP,), buffer_bytes=1 << 22)
    except OSError as error:
        raise kernel_error(error, "to watch nftables") from error
    with closing(sock):
        yield sock


def _cleared(table: str, content: Content, keep: Collection[str], script: str) -> str:
    """Return `script` after the commands that leave nothing in the table but the sets and counters to `keep`."""
    steps = [(verb, "table", "") for verb in (("add", "flush") if keep else ("add", "delete", "add"))]
    if keep:
        steps += [("delete", "set", each) for each in content.sets if each not in keep]
        steps += [("delete", "chain", each) for each in content.chains]
        steps += [("delete", "counter", each) for each in content.counters if each not in keep]
    return "".join(f"{verb} {kind} {table} {each}\n" for verb, kind, each in steps) + script


def _read(table: str, namespace: str | None, large_sets: bool) -> Content:
    with netlink.connect(namespace) as sock:
        rows: dict[Message, list[Row]] = {}
        for kind in _COMPARED:
            rows[kind] = [_row(kind, fields) for fields in netlink.objects(sock, kind, table)]
            if not rows[Message.GET_TABLE]:
                return Content()
        elements: dict[str, set[Row]] = {}
        for name, flags in () if large_sets else Content(rows).sets.items():
            with suppress(KernelRefused):  # deleted meanwhile: the next reading differs
                if not flags & _CHANGES_BY_ITSELF:
                    elements[name] = set(map(_element, netlink.elements(sock, table, name)))
        return Content(rows, elements)


def _row(kind: Message, fields: Fields) -> Row:
    row = tuple(fields.get(attribute, b"") for attribute in _COMPARED[kind])
    if kind != Message.GET_RULE or netlink.COUNTER not in row[-1]:
        return row
    expressions = (each for _, each in wire.attributes(row[-1], 0))
    return *row[:-1], *(netlink.COUNTER if each.startswith(netlink.COUNTER, 4) else each for each in expressions)


def _element(fields: Fields) -> Row:
    return tuple(fields.get(each, b"") for each in (Attr.ELEMENT_KEY, Attr.ELEMENT_DATA, Attr.ELEMENT_FLAGS))
