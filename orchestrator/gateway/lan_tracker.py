"""Follows a gateway's LAN address, which DHCP may change, keeps pools off it, and probes its neighbours there."""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from ipaddress import ip_address, ip_interface
from typing import NamedTuple

from dataplane.errors import DataplaneError
from dataplane.model import KernelState
from dataplane.probe.lan import LanProbe
from fsm.overlap import intersects, span
from fsm.records import NodePool
from orchestrator.agent.persistence import PersistedState
from orchestrator.agent.runtime import AgentRuntime
from orchestrator.config.node_agent import Lan
from orchestrator.gateway.state import NodeState


class LanTracker:
    """What a gateway knew of its LAN when it last read its host."""

    def __init__(
        self, runtime: AgentRuntime, config: Lan, probe: LanProbe, persisted: PersistedState[NodeState]
    ) -> None:
        self._runtime = runtime
        self._config = config
        self._persisted = persisted
        self.probe = probe
        self.address = config.address
        """This host's address on its LAN, or the last one. It differs from `lan.address` if that has been replaced."""
        self.last_found = LanAddress(config.address, persisted.state.lan_device)
        """The address that the host last had, with its interface. `follow` adopts it."""
        self.interface_addresses: tuple[str, ...] = ()
        """The addresses of the LAN interface, the configured one first, without single ones such as floating ones."""
        self._subnets: frozenset[str] = frozenset()
        self._found_device: str | None = None
        """The interface that has the LAN address; None while the host has no such address."""
        self._own_addresses: frozenset[str] = frozenset()

    async def setup(self) -> None:
        with suppress(DataplaneError):  # the first reconcile pass tries again, and reports it
            self._locate(await self._runtime.kernel.netlink.read(()))
            self.follow()

    def observe(self, host: KernelState) -> None:
        """Note the host's addresses, and find the one on the LAN among them."""
        self._own_addresses = frozenset(each.cidr.split("/")[0] for each in host.addresses)
        self._locate(host)

    def _locate(self, host: KernelState) -> None:
        found = find_lan_address(self._config, host, self.last_found)
        self.last_found = found or self.last_found
        self._found_device = found.device if found else None
        cidrs = sorted(each.cidr for each in host.addresses if each.device == self._found_device)
        on_lan = [each for each in map(ip_interface, cidrs) if each.network.num_addresses > 1]
        self.interface_addresses = self.last_found.address, *(str(each.ip) for each in on_lan)
        self._subnets = frozenset(str(each.network) for each in on_lan if not each.is_link_local)

    def follow(self) -> None:
        """Probe from the address that was last found, start a pass if it is new, and save its interface."""
        address, device = self.last_found
        if address != self.address:
            self._runtime.log("LAN address changed", address=address, before=self.address, device=device)
            self.address = address
            self.probe.set_source(address)
            self._runtime.wake.set()
        state = self._persisted.state
        if device != state.lan_device and state.base.tunnels:
            self._persisted.save_async(replace(state, lan_device=device))

    def has_address(self) -> bool:
        """Return whether `address` was on an interface when the host was last read."""
        return self._found_device is not None

    def device(self) -> str | None:
        """Return the configured or detected interface of the LAN, if any."""
        return self._config.interface or self._found_device

    def subnets(self) -> frozenset[str]:
        """Return the subnets of `interface_addresses`, without the link-local ones."""
        return self._subnets

    def own_addresses(self) -> tuple[str, ...]:
        """Return the host's addresses on all interfaces; none before the first check."""
        return tuple(self._own_addresses)

    def targets(self) -> set[str]:
        """Return the LAN addresses to probe: the configured targets and peers.

        This host's own are left out: one would always reply, even if another gateway claims it.
        """
        return {*self._config.targets, *self._persisted.state.base.lan_peers} - {self.address} - self._own_addresses

    def silent_targets(self) -> tuple[str, ...]:
        """Return the probed LAN addresses if none of them answers."""
        is_silent = self.probe.has_result() and not self.probe.reached()
        return tuple(sorted(self.targets())) if is_silent else ()


class LanAddress(NamedTuple):
    """An address of this host, and its interface."""

    address: str
    device: str


def find_lan_address(lan: Lan, host: KernelState, last: LanAddress) -> LanAddress | None:
    """Return `lan.address` if the host has it, or else its successor; None if there is neither.

    The successor is an address in the same subnet, or else on the interface that last had one (`last`). Host prefixes,
    such as session addresses, and the link-local addresses of a failed DHCP request never succeed it.
    """
    configured, device = ip_address(lan.address), lan.interface or last.device
    ranked, ours = [], {link.name for link in host.links if link.ours}
    for each in (address for address in host.addresses if address.device not in ours):
        own = ip_interface(each.cidr)
        if own.ip == configured:
            return LanAddress(lan.address, each.device)
        usable = own.version == configured.version and own.network.num_addresses > 1 and not own.ip.is_link_local
        same_subnet = configured in own.network and lan.interface in (None, each.device)
        if usable and (same_subnet or each.device == device):
            ranked.append((str(own.ip) != last.address, not same_subnet, LanAddress(str(own.ip), each.device)))
    return min(ranked)[-1] if ranked else None


def refuse_lan_hosts(pool: NodePool, addresses: Iterable[str]) -> None:
    """Raise ValueError if the pool contains one of these LAN addresses, whose packets would be sent to the edge."""
    for address in addresses:
        if any(intersects(span(address), span(prefix)) for prefix in pool.prefixes):
            raise ValueError(f"the pool contains {address}, which is in use on the gateway's LAN: change its addresses")
