"""The edge controller that keeps the long address lists on disk and in the kernel.

While a mapping uses such a list, all client filters are in the lists' table, because a rule can use only the sets of
its own table. That table is written before the DNAT rules, so no port is ever mapped without its filter.
"""

import asyncio
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from dataplane.errors import DataplaneError
from dataplane.host import atomic_file
from dataplane.nft._allow_sets import set_name
from dataplane.nft._list_table import ListTable
from dataplane.nft._owned import RulesRefused
from dataplane.nft.allow_lists import allow_list_rules
from dataplane.nft.rules import Json
from fsm.keys import DesiredKey
from fsm.records import PathFault
from fsm.records._address_lists import DIGEST_PATTERN, LIST_TYPE, PackedList, Ranges
from fsm.records.forwarding import PortMapping
from fsm.records.outbound import SourceNat
from orchestrator.agents._rules.isolation import RETRY_S
from orchestrator.agents._rules.requests import Request, faults_of
from orchestrator.agents.controller import Controller
from orchestrator.agents.edge import state as edge_state
from orchestrator.agents.edge._mapping_rules import port_request
from orchestrator.agents.edge.controller import EdgePoolController
from orchestrator.agents.persistence import DISK_TIMEOUT_S
from orchestrator.config.edge_agent import EdgeAgentConfig
from orchestrator.store.port import Change
from orchestrator.store.schema.records import RecordError, decode, encode

PROBLEM = "address list"


def list_files(state_dir: Path) -> dict[str, Path]:
    """Return the saved lists by digest."""
    names = (re.fullmatch(rf"list-({DIGEST_PATTERN})\.json", path.name) for path in state_dir.glob("list-*"))
    return {name[1]: state_dir / name[0] for name in names if name}


class AddressLists(Controller):
    """`PortMappings` calls `stage` before it installs its rules, and `commit` afterwards.

    A list that is not available allows nobody, or denies everybody. If the kernel refuses the table's rules, no list is
    available, and the main table has the filters.
    """

    types = frozenset({LIST_TYPE})

    def __init__(self, config: EdgeAgentConfig, pools: EdgePoolController, table: ListTable) -> None:
        self._config = config
        self._pools = pools
        self._runtime = pools.runtime
        self._table = table
        self.loaded: dict[str, Ranges] = {}
        """The lists of the staged mappings that are in the kernel, by digest."""
        self.known: dict[str, Ranges] = {}
        """Those, and the ones that the kernel has not taken. They tell which open flows must end."""
        self._packed: dict[str, PackedList] = {}
        self._in_store: set[str] = set()
        self._on_disk: dict[str, PackedList | None] = {}
        self._disk_task: asyncio.Task[None] | None = None
        self._staged: Sequence[PortMapping] = ()
        self._filtered: Sequence[PortMapping] = ()
        """The staged mappings, and until `commit` those that they replace."""
        self._hairpin: Sequence[SourceNat] = ()
        self.has_filters = False
        """Whether the filters are in this table."""
        self._is_refused = False
        self._retry_s = 0.0
        self._faults: tuple[PathFault, ...] = ()
        self._runtime.reconciler.before_table = self._write_rules

    @property
    def revision(self) -> int:
        """Rises with each change or repair of the table."""
        return self._table.writes

    async def setup(self) -> None:
        for digest, path in list_files(self._config.state_dir).items():
            try:
                self._packed[digest] = decode(atomic_file.read(path), PackedList, str(path))
            except (OSError, RecordError) as error:
                self._runtime.log("a saved address list is unusable; etcd will restore it", reason=str(error))
            self._on_disk[digest] = self._packed.get(digest)

    def on_update(self, key: DesiredKey, change: Change) -> None:
        if not re.fullmatch(DIGEST_PATTERN, key.name):
            raise ValueError("the name of an address list must be its digest")
        if change.value is None:
            self._in_store.discard(key.name)
        else:
            if key.name not in self.known:  # a verified copy is never replaced
                self._packed[key.name] = decode(change.value, PackedList, change.key)
            self._in_store.add(key.name)
        self._runtime.reconcile_soon = True

    async def stage(self, mappings: Sequence[PortMapping], hairpin: Sequence[SourceNat]) -> None:
        """Load the lists of `mappings`. The old rules stay in force meanwhile."""
        if self._is_refused and mappings == self._staged and self._runtime.clock.now() < self._retry_s:
            return
        used = {(ref.digest, each.version): ref.name for each in mappings for ref in each.lists}
        loaded: dict[str, Ranges] = {}
        errors: dict[str, str] = {}
        failed: set[str] = set()
        refused: dict[str, str] = {}
        for (digest, version), name in used.items():
            try:
                loaded[digest] = loaded.get(digest) or self.known.get(digest) or await self._unpack(digest)
                await self._table.ensure_set(set_name(digest, version), loaded[digest], version)
            except RulesRefused as error:
                refused[digest] = error.reason
            except (ValueError, DataplaneError) as error:
                errors[name] = f"not in force: {error}"
                failed.add(digest)
        self._runtime.problems.replace_all(PROBLEM, errors)
        self.known = loaded
        self.loaded = {digest: ranges for digest, ranges in loaded.items() if digest not in {*failed, *refused}}
        ports = {each.unrestricted() for each in mappings} if used else set()
        leaving = [each for each in self._filtered if each.is_filtered and each.unrestricted() not in ports]
        self._filtered = [*mappings, *leaving]
        self._staged = mappings
        self._hairpin = hairpin
        self.has_filters, self._is_refused = bool(used), False
        try:
            await self._write_rules()
        except RulesRefused as error:
            self.has_filters, self._is_refused, self.loaded = False, True, {}
            self._retry_s = self._runtime.clock.now() + RETRY_S
            refused = {digest: error.reason for digest, _ in used}
        self._faults = tuple(faults_of(dict(_refused_requests(mappings, refused))))

    def faults(self) -> Sequence[PathFault]:
        return self._faults

    async def commit(self) -> None:
        """Drop the filters and sets that the installed DNAT rules no longer need."""
        self._filtered = () if self._is_refused else self._staged
        if sets := {set_name(ref.digest, each.version) for each in self._filtered for ref in each.lists}:
            await self._write_rules()
            await self._table.retain_sets(sets)

    async def _unpack(self, digest: str) -> Ranges:
        if digest not in self._packed:
            raise ValueError("this edge has not received it; it needs etcd, and a leader with valid manifests")
        return await asyncio.to_thread(self._packed[digest].unpack, digest)

    async def _write_rules(self) -> None:
        if not self._is_refused and any(each.lists for each in self._filtered):
            lost = set()
            for digest, version in {(ref.digest, each.version) for each in self._filtered for ref in each.deny_lists}:
                name, ranges = set_name(digest, version), self.known.get(digest)
                if ranges is not None and not await self._table.is_loaded(name, ranges, version):
                    lost.add(name)
            await self._table.ensure_rules(partial(self._rules, lost))

    def _rules(self, lost: Collection[str], sets: Collection[str]) -> list[Json]:
        """A port admits no new client while its deny list is `lost` or incomplete, as after a flush."""
        prefix, whole = self._config.wireguard.interface_prefix, set(sets).difference(lost)
        chains, rules = allow_list_rules(self._filtered, self._hairpin, prefix, self.loaded, whole)
        return chains + rules

    async def after_apply(self) -> None:
        """Save new lists, and remove what no pool uses any more."""
        with self._runtime.problems.capture("address lists"):
            # An agent that lost its state file removes nothing until it knows its pools again.
            if self._pools.desired_state().is_complete:
                await self._remove_unused()
            if self._disk_task is None and self._packed != self._on_disk:
                self._disk_task = asyncio.create_task(asyncio.to_thread(self._save, dict(self._packed)), name="lists")
            if (task := self._disk_task) is not None:
                if not (await asyncio.wait({task}, timeout=DISK_TIMEOUT_S))[0]:
                    raise DataplaneError(f"a write has not completed in {DISK_TIMEOUT_S:g} s: check the disk")
                self._disk_task = None
                task.result()

    async def _remove_unused(self) -> None:
        pending = (command for command, _ in self._pools.command_queue.pending.values())
        commands = (*edge_state.commands(self._pools.state).values(), *pending)
        stated = (mapping for each in commands for mapping in each.port_mappings)
        used = {ref.digest for mapping in (*stated, *self._filtered) for ref in mapping.lists}
        self._packed = {digest: each for digest, each in self._packed.items() if digest in used | self._in_store}
        # Before the first `stage`, the table may be guarding the rules of this agent's previous run.
        if not any(each.lists for each in self._filtered) and (self._staged or not used):
            await self._table.remove()

    def _save(self, lists: dict[str, PackedList]) -> None:
        try:
            for digest, packed in lists.items():
                if self._on_disk.get(digest) != packed:
                    atomic_file.write(self._config.state_dir / f"list-{digest}.json", encode(packed))
            for digest, path in list_files(self._config.state_dir).items():
                if digest not in lists:
                    path.unlink()
        except OSError as error:
            raise DataplaneError(f"{error.filename}: {error.strerror}") from error
        self._on_disk = dict(lists)


def _refused_requests(mappings: Sequence[PortMapping], reasons: Mapping[str, str]) -> Iterator[tuple[Request, str]]:
    """Yield what the refused lists were for. `reasons` are by digest."""
    for each in mappings if reasons else ():
        allowing = replace(port_request(each), option="--allow-file", effect="the port is closed to those clients")
        yield from ((allowing, reasons[ref.digest]) for ref in each.allow_lists if ref.digest in reasons)
        denying = replace(port_request(each), option="--deny-file")
        yield from ((denying, reasons[ref.digest]) for ref in each.deny_lists if ref.digest in reasons)
