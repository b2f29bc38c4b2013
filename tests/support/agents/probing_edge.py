"""An edge that probes the services of its pools."""

import asyncio
from types import SimpleNamespace as Stub

import pytest

from fsm.records import EdgePool
from orchestrator.edge import service_probes
from tests.support.etcd.clocks import VirtualClock

PREFIXES = "192.0.2.0/26", "2001:db8::/64"


class Edge:
    """`answers(address, port)` is True, False for silence, or an error. `clients` are being answered right now."""

    def __init__(self):
        self.clock, self.commands, self.results, self.sent, self.changes = VirtualClock(), {}, {}, [], []
        self.answers, self.clients, self.reliable, self._answered_s = lambda *_: True, (), True, {}
        ends = {"edge_ipv4": "10.77.0.0", "edge_ipv6": "fd77::", "slot": 0, "edge_index": 0}
        tunnels = [Stub(name=name, device=f"to-{name}", **ends) for name in ("gw-a", "gw-b")]
        self.controller = Stub(
            runtime=self,
            reporter=Stub(report_pools=self.report),
            state=Stub(fence=Stub(pools=self.commands), base=Stub(tunnels=tunnels)),
            tunnels=Stub(links={each.name: each for each in tunnels}),
            failovers=Stub(running=()),
            health=Stub(is_reliable=lambda *_: self.reliable),
        )
        self.probes = service_probes.ServiceProbes(self.controller)

    def command(self, *targets, owner="gw-a", pool="web"):
        self.commands[pool] = EdgePool(PREFIXES, owner, 1, service_targets=targets)
        self.report([pool])

    def report(self, pools):
        for pool in pools:
            result = self.results[pool] = self.probes.result(pool, self.commands[pool])
            self.changes.append(result and result.outcome)

    async def handshake(self, address, port, timeout_s, *, source, device):
        self.sent.append((address, port, source[0], device))
        if not (answer := self.answers(address, port)):
            await self.clock.sleep(timeout_s)
            raise TimeoutError
        if answer is not True:
            raise answer

    async def client_ages(self, _):
        self._answered_s |= dict.fromkeys(self.clients, self.clock.now())
        return {address: self.clock.now() - time_s for address, time_s in self._answered_s.items()}

    def silence(self):
        self.answers = lambda *_: False

    async def after(self, seconds):
        self.sent.clear()
        await self.clock.advance(seconds)
        return self.changes[-1]


@pytest.fixture
async def edge(monkeypatch):
    made = Edge()
    monkeypatch.setattr(service_probes, "handshake", made.handshake)
    monkeypatch.setattr(service_probes, "wait_for_event", lambda *_: made.clock.sleep(0.25))
    monkeypatch.setattr(asyncio, "to_thread", made.client_ages)
    task = asyncio.create_task(made.probes.run())
    yield made
    assert task.cancel(), task.exception()
    await asyncio.wait([task])
