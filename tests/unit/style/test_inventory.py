"""The backup's inventory knows every path that the source, the units and the maintainer scripts name."""

import ast
import re
from fnmatch import fnmatchcase
from importlib import import_module
from pathlib import PurePosixPath

import pytest

from orchestrator.site.backup.inventory import INVENTORY, handling_of
from tests.support.repository.sources import REPOSITORY, Source, sources

PATH = re.compile(r"(?<![\w/}])/(?:etc|var|usr|opt|srv)(?:/[-\w.*]*[\w*])+")
FIX = "add these to orchestrator/site/backup/inventory.py"


def is_known(path):
    """Whether it is in the inventory, or is a folder on the way to an entry."""
    parts, entries = PurePosixPath(path).parts, (PurePosixPath(x).parts for each in INVENTORY.values() for x in each)
    return handling_of(path) or any(all(map(fnmatchcase, parts, entry, strict=False)) for entry in entries)


def value_of(node, source, imports=False):
    """The text of a path expression, or "" if it is not constant. With `imports`, the module resolves names."""
    match node:
        case ast.Constant(str(text)):
            return text
        case ast.JoinedStr(values):
            return "".join(value_of(each, source) or "*" for each in values)
        case ast.Name("state_dir") | ast.Attribute(attr="state_dir" | "_state_dir"):
            return "/var/lib/bgplb"
        case ast.Call(ast.Name("Path"), [first, *rest]):
            return joined(first, rest, source)
        case ast.BinOp(left, ast.Div(), right):
            return joined(left, [right], source)
        case ast.Name(name) | ast.Attribute(attr=name) if imports and name.isupper():
            found = import_module(source.path.removesuffix(".py").replace("/", "."))
            for part in ast.unparse(node).split("."):
                found = getattr(found, part, "")
            return str(found)
    return ""


def joined(first, rest, source):
    if not PATH.fullmatch(folder := value_of(first, source, imports=isinstance(first, ast.Name))):
        return ""
    names = [value_of(each, source, imports=True) for each in rest]
    return str(PurePosixPath(folder, *names)) if all(names) else ""


def unknown_in(source):
    values = (value_of(node, source) for node in source.nodes if isinstance(node, ast.Constant | ast.Call | ast.BinOp))
    return {path for path in values if PATH.fullmatch(path) and not is_known(path)}


def test_the_inventory_knows_each_path_in_the_source():
    found = {
        each.path: paths for each in sources("orchestrator", "dataplane", "birdctl") if (paths := unknown_in(each))
    }
    assert not found, FIX


def test_the_inventory_knows_each_path_in_the_units_and_scripts():
    patterns = "systemd/bgplb-*", "systemd/*/*.conf", "debian/*.sh", "debian/*.p[or]*"
    text = "\n".join(file.read_text() for each in patterns for file in (REPOSITORY / "deploy").glob(each))
    text = re.sub(r"(?m)^\s*#.*", "", text).replace("StateDirectory=", " /var/lib/")
    assert not {path for path in PATH.findall(text) if not is_known(path)}, FIX


@pytest.mark.parametrize(
    "code",
    [
        'Path("/etc/default/bgplb-new")',
        'Path("/var/lib", "bgplb-new")',
        'config.state_dir / "new.json"',
        'state_dir / f"new-{name}.json"',
        "config.state_dir / DROP_IN",
        'UNIT_FOLDER / "new.mount"',
    ],
)
def test_a_new_stored_file_is_noticed(code):
    assert unknown_in(Source("orchestrator/site/systemd.py", code))
