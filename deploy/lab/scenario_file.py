"""Parses and validates scenario files: a sequence of steps and the expected results.

A file is one YAML mapping: `scenario` (its name), `description` (a description), `steps` and `expect`. A step has one
verb:

| verb | more fields | action |
|---|---|---|
| `fault: NAME` | `on`, `value` | inject a fault |
| `heal: NAME` | `on`, `value` | undo a fault of an earlier step |
| `pause_ms: N` | | wait |
| `move: HOST` | | request a planned move to that gateway |
| `settled: HOST` | `with_standby`, `within_s` | wait until the pool is served there (`any`: anywhere) |
| `repeat: N` | `steps` | run the nested steps N times |

`on` is a host or a role. `active` and `standby` are resolved at the start, `leader` and `etcd-leader` when the fault is
injected. `heal` applies to the host on which the fault was injected.

The optional `network` is the name of a preset, or a mapping with `preset` and fields of `conditions.Conditions`.
`health_check: true` gives the pool a TCP health check.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bgplb_lab import standard
from bgplb_lab.conditions import RANGES, SWITCHES, Conditions, Preset
from bgplb_lab.errors import BadInput
from bgplb_lab.faults.catalog import FAULTS, Fault
from bgplb_lab.topology import Role, Topology

from orchestrator.config.problems import type_hint
from orchestrator.config.yaml_text import YamlError, documents

LIBRARY = Path(__file__).parent / "scenarios"
ROLES = {
    "active": Role.GATEWAY,
    "standby": Role.GATEWAY,
    "leader": Role.ORCHESTRATOR,
    "etcd-leader": Role.ETCD,
}
"""Role names that `on` accepts, and the kind of host that each refers to."""
FIELDS = {
    "fault": ("on", "value"),
    "heal": ("on", "value"),
    "pause_ms": (),
    "move": (),
    "settled": ("with_standby", "within_s"),
    "repeat": ("steps",),
}
MAX_PAUSE_MS = 600_000
MAX_WAIT_S = 120
MAX_STEPS = 500
EXPECT_FIELDS = (
    "owner",
    "moves",
    "moves_max",
    "executed",
    "lost_max",
    "outage_per_floor_max",
    "outage_per_detection_max",
    "outage_s_max",
    "outage_s_min",
    "broken_max",
)


@dataclass(frozen=True)
class Step:
    """One scenario step. `path` is its path in the file, for messages. Unused fields keep their defaults."""

    path: str
    verb: str
    fault: str = ""
    on: str = ""
    value: str | None = None
    pause_ms: int = 0
    within_s: int = 20
    with_standby: bool = False


@dataclass(frozen=True)
class Expect:
    """A scenario's expected results; a field that is None is not checked.

    `moves`: changes of owner in the history. `executed`: those that the edge carried out without the leader.
    `lost_max`: lost probes in the whole run. `outage_per_floor_max`: the longest outage divided by BFD's measured
    detection time. `outage_per_detection_max`: divided by BFD's configured detection time, for faults that leave
    sessions up. `outage_s_max`: a coarse bound for faults that the edge cannot handle alone. `outage_s_min`: proof that
    a fault did cut traffic. `broken_max`: broken transfers of the fault `saturate`.
    """

    owner: str | None = None
    moves: int | None = None
    moves_max: int | None = None
    executed: int | None = None
    lost_max: int | None = None
    outage_per_floor_max: float | None = None
    outage_per_detection_max: float | None = None
    outage_s_max: float | None = None
    outage_s_min: float | None = None
    broken_max: int | None = None


@dataclass(frozen=True)
class Scenario:
    """A validated scenario, with `repeat` steps expanded."""

    name: str
    description: str
    steps: tuple[Step, ...]
    expect: Expect
    options: standard.Options = standard.DEFAULT_OPTIONS
    """Options for the lab that the scenario runs in."""


class ScenarioParser:
    """Validates a YAML document and builds a Script. Errors name file, field, value and what is allowed."""

    def __init__(self, file: str, topology: Topology) -> None:
        self.file, self.topology = file, topology
        self.gateways = ("active", "standby", *topology.gateways)
        self.active_faults: list[tuple[str, str, str | None]] = []
        """Faults that the steps so far have injected and not healed."""

    def error(self, field: str, value: object, allowed: str) -> BadInput:
        """Build the error for an invalid value."""
        return BadInput(f"{self.file}: {field}: {value!r} is invalid; allowed: {allowed}")

    def mapping(self, field: str, value: object, fields: Sequence[str]) -> Mapping[str, Any]:
        """Return `value` if it is a mapping with no keys other than `fields`; otherwise raise BadInput."""
        if not isinstance(value, dict):
            raise self.error(field, value, f"a mapping with {', '.join(fields)}")
        for key in value:
            if key not in fields:
                raise self.error(field, key, ", ".join(fields))
        return value

    def choice(self, field: str, value: object, choices: Sequence[str]) -> str:
        """Return `value` if it is one of `choices`; otherwise raise BadInput naming `field`."""
        if not isinstance(value, str) or value not in choices:
            raise self.error(field, value, ", ".join(choices))
        return value

    def text(self, field: str, value: object) -> str:
        """Return `value` stripped if it is a non-blank string; otherwise raise BadInput naming `field`."""
        if not isinstance(value, str) or not value.strip():
            raise self.error(field, value, "a non-empty string")
        return value.strip()

    def integer(self, field: str, value: object, low: int, high: int) -> int:
        """Return `value` if it is an integer from `low` to `high`; otherwise raise BadInput naming `field`."""
        if not isinstance(value, int) or isinstance(value, bool) or not low <= value <= high:
            raise self.error(field, value, f"a whole number from {low} to {high}" + type_hint("int_type", value))
        return value

    def boolean(self, field: str, value: object) -> bool:
        """Return `value` if it is a boolean; otherwise raise BadInput naming `field`."""
        if not isinstance(value, bool):
            raise self.error(
                field, value, "true, false" + (type_hint("bool_type", value) if value in ("true", "false") else "")
            )
        return value

    def number(self, field: str, value: object) -> float:
        """Return `value` as a float if it is a positive number; otherwise raise BadInput naming `field`."""
        if not isinstance(value, int | float) or isinstance(value, bool) or value <= 0:
            raise self.error(field, value, "a number above 0" + type_hint("float_type", value))
        return float(value)

    def scenario(self, document: object) -> Scenario:
        """Parse the top-level document."""
        top = self.mapping("the file", document, ("scenario", "teaches", "steps", "expect", "network", "health_check"))
        name, description = self.text("scenario", top.get("scenario")), self.text("teaches", top.get("teaches"))
        options = standard.Options(
            network=self.network(top.get("network", {})),
            health_check=self.boolean("health_check", top.get("health_check", False)),
        )
        if options != standard.DEFAULT_OPTIONS:
            self.topology = standard.topology(options)
        steps = tuple(self.steps("steps", top.get("steps")))
        return Scenario(name, description, steps, self.expect(top.get("expect")), options)

    def network(self, value: object) -> Conditions:
        """Parse `network`: a preset's name or a mapping."""
        if isinstance(value, str):
            return Preset(self.choice("network", value, tuple(Preset))).conditions
        fields = dict(self.mapping("network", value, ("preset", *RANGES, *SWITCHES)))
        preset = Preset(self.choice("network.preset", fields.pop("preset", Preset.IDEAL), tuple(Preset)))
        for key, raw in fields.items():
            if key in RANGES:
                self.integer(f"network.{key}", raw, *RANGES[key])
            else:
                self.boolean(f"network.{key}", raw)
        try:
            return preset.conditions.override(fields)
        except ValueError as problem:
            raise self.error("network", value, str(problem)) from problem

    def expect(self, value: object) -> Expect:
        """Validate and return a scenario file's expected results (`expect`); raises BadInput if empty or invalid."""
        fields = self.mapping("expect", value, EXPECT_FIELDS)
        if not fields:
            raise self.error("expect", value, f"at least one of {', '.join(EXPECT_FIELDS)}")
        values: dict[str, Any] = {}
        for key, raw in fields.items():
            field = f"expect.{key}"
            if key == "owner":
                values[key] = self.choice(field, raw, self.gateways)
            elif key.startswith("outage"):
                values[key] = self.number(field, raw)
            else:
                values[key] = self.integer(field, raw, 0, 1_000_000)
        return Expect(**values)

    def steps(self, field: str, value: object) -> Iterator[Step]:
        """Parse a list of steps, expanding `repeat`."""
        if not isinstance(value, list) or not value:
            raise self.error(field, value, "a list of steps")
        count = 0
        for number, item in enumerate(value):
            for step in self.step(f"{field}[{number}]", item):
                count += 1
                if count > MAX_STEPS:
                    raise self.error(field, f"more than {MAX_STEPS} steps", f"{MAX_STEPS} steps at most")
                yield step

    def step(self, field: str, item: object) -> Iterator[Step]:
        """Parse one list item into a step, or into several for `repeat`."""
        verbs = [key for key in item if key in FIELDS] if isinstance(item, dict) else []
        if len(verbs) != 1:
            raise self.error(field, item, f"a mapping with one of {', '.join(FIELDS)}")
        verb = verbs[0]
        fields = self.mapping(field, item, (verb, *FIELDS[verb]))
        path = f"{field}.{verb}"
        if verb == "repeat":
            for _ in range(self.integer(path, fields[verb], 1, 100)):
                yield from self.steps(f"{field}.steps", fields.get("steps"))
        elif verb == "pause_ms":
            yield Step(path, verb, pause_ms=self.integer(path, fields[verb], 0, MAX_PAUSE_MS))
        elif verb == "move":
            yield Step(path, verb, on=self.choice(path, fields[verb], self.gateways))
        elif verb == "settled":
            yield self.settled(field, path, fields)
        else:
            yield self.fault(field, verb, fields)

    def settled(self, field: str, where: str, entries: Mapping[str, Any]) -> Step:
        """Parse a `settled` step."""
        with_standby = self.boolean(f"{field}.with_standby", entries.get("with_standby", False))
        timeout_s = self.integer(f"{field}.within_s", entries.get("within_s", 20), 1, MAX_WAIT_S)
        on = self.choice(where, entries["settled"], ("any", *self.gateways))
        return Step(where, "settled", on=on, within_s=timeout_s, with_standby=with_standby)

    def fault(self, field: str, verb: str, entries: Mapping[str, Any]) -> Step:
        """Parse a `fault` or `heal` step. A `heal` must match an earlier fault."""
        fault = FAULTS[self.choice(f"{field}.{verb}", entries[verb], tuple(FAULTS))]
        if not fault.is_supported_by(self.topology):
            raise self.error(f"{field}.{verb}", fault.name, f"this fault only in {fault.needs}")
        on = self.choice(f"{field}.on", entries.get("on", "all"), valid_targets(fault, self.topology))
        value = entries.get("value")
        text = None if value is None else str(value)
        if fault.value is None and text is not None:
            raise self.error(f"{field}.value", value, f"none: {fault.name} takes no value")
        if fault.value is not None and (text is None or not fault.value.accepts(text, self.topology)):
            raise self.error(f"{field}.value", value, fault.value.allowed(self.topology))
        key = (fault.name, on, text)
        if verb == "fault" and fault.is_persistent:
            if key in self.active_faults:
                raise self.error(f"{field}.fault", fault.name, "a fault that is not already active: heal it first")
            self.active_faults.append(key)
        if verb == "heal":
            if key not in self.active_faults:
                active = (
                    ", ".join(f"{name} on {node}" for name, node, _ in self.active_faults) or "none: no fault is active"
                )
                raise self.error(f"{field}.heal", f"{fault.name} on {on}", active)
            self.active_faults.remove(key)
        return Step(f"{field}.{verb}", verb, fault.name, on, text)


def valid_targets(fault: Fault, topology: Topology) -> tuple[str, ...]:
    """Return the roles and host names on which a scenario step may inject this fault."""
    return (*(name for name, role in ROLES.items() if role in fault.roles), *fault.targets(topology))


def find(name: str) -> Path:
    """Resolve a path or the name of a built-in scenario; raises BadInput listing the built-in ones."""
    path = Path(name)
    if path.is_file():
        return path
    built_in = {entry.stem: entry for entry in sorted(LIBRARY.glob("*.yaml"))}
    if name in built_in:
        return built_in[name]
    raise BadInput(f"{name}: no such file, and not in the library; allowed: a file, or {', '.join(built_in)}")


def load(path: Path, topology: Topology) -> Scenario:
    """Read a scenario and validate it against `topology`; raises BadInput."""
    try:
        parsed = documents(path.read_bytes(), yes_no=False)
    except OSError as error:
        raise BadInput(f"{path}: can't be read: {error}") from error
    except YamlError as error:
        raise BadInput(f"{path}: {error}") from error
    if len(parsed) > 1:
        raise BadInput(f"{path}: line {parsed[1].line}: a second document; one is allowed")
    return ScenarioParser(str(path), topology).scenario(parsed[0].value if parsed else None)
