"""The README's failover is one that the pool's table makes, and the code tour names code that exists."""

import ast
import re

from fsm.pool.core import handle
from fsm.pool.desired import announcers, routed_gateway
from fsm.pool.events import Event, PoolEvent
from fsm.records import PoolRecord
from fsm.types import Instant, PoolState
from tests.support.repository.pages import REPOSITORY, read_page

FAILOVER = (
    PoolEvent.OWNER_UNFIT,
    PoolEvent.OLD_PATH_REMOVED,
    PoolEvent.NEW_PATH_INSTALLED,
    PoolEvent.TARGET_PREPARED,
    PoolEvent.ANNOUNCED,
)
STATE_ROW = re.compile(r"^\| `(\w+)` \| .+ \| (.+) \| (.+) \|$", re.MULTILINE)
TOUR_STOP = re.compile(r"- `([\w.]+)` in \[(.+)\]\(\2\)")


def test_readme_shows_the_states_of_a_failover_with_their_route_and_announcers() -> None:
    records = [PoolRecord("web", PoolState.ACTIVE_HEALTHY, owner="gw-a", epoch=1)]
    for name in FAILOVER:
        event = Event(name, "a power cut", target="gw-b")
        records.append(handle(records[-1], event, Instant(0.0, 0), records[-1].epoch).record)
    expected = [(record.state, routed_gateway(record), " and ".join(sorted(announcers(record)))) for record in records]
    assert STATE_ROW.findall(read_page("README.md").section("The state machine").text) == expected


def defined_names(path: str) -> set[str]:
    """The functions and constants of a file, and its methods as CLASS.METHOD."""
    names: set[str] = set()
    functions = ast.FunctionDef | ast.AsyncFunctionDef
    for node in ast.parse((REPOSITORY / path).read_text(encoding="utf-8")).body:
        match node:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                names.add(name)
            case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
                names.add(name)
            case ast.ClassDef(name=name, body=body):
                names |= {f"{name}.{member.name}" for member in body if isinstance(member, functions)}
    return names


def test_each_stop_of_the_code_tour_is_defined_in_the_file_that_it_links_to() -> None:
    tour = read_page("CONTRIBUTING.md").section("Code tour").text
    stops = re.findall(r"^ +(- .+)$", tour, re.MULTILINE)
    assert stops
    for stop in stops:
        match = TOUR_STOP.fullmatch(stop)
        assert match, f"not a name and a file: {stop}"
        name, path = match.groups()
        assert name in defined_names(path), stop
