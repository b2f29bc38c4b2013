"""Simulated kernel, WireGuard and BIRD: the state that survives an agent restart."""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import lru_cache
from ipaddress import ip_address
from pathlib import Path
from typing import Any

from birdctl.apply import Applied
from birdctl.commands import BfdSession
from birdctl.errors import BirdUnreachable
from birdctl.render import Announcements
from dataplane.diff import AddRoute, Op, ReplaceRoute
from dataplane.model import Address, KernelState, Link, Route
from dataplane.wireguard.port import DeviceState, PeerState, PeerUpdate
from fsm.health import rest
from tests.support.agents import fakes

MAX_TUNNELS = 8


@lru_cache
def _session(address: str, is_slow: bool) -> BfdSession:
    """A session that is up."""
    interval_ms = rest.BFD_INTERVAL_MS if is_slow else 50.0
    return BfdSession(ip_address(address), None, "Up", fakes.SINCE, interval_ms, 3 * interval_ms)


class Kernel(fakes.Netlink):
    """A kernel that delays each change by `pause()` and reports route writes to `routed`."""

    def __init__(self, lan: str, pause: Callable[[], float], routed: Callable[[Sequence[Route]], None]) -> None:
        super().__init__([])
        self._pause, self._routed = pause, routed
        self.on_applied: Callable[[Op], None] = lambda op: None
        self.nft, self.sysctls = fakes.FakeNft(self), fakes.FakeSysctls(self)  # type: ignore[assignment]
        devices = [f"bgplb-{kind}{number}" for kind in "ge" for number in range(MAX_TUNNELS)]
        sysctls = {"net.ipv4.ip_forward": "0"}
        for device in (*devices, "all", "lan0", "bgplb-p0"):
            sysctls |= {f"net.ipv4.conf.{device}.rp_filter": "0", f"net.ipv4.conf.{device}.src_valid_mark": "0"}
        self.kernel.state = KernelState(sysctls=sysctls)
        if lan:
            self.add(links=[Link("lan0", "veth", 1500)], addresses=[Address("lan0", f"{lan}/24")])

    async def _before_change(self) -> None:
        if (seconds := self._pause()) > 0:
            await asyncio.sleep(seconds)
        await super()._before_change()

    async def change_routes(self, ops: Iterable[Op]) -> None:
        ops = tuple(ops)
        await super().change_routes(ops)
        written = [op.route for op in ops if isinstance(op, AddRoute | ReplaceRoute)]
        if written:
            self._routed(written)

    async def apply(self, ops: Iterable[Op]) -> None:
        for op in ops:
            await super().apply([op])
            self.on_applied(op)

    def remove_routes(self, routes: Iterable[Route]) -> None:
        """Remove routes behind the agent's back."""
        self.kernel.state = replace(self.state, routes=self.state.routes - frozenset(routes))


class Tunnels(fakes.RecordingWireGuard):
    """WireGuard that shows handshakes with the peers that the simulated network connects it to."""

    def __init__(
        self,
        kernel: Kernel,
        pause: Callable[[], float],
        heard: Callable[[str], float | None],
        changed: Callable[[], None],
    ) -> None:
        super().__init__(kernel.kernel, [])
        self._pause, self._heard, self._changed = pause, heard, changed
        self._links, self._names = frozenset[Link](), set[str]()
        self.on_allowed: Callable[[str, frozenset[str], frozenset[str]], None] = lambda key, before, after: None
        """Called with a peer's key when its AllowedIPs have changed."""

    @property
    def devices(self) -> dict[str, DeviceState]:
        """The devices whose interface exists."""
        links = self._kernel.state.links
        if links is not self._links:
            self._links, self._names = links, {link.name for link in links}
        return {name: state for name, state in self._devices.items() if name in self._names}

    async def ensure_device(
        self, name: str, private_key_file: Path, listen_port: int | None, mtu: int, alias: str
    ) -> None:
        before = self._devices.get(name)
        await super().ensure_device(name, private_key_file, listen_port, mtu, alias)
        if before != self._devices[name]:
            self._changed()

    async def update(self, name: str, peers: Sequence[PeerUpdate]) -> None:
        if (seconds := self._pause()) > 0:
            await asyncio.sleep(seconds)
        before = dict(self._devices[name].peers) if name in self._devices else {}
        await super().update(name, peers)
        for key, peer in self._devices[name].peers.items():
            if key in before and before[key].allowed_ips != peer.allowed_ips:
                self.on_allowed(key, before[key].allowed_ips, peer.allowed_ips)
        self._changed()

    async def read(self, name: str) -> Any:
        state: DeviceState = await super().read(name)
        peers = {}
        for key, peer in state.peers.items():
            now_s = self._heard(key)
            if now_s is not None:
                endpoint = peer.endpoint or "198.51.100.1:4000"
                # One handshake, at time 0: rekeying is not modelled.
                peer = PeerState(peer.allowed_ips, endpoint, 0.0, int(now_s * 1000), peer.tx_bytes, peer.keepalive_s)
            peers[key] = peer
        return DeviceState(state.listen_port, peers, state.public_key)


class Bird(fakes.FakeApplier):
    """BIRD with its files: the applier and the monitor that agents speak to."""

    def __init__(self, number: int, changed: Callable[[], None]) -> None:
        super().__init__([])
        self.number, self._changed = number, changed
        self.alive = True
        self.bfd_up: set[str] = set()
        self.bfd_slow: set[str] = set()

    @property
    def process(self) -> str:
        """The identity of the BIRD process, which changes at each start."""
        return f"bird-{self.number}"

    def stop(self) -> None:
        """Kill BIRD, and keep its files."""
        self.alive, self.failing = False, BirdUnreachable(Path("bird.ctl"), "no BIRD")
        self._changed()

    def start(self, number: int) -> None:
        self.alive, self.failing, self.number = True, None, number
        self.started += 1
        self._changed()

    async def configure(self, text: str) -> Applied:
        before = self.text
        done = await super().configure(text)
        if before != text:
            self._changed()
        return done

    async def announce(self, wanted: Announcements) -> Applied:
        await asyncio.sleep(0.002)
        done = await super().announce(wanted)
        self._changed()
        return done

    async def bfd_sessions(self) -> tuple[BfdSession, ...]:
        await asyncio.sleep(0.0005)
        if self.failing is not None:
            raise self.failing
        return tuple(_session(each, each in self.bfd_slow) for each in sorted(self.bfd_up))

    def announces(self) -> dict[str, str]:
        """Prefixes that it announces, each with its pool."""
        pools = self.announced.pools if self.announced else ()
        return {str(prefix): pool.pool for pool in pools if pool.announced for prefix in pool.prefixes}
