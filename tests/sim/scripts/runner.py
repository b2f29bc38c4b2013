"""Runs golden scripts: commands to a model world, each followed by the core's expected output.

A file is a sequence of blocks: one or more commands, a line of four dashes, the expected output, an empty line.
Commands: `world`, `gateway NAME FAULT`, `edge NAME FAULT [GATEWAY]`, `reconcile`, `run-agents [AGENT ...]`,
`execute-plans [EDGE ...]`, `run SECONDS`, `tick SECONDS`, `hold REASON`, `release`, `addresses PREFIX ...`,
`fence-prefix PREFIX` (for a deleted pool, at the newest epoch),
`delete`, `move TARGET REASON`, `leader NAME`, `status`, `connect COUNT` (through the owner, at each edge),
`close GATEWAY COUNT` (of a former owner), `limit SECONDS` (of former owners), `end-connections`,
`endpoints SERVICE [GATEWAY[:starting|:terminating] ...]` (of a Local Service), `mixed` (other Services too), `manual`.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from fsm.keys import CounterKey, HistoryKey, MachineKey
from fsm.pool.desired import AgentId
from fsm.pool.effects import Write
from fsm.pool.events import Event, PoolEvent
from fsm.pool.finishing import end_on_request
from fsm.records import EdgePool, NodePool, PoolRecord
from fsm.records.cluster import LocalService, PoolServices
from tests.support.fsm.world import POOL, ModelWorld

SEPARATOR = "----"


@dataclass(frozen=True, slots=True)
class Block:
    """Commands and their expected output. `comment` is kept when a file is rewritten."""

    comment: str
    commands: tuple[str, ...]
    expected: str


def read(path: Path) -> Iterator[Block]:
    """The blocks of a file. Raises ValueError for one without its separator."""
    for number, text in enumerate(path.read_text(encoding="utf-8").strip().split("\n\n"), start=1):
        lines = text.splitlines()
        comment = "".join(f"{line}\n" for line in lines if line.startswith("#"))
        lines = [line for line in lines if not line.startswith("#")]
        if SEPARATOR not in lines:
            if lines:
                raise ValueError(f"{path.name}: block {number} has no line {SEPARATOR}")
            yield Block(comment, (), "")
            continue
        at = lines.index(SEPARATOR)
        yield Block(comment, tuple(lines[:at]), "".join(f"{line}\n" for line in lines[at + 1 :]))


def format_block(block: Block, output: str) -> str:
    """The block as a file holds it, with that output."""
    if not block.commands:
        return block.comment
    return block.comment + "".join(f"{c}\n" for c in block.commands) + f"{SEPARATOR}\n{output}"


class ScriptRunner:
    """Runs one script. Each command returns its output lines."""

    def __init__(self) -> None:
        self._world = ModelWorld()
        self._last_desired: dict[AgentId, EdgePool | NodePool] = {}
        self._seen = 0
        self._verbs: dict[str, Callable[[list[str]], list[str]]] = {
            "world": self._new_world,
            "gateway": self._gateway,
            "edge": self._edge,
            "reconcile": self._reconcile,
            "run-agents": self._run_agents,
            "execute-plans": self._execute_plans,
            "run": self._run,
            "tick": self._tick,
            "hold": self._hold,
            "release": self._release,
            "addresses": self._addresses,
            "fence-prefix": self._fence_prefix,
            "endpoints": self._endpoints,
            "mixed": self._mixed,
            "manual": self._manual,
            "delete": self._delete,
            "move": self._move,
            "leader": self._leader,
            "status": self._status,
            "connect": self._connect,
            "close": self._close,
            "limit": self._limit,
            "end-connections": self._end_connections,
        }

    def execute(self, command: str) -> list[str]:
        """Execute one command. Raises ValueError if it is unknown."""
        verb, *words = command.split()
        if verb not in self._verbs:
            raise ValueError(f"no command {verb!r}; there are: {', '.join(sorted(self._verbs))}")
        answer = self._verbs[verb](words)
        violations = [f"VIOLATION {text}" for text in self._world.violations()]
        return [*answer, *violations]

    # ---- settings and faults ---------------------------------------------------------------------------------------

    def _new_world(self, words: list[str]) -> list[str]:
        """world [gateways=A,B] [edges=E] [slow]: `slow` edges confirm a move in two reports."""
        settings = dict(word.split("=") for word in words if "=" in word)
        gateways = tuple(settings.get("gateways", "gw-a,gw-b").split(","))
        edges = tuple(settings.get("edges", "edge-1").split(","))
        self._world, self._last_desired, self._seen = ModelWorld(gateways, edges), {}, 0
        for edge in self._world.edges.values():
            edge.moves_in_one_step = "slow" not in words
        return []

    def _gateway(self, words: list[str]) -> list[str]:
        name, fault = words
        world = self._world
        simple: dict[str, Callable[[str], None]] = {
            "power-cut": world.power_cut,
            "power-on": world.power_on,
            "bird-kill": world.bird_kill,
            "bird-start": world.bird_start,
            "path-cut": world.path_cut,
            "path-heal": world.path_heal,
            "agent-kill": world.agent_kill,
            "agent-start": world.agent_start,
            "mtu-blackhole": world.drop_large_packets,
            "mtu-heal": lambda gateway: world.drop_large_packets(gateway, False),
            "lossy": world.lossy,
            "lossless": lambda gateway: world.lossy(gateway, False),
            "drain": world.drain,
            "undrain": world.undrain,
        }
        if fault in ("agent-stall", "agent-resume"):
            world.gateways[name].applies_commands = fault == "agent-resume"
        elif fault in simple:
            simple[fault](name)
        else:
            raise ValueError(
                f"no fault {fault!r}; there are: {', '.join(sorted([*simple, 'agent-stall', 'agent-resume']))}"
            )
        return []

    def _edge(self, words: list[str]) -> list[str]:
        name, fault, *gateway = words
        faults: dict[str, Callable[[str], None]] = {"lost": self._world.edge_lost, "back": self._world.edge_back}
        if fault in ("stuck", "unstuck"):
            self._world.edges[name].stuck = fault == "stuck"
        elif fault in ("link-cut", "link-heal"):
            (self._world.link_cut if fault == "link-cut" else self._world.link_heal)(name, gateway[0])
        else:
            faults[fault](name)
        return []

    def _tick(self, words: list[str]) -> list[str]:
        self._world.tick(float(words[0]))
        return []

    def _leader(self, words: list[str]) -> list[str]:
        """A new leader takes over from the stored state."""
        self._world.change_leader(words[0])
        return []

    def _connect(self, words: list[str]) -> list[str]:
        for edge in self._world.edges.values():
            edge.connections[POOL] = edge.connections.get(POOL, 0) + int(words[0])
        return []

    def _close(self, words: list[str]) -> list[str]:
        for edge in self._world.edges.values():
            edge.kept[POOL, words[0]].connections -= int(words[1])
        return []

    def _limit(self, words: list[str]) -> list[str]:
        self._world.group = replace(self._world.group, connection_drain_s=int(words[0]))
        return []

    # ---- requests --------------------------------------------------------------------------------------------------

    def _hold(self, words: list[str]) -> list[str]:
        self._world.hold("hold: " + " ".join(words))
        return []

    def _release(self, _: list[str]) -> list[str]:
        self._world.release()
        return []

    def _addresses(self, words: list[str]) -> list[str]:
        self._world.spec = replace(self._world.spec, addresses=tuple(words))
        return []

    def _endpoints(self, words: list[str]) -> list[str]:
        name, spec = words[0], self._world.spec
        states = dict(word.partition(":")[::2] for word in words[1:])
        gateways = (tuple(g for g in states if states[g] == state) for state in ("", "starting", "terminating"))
        services = spec.services or PoolServices()
        local = {each.name: each for each in services.local} | {name: LocalService(name, "192.0.2.1", *gateways)}
        self._world.spec = replace(spec, services=replace(services, local=tuple(local.values())))
        return []

    def _mixed(self, _: list[str]) -> list[str]:
        spec = self._world.spec
        self._world.spec = replace(spec, services=replace(spec.services or PoolServices(), mixed=True))
        return []

    def _manual(self, _: list[str]) -> list[str]:
        self._world.spec = replace(self._world.spec, manual=True)
        return []

    def _fence_prefix(self, words: list[str]) -> list[str]:
        self._world.fence_prefix_for_other_pool(words[0])
        return []

    def _delete(self, _: list[str]) -> list[str]:
        self._world.delete()
        return []

    def _move(self, words: list[str]) -> list[str]:
        return self._reconcile_with(Event(PoolEvent.MOVE_WANTED, "move: " + " ".join(words[1:]), target=words[0]))

    def _end_connections(self, _: list[str]) -> list[str]:
        return self._reconcile_with(end_on_request(self._world.machine.finishing, self._world.view(), "on request"))

    # ---- steps -----------------------------------------------------------------------------------------------------

    def _reconcile(self, _: list[str]) -> list[str]:
        return self._reconcile_with(None)

    def _reconcile_with(self, first: Event | None) -> list[str]:
        step = self._world.reconcile(first)
        lines = [*self._transitions(), *(text for effect in step.effects if (text := self._effect(effect)))]
        return [*lines, *self._changes()] or ["no change"]

    def _run_agents(self, words: list[str]) -> list[str]:
        self._world.run_agents(*words)
        return []

    def _execute_plans(self, words: list[str]) -> list[str]:
        """execute-plans [EDGE ...]: prints the executed plans, even if the leader has not seen them yet."""
        edges = self._world.edges.values()
        before = {edge.name: len(edge.executed) for edge in edges}
        self._world.execute_plans(*words)
        return [
            f"  {edge.name} executed its plan: route to {edge.routed_to}, epoch {', '.join(map(str, done))}"
            for edge in edges
            if (done := edge.executed[before[edge.name] :])
        ] or ["no change"]

    def _run(self, words: list[str]) -> list[str]:
        """run SECONDS: alternates leader and agents, and prints only the transitions and the final state."""
        self._world.run(float(words[0]))
        self._last_desired = dict(self._world.desired)
        return [*self._transitions(), *self._status([])]

    def _status(self, _: list[str]) -> list[str]:
        world = self._world
        if world.forgotten:
            return ["deleted"]
        record = world.machine
        way = f"{record.owner or '-'}" + (f" -> {record.target}" if record.target else "")
        edges = ", ".join(f"{edge.name} routes to {edge.routed_to or 'none'}" for edge in world.edges.values())
        announcing = ", ".join(g.name for g in world.gateways.values() if g.announcing) or "none"
        conditions = ", ".join(c.type for c in record.conditions) or "none"
        return [
            f"= {record.state} {way} epoch {record.epoch} standby {record.standby or '-'}; conditions: {conditions}",
            f"  {edges}; announcing: {announcing}",
        ]

    # ---- output ----------------------------------------------------------------------------------------------------

    def _transitions(self) -> list[str]:
        new, self._seen = self._world.history[self._seen :], len(self._world.history)
        return [
            f"{e.from_state} -> {e.to_state} by {e.event} ({e.cause}): {e.owner or '-'}"
            f"{f' -> {e.target}' if e.target else ''} epoch {e.epoch}"
            for e in new
        ]

    def _changes(self) -> list[str]:
        """The changes in desired state since the last call."""
        before, now = self._last_desired, self._world.desired
        self._last_desired = dict(now)
        lines = [f"  {key[1]}: {_format_command(value)}" for key, value in now.items() if before.get(key) != value]
        return [*lines, *(f"  {key[1]}: dropped" for key in before if key not in now)]

    def _effect(self, effect: Write) -> str:
        match effect:
            case Write(CounterKey(), epoch):
                return f"  allocate epoch {epoch}"
            case Write(MachineKey(), None):
                return f"  delete {POOL}"
            case Write(MachineKey(), PoolRecord() as record):
                left_s = None if record.deadline_s is None else record.deadline_s - self._world.now_s
                return f"  save {POOL}" + ("" if left_s is None else f", {left_s:g} s until its deadline")
            case Write(HistoryKey()):
                return ""
            case _:
                raise AssertionError(f"a step of the core has no effect {effect}")


def _format_command(value: EdgePool | NodePool) -> str:
    if isinstance(value, NodePool):
        return f"{'announce' if value.announce else 'withdraw'}, epoch {value.epoch}"
    if value.deleted:
        return f"remove, epoch {value.epoch}"
    planned = ", planned" if value.planned else ""
    plan = "".join(f", plan {plan.target} at epoch {plan.epoch}" for plan in value.plan)
    former = "".join(f", former owner {each.gateway}" for each in value.former)
    return f"route to {value.owner}, epoch {value.epoch}{planned}, {' '.join(value.prefixes)}{plan}{former}"


def run_script(blocks: list[Block]) -> Iterator[tuple[Block, str]]:
    """Yield each block with its actual output."""
    runner = ScriptRunner()
    for block in blocks:
        lines = [line for command in block.commands for line in runner.execute(command)]
        yield block, "".join(f"{line}\n" for line in lines)
