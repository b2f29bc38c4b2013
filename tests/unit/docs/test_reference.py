"""The generated pages are fresh and complete, and the manifests in examples are accepted."""

import re
from pathlib import Path
from typing import Any

import pytest
import typer.main

from fsm.egress.table import POLICY
from fsm.pool.table import POOL
from fsm.table import Table
from orchestrator.cli.main import app
from orchestrator.manifests.loader import read_intent
from tests.support.repository.pages import REPOSITORY, Page, pages, read_page
from tests.support.repository.sources import load_script

SCRIPTS = sorted((REPOSITORY / "docs").glob("generate_*.py"))
WRITTEN_BY_JOIN = b"""
apiVersion: networking.example.net/v1alpha1
kind: EdgeGateway
metadata: {name: default}
spec: {edges: [{name: edge-1, endpoint: 203.0.113.10, asn: 64512}], gateways: [gw-a, gw-b], gatewayASN: 64513}
"""


def generated() -> dict[Path, str]:
    """Every generated page with the text that it must have."""
    found: dict[Path, str] = {}
    for script in SCRIPTS:
        found |= load_script(script).generated()
    return found


@pytest.mark.parametrize(("path", "text"), generated().items(), ids=lambda value: getattr(value, "name", ""))
def test_generated_docs_pages_are_up_to_date(path: Path, text: str) -> None:
    assert path.read_text(encoding="utf-8") == text, f"{path.name} is stale: `make docs` renews it"


@pytest.mark.parametrize("page", [page for page in pages() if page.blocks("yaml")], ids=lambda page: page.name)
def test_manifests_in_examples_are_accepted(page: Page) -> None:
    foreign = {"kind: HelmChartConfig", "kind: NetworkPolicy", "kind: NetworkRuleConfig"}
    manifests = [body for body in page.blocks("yaml") if "apiVersion" in body and foreign.isdisjoint(body.splitlines())]
    for body in manifests:
        files = {"example.yaml": body.encode()}
        if ("gatewayRef: default" in body or "kind: AddressList" in body) and "kind: EdgeGateway" not in body:
            files["gateways.yaml"] = WRITTEN_BY_JOIN
        assert [str(problem) for problem in read_intent(files, "folder").problems] == []


def test_reference_marks_only_existing_fields_as_unused() -> None:
    module = load_script(REPOSITORY / "docs" / "generate_reference.py")
    page = module.manifests()
    for field, note in module.WITHOUT_KUBERNETES.items():
        assert any(row.startswith(f"| `{field}") and f"*{note}.*" in row for row in page.splitlines()), field
    assert [field for field in module.WITHOUT_KUBERNETES if f"| `{field}" not in page] == []


@pytest.mark.parametrize("table", [POOL, POLICY], ids=lambda table: table.name)
def test_merged_rows_expand_to_the_transition_table_in_match_order(table: Table[Any]) -> None:
    text = read_page(f"docs/reference/{table.name}-table.md").section("Rows").text
    rows = [line[2:-2].replace("`", "").split(" | ") for line in text.splitlines() if line.startswith("| `")]
    for state in table.states:
        shown = [
            (event, state if dest == "no change" else dest, reason)
            for event, sources, dest, _, _, reason in rows
            if (state in re.findall(r"\w+", sources)) != sources.startswith("all")
        ]
        assert shown == [(row.event, row.dest, row.reason) for row in table.rows if state in row.sources]


def test_command_reference_names_each_option_and_has_its_help() -> None:
    page = read_page("docs/reference/cli.md").text
    sections = dict(re.findall(r"^## ([^\n]+)\n\n```\n(.*?)^```$", page, re.MULTILINE | re.DOTALL))
    common = sections.pop("Common options")
    root = typer.main.get_command(app)
    context = type(root).context_class(root)
    for path, text in sections.items():
        command: Any = root
        for word in path.split()[1:]:
            command = command.get_command(context, word)
        referred = "".join(sections[other] for other in re.findall(r"Options as in '(.+)':", text))
        described = "".join((text + common + referred).split())
        for param in command.params:
            if param.param_type_name == "option" and not param.hidden:
                assert max(param.opts, key=len) in text, path
                assert "".join(param.help.split()) in described, path
