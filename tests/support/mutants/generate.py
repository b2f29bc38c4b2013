"""Applies mutmut's operators to a source file.

mutmut's own runner skips properties, other decorated functions, constants and module-level tables, so only its
operators are used.

Wording is not mutated. Wording is any string literal or f-string whose text contains a space. In a file that
imports `dataplane.nft.syntax`, strings are nftables rules instead, and get the operators of `rule_text`.
"""

import re
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from itertools import takewhile

import libcst as cst
from libcst.metadata import CodeRange, MetadataWrapper, WhitespaceInclusivePositionProvider
from mutmut.mutation.mutators import mutation_operators

from tests.support.mutants import rule_text

# A change of case tells nothing that `string.wrap` does not.
OPERATORS = [
    (type_, mutate) for type_, name, mutate in mutation_operators if name not in ("string.lower", "string.upper")
]


@dataclass(frozen=True)
class Mutant:
    """One change to one file."""

    name: str
    """The enclosing definition and a word diff of the changed line. It contains no path and no line number."""
    line: int
    source: str
    """The whole file after the change."""
    function: str | None
    """The qualified name of the function whose body is changed. None if the code runs on import."""
    statement: range
    """The lines of the enclosing statement."""


def mutants(source: str, only: Collection[str] = ()) -> list[Mutant]:
    """Return the mutants of `source`, or of its functions, classes and methods named in `only`.

    Raises LookupError if one of those has no mutant, as after a rename.
    """
    wrapper = MetadataWrapper(cst.parse_module(source), unsafe_skip_copy=True)
    positions = wrapper.resolve(WhitespaceInclusivePositionProvider)
    found, unmatched = [], set(only)
    has_rules = "from dataplane.nft.syntax import " in source
    for node, parents in _walk(wrapper.module, (), has_rules):
        scope = ".".join(each.name.value for each in parents if isinstance(each, cst.ClassDef | cst.FunctionDef))
        matched = {name for name in only if f"{scope}.".startswith(f"{name}.")}
        if only and not matched:
            continue
        for mutated in _mutations(node, has_rules):
            if isinstance(node, cst.BaseCompoundStatement):  # its indentation depends on its parents
                changed = wrapper.module.deep_replace(node, mutated).code
            else:  # a hundred times faster
                changed = _splice(source, positions[node], wrapper.module.code_for_node(mutated))
            statement = positions[next(p for p in (node, *parents[::-1]) if isinstance(p, cst.BaseStatement))]
            line, diff = _word_diff(source, changed)
            lines = range(statement.start.line, statement.end.line + bool(statement.end.column))
            found.append(Mutant(f"{scope or 'module'}: {diff}", line, changed, _function(parents), lines))
            unmatched -= matched
    if unmatched:
        raise LookupError(f"targets.py names {', '.join(sorted(unmatched))}, where there is nothing to mutate")
    return found


_Parents = tuple[cst.CSTNode, ...]


def _walk(node: cst.CSTNode, parents: _Parents, has_rules: bool) -> Iterator[tuple[cst.CSTNode, _Parents]]:
    is_docstring = isinstance(node, cst.Expr) and _is_wording(node.value)
    if isinstance(node, cst.Annotation | cst.Decorator) or is_docstring or (_is_wording(node) and not has_rules):
        return
    yield node, parents
    for child in node.children:
        yield from _walk(child, (*parents, node), has_rules)


def _mutations(node: cst.CSTNode, has_rules: bool) -> Iterator[cst.CSTNode]:
    if has_rules and isinstance(node, cst.SimpleString | cst.FormattedString):
        yield from _rule_mutations(node)
    if not _is_wording(node):
        general = (each for type_, mutate in OPERATORS if isinstance(node, type_) for each in mutate(node))
        yield from (each for each in general if not _removes_wording(node, each))


def _rule_mutations(node: cst.SimpleString | cst.FormattedString) -> Iterator[cst.CSTNode]:
    if isinstance(node, cst.SimpleString):
        for text in rule_text.changes(node.raw_value):
            yield node.with_changes(value=node.prefix + node.quote + text + node.quote)
    elif _is_wording(node):
        fields = (x.value if isinstance(x, cst.FormattedStringText) else f"{{{n}}}" for n, x in enumerate(node.parts))
        for text in rule_text.changes("".join(fields)):
            pieces = enumerate(re.split(r"\{(\d+)\}", text))
            yield node.with_changes(
                parts=[node.parts[int(x)] if n % 2 else cst.FormattedStringText(x) for n, x in pieces]
            )


def _is_wording(node: cst.CSTNode) -> bool:
    match node:
        case cst.SimpleString(value=text) | cst.FormattedStringText(value=text):
            return " " in text
        case cst.FormattedString(parts=parts):
            return any(map(_is_wording, parts))
        case cst.ConcatenatedString(left=left, right=right):
            return _is_wording(left) or _is_wording(right)
    return False


def _removes_wording(node: cst.CSTNode, mutated: cst.CSTNode) -> bool:
    """Whether the mutation only drops a message from a call or an assignment, or replaces it with None."""
    kept = set(map(id, mutated.children))
    removed = [each.value if isinstance(each, cst.Arg) else each for each in node.children if id(each) not in kept]
    return isinstance(node, cst.Call | cst.Assign | cst.AnnAssign) and len(removed) == 1 and _is_wording(removed[0])


def _function(parents: _Parents) -> str | None:
    names = []
    for node, child in zip(parents, (*parents[1:], None), strict=True):
        if isinstance(node, cst.ClassDef | cst.FunctionDef):
            names.append(node.name.value)
        if isinstance(node, cst.FunctionDef):
            return ".".join(names) if child is node.body else None
    return None


def _splice(source: str, where: CodeRange, code: str) -> str:
    lines = source.split("\n")
    before = "\n".join([*lines[: where.start.line - 1], lines[where.start.line - 1][: where.start.column]])
    after = "\n".join([lines[where.end.line - 1][where.end.column :], *lines[where.end.line :]])
    return before + code + after


def _word_diff(old: str, new: str) -> tuple[int, str]:
    """Return the first changed line's number, and the changed lines as `kept [-removed-]{+added+} kept`."""
    same_lines, old_lines, new_lines, _ = _trim(old.split("\n"), new.split("\n"))
    words = (re.findall(r"\w+|\W", " ".join(" ".join(lines).split())) for lines in (old_lines, new_lines))
    start, removed, added, end = map("".join, _trim(*words))
    return len(same_lines) + 1, start + (removed and f"[-{removed}-]") + (added and f"{{+{added}+}}") + end


def _trim(old: list[str], new: list[str]) -> tuple[list[str], list[str], list[str], list[str]]:
    """Split two lists into their common start, the differing middle of each, and their common end."""
    start = _common_length(old, new)
    end = _common_length(old[start:][::-1], new[start:][::-1])
    return old[:start], old[start : len(old) - end], new[start : len(new) - end], old[len(old) - end :]


def _common_length(old: list[str], new: list[str]) -> int:
    return sum(takewhile(bool, map(str.__eq__, old, new, strict=False)))
