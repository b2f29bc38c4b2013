"""The catalogue has exactly the codes that the product emits, its causes are sound, and other codes are still shown."""

import ast
import re
from functools import cache
from graphlib import TopologicalSorter
from importlib import import_module

import pytest

from docs.generate_problems import causes_of
from fsm.problems import CONDITIONS, FAULTS, NOT_READY, PRECONDITIONS, REASONS, FaultKind, Part, WarningKind
from fsm.types import ANSWERS_ONLY_CLIENTS, INFORMATIONAL_CONDITIONS, UNSERVED_CONDITIONS, NotReady
from orchestrator.doctor.members import check_all_hosts
from orchestrator.status.document import ReasonCode
from orchestrator.status.verdict import with_verdict
from tests.support.cli.documents import condition, edge, fault, gateway, pool, site
from tests.support.repository.sources import sources

PROBLEMS = REASONS | CONDITIONS | FAULTS


@cache
def product():
    return list(sources("fsm", "orchestrator"))


def codes(table):
    return {key.partition("/")[0] for key in table}


def emitted(makers):
    """Yield the codes in the product's calls of `makers`, which maps a callee to the position of that argument."""
    wrappers = {name.rpartition(".")[2] for name in makers}
    for source in (each for each in product() if any(f"{name}(" in each.text for name in makers)):
        passing_on = (x for x in source.nodes if isinstance(x, ast.FunctionDef) and x.name in wrappers)
        parameters = {(node, arg.arg) for x in passing_on for node in ast.walk(x) for arg in x.args.args}
        for call in (node for node in source.nodes if isinstance(node, ast.Call)):
            callee = f".{call.func.attr}" if isinstance(call.func, ast.Attribute) else getattr(call.func, "id", "")
            if callee in makers:
                argument = call.args[makers[callee]]
                if (argument, getattr(argument, "id", "")) not in parameters:
                    yield from values_of(argument, source)


def values_of(node, source):
    if isinstance(node, ast.Constant):
        return [node.value]
    if isinstance(node, ast.IfExp):
        return values_of(node.body, source) + values_of(node.orelse, source)
    name = ast.unparse(node)
    if name.isupper():
        return [getattr(import_module(source.path.removesuffix(".py").replace("/", ".")), name)]
    assigned = re.findall(rf'(?m)^ +{re.escape(name)}(?:, \w+)* = "([\w-]+)"', source.text)
    assert assigned, f"{source.path}:{node.lineno}: use a constant as the code, or list the function as a maker"
    return assigned


@pytest.mark.parametrize(
    ("table", "makers"),
    [
        (CONDITIONS, {"Condition": 0}),
        (PRECONDITIONS, {"Precondition": 0, "matches_desired": 0}),
    ],
    ids=["conditions", "preconditions"],
)
def test_catalogue_has_exactly_the_codes_that_records_are_made_with(table, makers):
    assert set(emitted(makers)) - {""} == codes(table)


@pytest.mark.parametrize(("table", "enum"), [(REASONS, ReasonCode), (NOT_READY, NotReady)], ids=["reasons", "ready"])
def test_catalogue_has_exactly_the_enum_members_that_are_used(table, enum):
    used = {enum[name] for source in product() for name in re.findall(rf"{enum.__name__}\.([A-Z_]+)", source.text)}
    assert used == set(enum) == codes(table)


@pytest.mark.parametrize("kinds", [FaultKind, WarningKind])
def test_every_declaration_is_used_and_has_a_fix(kinds):
    used = {name for source in product() for name in re.findall(rf"{kinds.__name__}\.(?!NAME)([A-Z_]+)", source.text)}
    assert used == set(kinds.__members__)
    assert all(kind.problem.fix for kind in kinds)


def test_faults_and_warnings_are_raised_only_by_their_declarations():
    by_hand = re.compile(r'(?<!\w)(PathFault|HostWarning)\((?!"",)|(\.fault|report_fault|(?<![\w.])warning)\(\s*"')
    found = [source.path for source in product() if by_hand.search(source.text)]
    assert sorted(found) == ["fsm/problems/faults.py", "fsm/problems/warnings.py"]


def test_every_warning_is_given_the_values_of_its_texts():
    for source in (each for each in product() if "WarningKind." in each.text):
        for call in (node for node in source.nodes if isinstance(node, ast.Call)):
            if name := re.fullmatch(r"WarningKind\.(\w+)\.report", ast.unparse(call.func)):
                problem = WarningKind[name[1]].problem
                given = {each.arg for each in call.keywords} | ({"subject"} if call.args else set())
                assert set(re.findall(r"{(\w+)", problem.text + problem.fix)) <= given, f"{source.path}:{call.lineno}"


def test_only_a_fault_that_is_declared_an_outage_can_be_certain():
    assert FaultKind.DROPPED.report("").certain and not FaultKind.DROPPED.report("", certain=False).certain
    assert not FaultKind.CLOSED.report("", certain=True).certain


def test_every_case_of_a_code_is_used():
    used = {key for source in product() for key in re.findall(r'REASONS\["(\w+/\w+)"', source.text)}
    of_conditions = {f"ServiceDegraded/{ANSWERS_ONLY_CLIENTS}", "BackupBackendDown/Unproven"}
    assert used | of_conditions == {key for key in PROBLEMS if "/" in key}


def test_every_cause_exists_and_none_leads_back_to_itself():
    assert len(PROBLEMS) == len(REASONS) + len(CONDITIONS) + len(FAULTS)
    assert {part for each in PROBLEMS.values() for part in each.breaks} == set(Part)
    assert {part for each in PROBLEMS.values() for part in each.causes} == set(Part)
    graph = {key: causes_of(key) for key in PROBLEMS}
    assert [key for key, problem in PROBLEMS.items() if problem.causes and not graph[key]] == []
    TopologicalSorter(graph).prepare()  # raises CycleError


def test_released_severities_stay():
    unserved = {"EdgeDown", "PathBlocked", "FamilyDown", "ServiceDown", "NoLocalEndpoints", "WrongLan"}
    assert unserved == UNSERVED_CONDITIONS
    notes = {"ManualFailover", "SingleGateway", "ServiceAbsent", "ServiceUnproven", "CheckBackedOff"}
    notes |= {"FragmentsDropped", "UnknownGateway", "BackupBackendAbsent", "StandbyOnOtherLan"}
    notes |= {"FinishingConnections"}
    assert notes == INFORMATIONAL_CONDITIONS


def judged(status):
    """Return the verdict, and the failures that `doctor --all` lists."""
    status = with_verdict(status | {"leader": {"name": "orch-1"}})
    return status["verdict"], [each for each in check_all_hosts(status, 0) if each.word == "FAIL"]


@pytest.mark.parametrize("key", CONDITIONS)
def test_condition_gives_its_declared_severity_and_fix(key):
    kind, _, case = key.partition("/")
    health = "dead" if kind in ("OwnerUnfit", "OwnerDown", "OrderAwaited") else "healthy"
    verdict, failures = judged(site(pool(condition(kind, reason=case or "PortsNotMapped"), owner_judgement=health)))
    assert verdict["word"] == CONDITIONS[key].severity
    assert verdict["reason_codes"] == ([] if verdict["word"] == "OK" else [kind])
    if CONDITIONS[key].fix:
        assert [each.cure for each in failures] == [CONDITIONS[key].fix]


NEWS = "a {new} fault"


@pytest.mark.parametrize(
    ("status", "code"),
    [
        (site(pool(condition("Novel", NEWS))), "Novel"),
        (site(pool(condition("NoLeader", NEWS))), "NoLeader"),
        (site(problems=[NEWS], problem_codes=["Novel"]), "Novel"),
        (site(b=gateway("gw-b", faults=[fault("novel") | {"detail": NEWS, "fix": "nft add { 80 }"}])), "PathFault"),
        (site(edges=[edge(faults=[fault("novel") | {"detail": NEWS}])]), "PathFault"),
        (site(b=gateway("gw-b", ready=False, not_ready=[NEWS], not_ready_codes=["Novel"])), "GatewayNotReady"),
    ],
)
def test_code_of_another_version_is_shown_with_its_message_and_a_fix(status, code):
    verdict, (failure,) = judged(status)
    assert (verdict["word"], verdict["reason_codes"]) == ("DEGRADED", [code])
    assert NEWS in verdict["reasons"][0] and NEWS in failure.text and failure.cure
