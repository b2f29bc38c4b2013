"""Extends the guards of `bgplb expose` to all servers, by what each edge agent reports in etcd about its host."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from dataplane.host.sockets import may_be_clients
from fsm.health.causes import tunnel_conflict
from fsm.records import EdgeGatewaySpec
from fsm.records.forwarding import PortMapping
from fsm.records.usage import UsageReport, in_use, is_summary, shared_ports
from fsm.text import name_list
from orchestrator.client.environment import Environment, with_store
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.config.cli import CliConfig
from orchestrator.expose import server
from orchestrator.expose.networks import Network
from orchestrator.store.port import Store
from orchestrator.store.schema.admission import admit_as
from orchestrator.store.schema.keys import Keys
from orchestrator.store.schema.records import RecordError
lazy from orchestrator.site.address_plan import PORT_BLOCK


class Servers:
    """The servers of a group that has several. It knows of none until `ask` is called."""

    def __init__(self) -> None:
        self._reports: dict[str, UsageReport] = {}
        self._unchecked: dict[str, str] = {}

    def ask(self, env: Environment, config: Path | None, group: EdgeGatewaySpec) -> None:
        if group.independent_edges:
            self._unchecked = {edge.name: "etcd does not answer" for edge in group.edges}
            with suppress(BgplbError):
                with_store(env, config, self._read)

    async def _read(self, store: Store, cli: CliConfig) -> None:
        keys = Keys(cli.etcd.prefix)
        for name in list(self._unchecked):
            stored = await store.get(keys.usage(name))
            if stored is None:
                is_up = await store.get(keys.agent("edge", name)) is not None
                self._unchecked[name] = "it has only just started" if is_up else "it is down"
                continue
            self._unchecked[name] = "its list of ports and networks is incomplete"
            with suppress(RecordError):
                self._reports[name] = admit_as(UsageReport, stored.key, stored.value)
                if self._reports[name].complete:
                    del self._unchecked[name]

    def networks(self) -> Iterator[Network]:
        for name, report in self._reports.items():
            yield from (Network(each, f"{each}, a network of {name}") for each in report.networks)
            yield from (Network(each, f"{each}, a route of {name}", not is_summary(each)) for each in report.routes)

    def mapping_address(self, address: str, group: EdgeGatewaySpec, own: set[str]) -> str:
        """Like `server.mapping_address`, with the same result on every server."""
        for edge in group.edges:
            if edge.endpoint == address and edge.name in self._reports:
                return address if address in self._reports[edge.name].addresses else ""
        if any(self._is_local(name, own) for name in self._reports):
            return address  # this server has reported, so the address is not its own
        return server.mapping_address(address, group, own)

    def _is_local(self, name: str, own: set[str]) -> bool:
        return own.issuperset(self._reports[name].addresses)

    def keeps_here(self, mapping: PortMapping, own: set[str]) -> bool:
        """Whether this host keeps one of the ports for itself, so that its own use of them is not at risk."""
        kept = [use for name, report in self._reports.items() if self._is_local(name, own) for use in report.kept]
        return bool(shared_ports(kept, mapping))

    def require_free(self, mapping: PortMapping, group: EdgeGatewaySpec) -> None:
        """Raise BgplbError if a program or a NAT rule uses one of the ports on any server."""
        used = {name: use for name, report in self._reports.items() if (use := next(report.conflicts(mapping), None))}
        if not used:
            return
        tunnels = range(group.port_base, group.port_base + max(PORT_BLOCK, len(group.gateways)))
        if conflict := tunnel_conflict(mapping.protocol, [use.port for use in used.values()], tunnels):
            raise BgplbError(ExitCode.REFUSED, "; ".join(conflict))
        lines = [in_use(use, name) for name, use in used.items()]
        lines.append(
            "nothing was saved; choose another port or --address, or see docs/reference/exposures.md#kept-ports"
        )
        if may_be_clients(mapping):
            lines.append("if that was a client's socket, try again")
        raise BgplbError(ExitCode.REFUSED, "\n".join(lines))

    def notes(self, added: Sequence[PortMapping]) -> Iterator[str]:
        """Yield which servers were not checked for the `added` mappings, and which will skip them."""
        for name, reason in self._unchecked.items() if added else ():
            yield f"{name} was not checked, because {reason}; 'bgplb status' will show a conflict there"
        for name, report in self._reports.items():
            own = [each for each in added if each.address in ("", *report.addresses)]
            if lacking := [each for each in own if not report.has_family(each.version)]:
                yield f"{name} has no IPv{lacking[0].version} address, and skips {name_list(x.label for x in lacking)}"
            elif kept := [use.label for use in report.kept if any(map(use.shared_with, own))]:
                yield f"{name} keeps {name_list(kept)} for itself, and does not forward that"
