"""Remembers which device has each backend's address, and warns when another one takes it."""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path

from dataplane.errors import DataplaneError
from dataplane.rtnetlink._link_addresses import LinkAddresses
from fsm._problems import WarningKind
from fsm.health._backend_devices import NOTED_DAYS, Holder, Takeover, observe
from fsm.records import SCHEMA
from fsm.records._host_names import is_name
from fsm.records.forwarding import Forward
from fsm.records.host import HostWarning
from orchestrator.agents.controller import Controller
from orchestrator.daemon import state_file

MAX_NOTES = 4
"""A replaced hypervisor or Wi-Fi bridge changes many at once, and must not crowd out the host's other warnings."""


@dataclass(frozen=True, slots=True)
class KnownDevices:
    holders: Mapping[str, Holder] = field(default_factory=dict)
    """By the backend's address."""
    schema: int = SCHEMA


class BackendDevices(Controller):
    """Reads the neighbour entries, which the health checks keep current, in the agent's regular passes.

    It only informs, so none of its failures is a problem of the agent. An address that leaves `forwards` is forgotten.
    """

    def __init__(
        self,
        forwards: Callable[[], Iterable[Forward]],
        neighbours: LinkAddresses,
        path: Path,
        wall_ms: Callable[[], int],
        log: Callable[..., None],
    ) -> None:
        self._forwards, self._neighbours, self._wall_ms, self._log = forwards, neighbours, wall_ms, log
        self._path: Path | None = path
        self._error = ""
        self._known = self._saved = self._load(path)
        self._warnings: tuple[HostWarning, ...] = ()
        self._update_warnings()

    def warnings(self) -> tuple[HostWarning, ...]:
        return self._warnings

    async def after_apply(self) -> None:
        try:
            self._read()
            self._update_warnings()
            if self._known != self._saved and self._path is not None:
                await asyncio.to_thread(state_file.save, self._path, self._known)
                self._saved = self._known
        except (DataplaneError, state_file.StateFileError) as error:
            self._complain(str(error))

    async def close(self) -> None:
        self._neighbours.close()

    def _load(self, path: Path) -> KnownDevices:
        try:
            return state_file.load(path, KnownDevices, KnownDevices())
        except state_file.DamagedStateError as error:
            self._complain(error.what)
        except state_file.StateFileError as error:  # perhaps a newer release's, which must stay
            self._complain(str(error))
            self._path = None
        return KnownDevices()

    def _complain(self, error: str) -> None:
        if error != self._error:
            self._error = error
            self._log("cannot remember the backends' devices", error=error)

    def _read(self) -> None:
        addresses = {each.to for each in self._forwards() if each.to and not is_name(each.to)}
        holders = {address: holder for address, holder in self._known.holders.items() if address in addresses}
        for address, (mac, is_confirmed) in self._neighbours.read(addresses).items():
            if (before := holders.get(address)) is None:
                if is_confirmed:  # an old entry may be that of the address's previous holder
                    holders[address] = Holder(mac)
                continue
            holders[address] = after = observe(before, mac, self._wall_ms())
            if after.takeover and after.takeover != before.takeover:
                self._log("another device has a backend's address", address=address, old=before.mac, new=mac)
        self._known = KnownDevices(holders)

    def _update_warnings(self) -> None:
        taken = ((address, holder.takeover) for address, holder in self._known.holders.items())
        noted = [(address, each) for address, each in taken if each and each.is_noted(self._wall_ms())]
        latest = sorted(noted, key=lambda pair: (-pair[1].at_ms, pair[0]))[:MAX_NOTES]
        self._warnings = tuple(_warning(*pair) for pair in latest)


def _warning(address: str, takeover: Takeover) -> HostWarning:
    """Without the time of day, all gateways of a LAN say the same. A further device is a problem with a new ID."""
    date = datetime.fromtimestamp(takeover.at_ms / 1000, UTC).date()
    return WarningKind.BACKEND_DEVICE.report(
        f"{address}/{takeover.new}", address=address, old=takeover.old, new=takeover.new, date=date, days=NOTED_DAYS
    )
