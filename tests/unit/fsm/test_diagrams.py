"""The diagrams are generated from the transition table, and those in docs/ are up to date."""

from pathlib import Path
from xml.etree import ElementTree

import pytest

from docs.generate_diagrams import POOL_LAYOUT, Layout, generated, svg
from fsm.diagram import dot, markdown_table, mermaid
from fsm.pool.states import STATES
from fsm.pool.table import POOL, ROWS


@pytest.mark.parametrize("path", generated(), ids=lambda p: p.name)
def test_generated_diagrams_in_docs_are_up_to_date(path: Path) -> None:
    """Byte for byte; `make docs` (or docs/generate_diagrams.py) renews them."""
    assert path.read_bytes() == generated()[path].encode(), f"{path.name} is stale: run docs/generate_diagrams.py"


def test_mermaid_diagram_has_exactly_the_tables_transitions() -> None:
    lines = mermaid(POOL).splitlines()
    assert lines[:2] == ["stateDiagram-v2", "    [*] --> Pending"]
    drawn = set()
    for line in lines[2:]:
        way, _, events = line.partition(": ")
        source, _, dest = way.strip().partition(" --> ")
        drawn |= {(event, source, dest) for event in events.split(" / ")}
    assert drawn == {(str(r.event), str(s), str(r.dest)) for r in ROWS for s in r.sources}


@pytest.mark.parametrize("state", [s.name for s in STATES])
def test_diagrams_highlight_the_given_state(state: str) -> None:
    assert mermaid(POOL, [state]).endswith(f"    class {state} here\n")
    marked = [line for line in dot(POOL, [state]).splitlines() if "#ffd54d" in line]
    assert len(marked) == 1 and marked[0].strip().startswith(f"{state} [")
    assert svg(POOL, POOL_LAYOUT, [state]).count("#ffd54d") == 1


def test_state_machine_markdown_table_explains_every_state_and_transition() -> None:
    text = markdown_table(POOL)
    for row in POOL.rows:
        assert row.reason in text
    for ignore in POOL.ignores:
        assert ignore.reason in text
    for state in POOL.states.values():
        assert f"| `{state.name}` | {state.description} |" in text


def test_markdown_table_says_who_gets_the_route_and_who_announces() -> None:
    lines = markdown_table(POOL).splitlines()
    assert "| state | meaning | netlink: route to | BIRD: announced by | session addresses on | deadline |" in lines
    (draining,) = (line for line in lines if line.startswith("| `Draining` |"))
    assert draining.endswith("| owner, then target | owner and target | owner | 10 s |")


def test_state_diagram_svg_is_valid_xml_with_every_state_and_event() -> None:
    root = ElementTree.fromstring(svg(POOL, POOL_LAYOUT))
    words = {element.text for element in root.iter("{http://www.w3.org/2000/svg}text")}
    assert {str(s.name) for s in STATES} | {str(r.event) for r in ROWS} <= words


def test_svg_rejects_a_state_missing_from_the_layout() -> None:
    with pytest.raises(KeyError):
        svg(POOL, Layout(10, 10, {}, (0, 0)))
