"""A node agent with in-memory fakes of all its dependencies."""

from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from dataplane.model import Address, Link
from dataplane.probe.responder import ProbeNamespace
from fsm.records import NodePool, NodePoolReport, NodeReport, Precondition, TunnelConfig
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.gateway.controller import GatewayPoolController
from orchestrator.gateway.state import NodeState
from orchestrator.process.state_file import load, save
from tests.support.agents.fakes import KEYS, Event, Netlink, change, make_tunnel_config
from tests.support.agents.world import AgentWorld
from tests.support.waiting import eventually

TUNNEL_CONFIG_KEY = KEYS.desired("node", "gw-a", "group", "group")


@dataclass
class FakeLanProbe:
    """A LAN probe whose results the test sets."""

    answering: set[str] = field(default_factory=set)
    watched: list[str] = field(default_factory=list)
    interval_ms: int = 0
    has_enough_samples: bool = True
    on_change: Callable[[], None] = lambda: None
    is_running: bool = False
    source: str = ""
    doubtful: bool = False

    def set_targets(self, targets: Iterable[str], interval_ms: int) -> None:
        self.watched, self.interval_ms = list(targets), interval_ms

    def set_source(self, source: str) -> None:
        self.source = source

    def reached(self) -> set[str]:
        return self.answering & set(self.watched)

    def has_result(self) -> bool:
        return self.has_enough_samples

    def now(self, *answering: str) -> None:
        """Make only these targets reachable."""
        self.answering = set(answering)
        self.on_change()

    def start(self) -> None:
        self.is_running = True

    def close(self) -> None:
        self.is_running = False


class FakeResponder(ProbeNamespace):
    """A probe responder that has only its host-side interface, and no namespace."""

    async def ensure(self, host: Netlink) -> None:  # type: ignore[override]
        if self.host_link not in host.state.links:
            host.add(links=[self.host_link], addresses=self.host_addresses)

    async def remove(self, host: Netlink) -> None:  # type: ignore[override]
        pass


class NodeWorld(AgentWorld[GatewayPoolController]):
    """A gateway host whose kernel, disk and BIRD survive restarts of its agent."""

    def __init__(self, tmp_path: Path, **settings: Any) -> None:
        super().__init__(tmp_path)
        self.kernel.add(links=[Link("lan0", "veth", 1500)], addresses=[Address("lan0", "10.10.0.11/24")])
        for name in ("all", "lan0"):
            for what in ("rp_filter", "src_valid_mark"):
                self.sysctl(f"net.ipv4.conf.{name}.{what}", "0")
        self.lan_probe = FakeLanProbe()
        self.config = NodeAgentConfig.model_validate(
            {**self._settings("gw-a"), "lan": {"address": "10.10.0.11"}, **settings}
        )

    def sysctl(self, name: str, value: str) -> None:
        state = self.kernel.state
        self.kernel.kernel.state = replace(state, sysctls={**state.sysctls, name: value})

    def _save(self, state: NodeState) -> None:
        save(self.path / "node.json", state)
        self.operations.append(("save", state))

    @asynccontextmanager
    async def running(self, link: bool = True) -> AsyncIterator[GatewayPoolController]:
        """Start an agent from its saved state, and kill it when the block ends."""
        self.agent = GatewayPoolController(
            self._runtime("node", self.config.name),
            config=self.config,
            wireguard=self.wireguard,
            lan_probe=self.lan_probe,  # type: ignore[arg-type]
            responder=FakeResponder(),
            state=load(self.path / "node.json", NodeState, NodeState()),
            save=self._save,
        )
        async with self._run_agent(link):
            yield self.agent

    def deliver(self, *pools: tuple[str, NodePool | None], base: TunnelConfig | None = None) -> None:
        """Deliver one batch of changes from the mirror."""
        self.revision += 1
        changes = [change(TUNNEL_CONFIG_KEY, base, self.revision)] if base is not None else []
        changes += [change(KEYS.desired("node", "gw-a", "pool", n), v, self.revision) for n, v in pools]
        self.agent.runtime.on_desired(tuple(changes))

    def report(self, pool: str = "web") -> NodePoolReport | None:
        found = self.link.published.get(KEYS.observed("node", "gw-a", "pool", pool))
        assert found is None or isinstance(found, NodePoolReport)
        return found

    def agent_report(self) -> NodeReport | None:
        found = self.link.published.get(KEYS.host_report("node", "gw-a"))
        assert found is None or isinstance(found, NodeReport)
        return found

    def failed(self) -> dict[str, str]:
        """The failed preconditions."""
        report = self.agent_report()
        return {p.name: p.detail for p in report.preconditions if not p.ok} if report else {}

    def precondition(self, name: str) -> Precondition | None:
        report = self.agent_report()
        return next((p for p in report.preconditions if p.name == name), None) if report else None

    def announced(self) -> set[str]:
        wanted = self.applier.announced
        return {p.pool for p in wanted.pools if p.announced} if wanted else set()

    def since(self, mark: int, *kinds: str) -> list[Event]:
        return [event for event in self.operations[mark:] if not kinds or event[0] in kinds]


def node_pool(announce: bool, epoch: int, prefixes: tuple[str, ...] = ("192.0.2.0/26",)) -> NodePool:
    return NodePool(prefixes, announce, epoch)


@asynccontextmanager
async def gateway(world: NodeWorld, announce: bool = True) -> AsyncIterator[GatewayPoolController]:
    """A ready agent that has received its tunnel and one pool."""
    async with world.running() as agent:
        world.deliver(("web", node_pool(announce, 1)), base=make_tunnel_config("node", "gw-a", ("192.0.2.0/26",)))
        await eventually(
            lambda: (r := world.agent_report()) is not None and r.ready, f"ready; lacking {world.failed()}"
        )
        await eventually(lambda: world.announced() == ({"web"} if announce else set()), "the announcement")
        await eventually(lambda: (r := world.report()) is not None and r.answers, "the report")
        await agent.persisted.flush()
        yield agent
