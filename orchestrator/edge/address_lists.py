"""The edge controllers that keep the long address lists on disk and in the kernel, and old ones out of service.

While a mapping uses such a list, all client filters are in the lists' table, because a rule can use only the sets of
its own table. That table is written before the DNAT rules, so no port is ever mapped without its filter.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial

from dataplane.diff import SetGroup
from dataplane.errors import DataplaneError
from dataplane.model import KernelState
from dataplane.nft.allow_lists import allow_list_rules, set_name
from dataplane.nft.generation import generation_rules, tunnel_group
from dataplane.nft.list_table import ListTable
from dataplane.nft.owned import RulesRefused
from dataplane.nft.rules import Chain
from dataplane.nft.tunnel_match import is_in_group
from fsm.keys import DesiredKey
from fsm.numbers import DeviceGroup
from fsm.records import PathFault
from fsm.records.address_lists import LIST_TYPE, Ranges
from fsm.records.forwarding import PortMapping
from fsm.records.outbound import SourceNat
from orchestrator.agent.controller import Controller, DesiredState
from orchestrator.agent.list_store import ListStore
from orchestrator.agent.rules.isolation import RETRY_S
from orchestrator.agent.rules.requests import Request, faults_of
from orchestrator.agent.runtime import AgentRuntime
from orchestrator.config.edge_agent import EdgeAgentConfig
from orchestrator.edge import state as edge_state
from orchestrator.edge.controller import EdgePoolController
from orchestrator.edge.mapping_rules import port_request
from orchestrator.store.port import Change

PROBLEM = "address list"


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
        self._store = ListStore(config.state_dir, self._runtime.log)
        self._staged: Sequence[PortMapping] = ()
        self._filtered: Sequence[PortMapping] = ()
        """The staged mappings, and until `commit` those that they replace."""
        self._hairpin: Sequence[SourceNat] = ()
        self.has_filters = False
        """Whether the filters are in this table."""
        self._is_refused = False
        self._retry_s = 0.0
        self._faults: tuple[PathFault, ...] = ()
        self._runtime.reconciler.before_table.append(self._write_rules)

    @property
    def revision(self) -> int:
        """Rises with each change or repair of the table."""
        return self._table.writes

    async def setup(self) -> None:
        self._store.load()

    def on_update(self, key: DesiredKey, change: Change) -> None:
        self._store.on_update(key.name, change, self.known)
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
                loaded[digest] = loaded.get(digest) or self.known.get(digest) or await self._store.unpack(digest)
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

    async def _write_rules(self) -> None:
        if not self._is_refused and any(each.lists for each in self._filtered):
            lost = set()
            for digest, version in {(ref.digest, each.version) for each in self._filtered for ref in each.deny_lists}:
                name, ranges = set_name(digest, version), self.known.get(digest)
                if ranges is not None and not await self._table.is_loaded(name, ranges, version):
                    lost.add(name)
            await self._table.ensure_rules(partial(self._rules, lost))

    def _rules(self, lost: Collection[str], sets: Collection[str]) -> list[Chain]:
        """A port admits no new client while its deny list is `lost` or incomplete, as after a flush."""
        prefix, whole = self._config.wireguard.interface_prefix, set(sets).difference(lost)
        return allow_list_rules(self._filtered, self._hairpin, prefix, self.loaded, whole)

    async def after_apply(self) -> None:
        """Save new lists, and remove what no pool uses any more."""
        with self._runtime.problems.capture("address lists"):
            # An agent that lost its state file removes nothing until it knows its pools again.
            if self._pools.desired_state().is_complete:
                await self._remove_unused()
            await self._store.flush()

    async def _remove_unused(self) -> None:
        pending = (command for command, _ in self._pools.command_queue.pending.values())
        commands = (*edge_state.commands(self._pools.state).values(), *pending)
        stated = (mapping for each in commands for mapping in each.port_mappings)
        used = {ref.digest for mapping in (*stated, *self._filtered) for ref in mapping.lists}
        self._store.retain(used)
        # Before the first `stage`, the table may be guarding the rules of this agent's previous run.
        if not any(each.lists for each in self._filtered) and (self._staged or not used):
            await self._table.remove()


def _refused_requests(mappings: Sequence[PortMapping], reasons: Mapping[str, str]) -> Iterator[tuple[Request, str]]:
    """Yield what the refused lists were for. `reasons` are by digest."""
    for each in mappings if reasons else ():
        allowing = replace(port_request(each), option="--allow-file", effect="the port is closed to those clients")
        yield from ((allowing, reasons[ref.digest]) for ref in each.allow_lists if ref.digest in reasons)
        denying = replace(port_request(each), option="--deny-file")
        yield from ((denying, reasons[ref.digest]) for ref in each.deny_lists if ref.digest in reasons)


class ListGeneration(Controller):
    """The edge controller that keeps a reloaded rule set from serving with old lists; see `dataplane.nft.generation`.

    It must precede `PortMappings`, which writes the table.

    A change takes three steps, so that no client is refused: the table gets the new lists and accepts both
    generations, the tunnels get the new one, and the next pass drops the old one from the table.
    """

    def __init__(
        self,
        runtime: AgentRuntime,
        interface_prefix: str,
        mappings: Callable[[], Sequence[PortMapping]],
        groups: Callable[[], Mapping[str, int]],
    ) -> None:
        """`groups` reads the interface group of each tunnel."""
        self._runtime, self._prefix, self._mappings, self._groups = runtime, interface_prefix, mappings, groups
        self._wanted = DeviceGroup.TUNNELS
        self._outdated: list[str] = []
        self._may_have_generation = True
        self._inputs: object = None
        self._desired = DesiredState()

    async def prepare(self) -> None:
        mappings = self._mappings()
        self._wanted = tunnel_group(mappings)
        is_plain = self._wanted == DeviceGroup.TUNNELS and not self._may_have_generation
        present = {} if is_plain else self._groups()
        self._outdated = [device for device, group in present.items() if group != self._wanted]
        self._may_have_generation = self._wanted != DeviceGroup.TUNNELS or bool(self._outdated)
        accepted = {self._wanted, *(each for each in present.values() if is_in_group(each, DeviceGroup.TUNNELS))}
        if (inputs := (mappings, accepted)) != self._inputs:
            rules = generation_rules(mappings, self._prefix, accepted)
            self._inputs, self._desired = inputs, DesiredState(KernelState(nft=rules))

    def desired_state(self) -> DesiredState:
        return self._desired

    async def after_apply(self) -> None:
        """A table that could not be replaced keeps its generation, and so its clients."""
        runtime = self._runtime
        with runtime.problems.capture("generation of the lists"):
            if self._outdated and await runtime.kernel.nft.read() == runtime.desired_state().kernel.nft:
                await runtime.kernel.netlink.apply([SetGroup(device, self._wanted) for device in self._outdated])
                runtime.reconcile_soon = True
