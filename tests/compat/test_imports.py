"""Every module path and public name of the releases still imports, except those of 0.1.0 in lost_in_0_2_0.txt.

A line of python_names.txt is a module and its names. Functions carry their parameters; `name=` is keyword-only.
record_names.py adds a release to that file, and nothing is ever removed from it.
"""

import ast
import inspect
import pickle
import re
import subprocess
import sys
from importlib import import_module
from pathlib import Path
from unittest import mock

import pytest

from fsm._compat.tables import MODULES, NAMES
from tests.compat.record_imports import public_imports
from tests.compat.record_names import public_modules
from tests.compat.releases import REPOSITORY

RELEASED = [line.split() for line in Path(__file__).with_name("python_names.txt").read_text().splitlines()]


def breaks(module, entry):
    path, is_function, parameters = entry.rstrip(")").partition("(")
    parent, _, name = path.rpartition(".")
    owner = getattr(module, parent, None) if parent else module
    if not hasattr(owner, name):
        return not any(name in inspect.get_annotations(base) for base in getattr(owner, "__mro__", ()))
    if not is_function:
        return False
    renamed = getattr(getattr(owner, name), "released_keywords", {})
    released = [re.sub(r"\w+", lambda m: renamed.get(m[0], m[0]), each) for each in parameters.split(",") if each]
    positional = [each for each in released if not each.endswith("=")]
    signature = inspect.signature(getattr(owner, name))
    current = [each for each in signature.parameters.values() if each.name not in ("self", "cls")]
    keywords = {each[:-1]: None for each in released if each.endswith("=")}
    try:
        signature.replace(parameters=current).bind(*positional, **keywords)
    except TypeError:
        return True
    return [each.name for each in current[: len(positional)]] != positional


def test_python_names_of_earlier_releases_still_import_and_accept_their_old_arguments():
    modules = [(path, import_module(path), entries) for path, *entries in RELEASED]
    assert [f"{path}.{each}" for path, module, entries in modules for each in entries if breaks(module, each)] == []


def test_every_new_module_is_private():
    new = public_modules(REPOSITORY).keys() - {path for path, *_ in RELEASED}
    assert not new, f"start the names of {sorted(new)} with an underscore, or the next release freezes them"


def test_a_release_records_nothing_of_a_private_module(tmp_path):
    (tmp_path / "fsm/_package").mkdir(parents=True)
    for name in ("old", "_new", "_package/inner"):
        (tmp_path / f"fsm/{name}.py").write_text("from fsm.user import NAME")
    (tmp_path / "fsm/user.py").write_text("from fsm._new import A\nfrom fsm._package.inner import B\nNAME = 1")
    assert set(public_modules(tmp_path)) == {"fsm.old", "fsm.user"}
    assert list(public_imports(tmp_path)) == [("fsm.old", "fsm.user", "NAME")]


def test_released_import_path_gives_the_same_module_object():
    for old, new in MODULES.items():
        assert import_module(old) is import_module(new) or new.startswith(f"{old}.")


@pytest.mark.parametrize("path", ["dataplane.keys", "orchestrator.clock", "bgplb_lab.echo"])
def test_released_module_path_works_as_the_first_import(path):
    subprocess.run([sys.executable, "-I", "-c", f"import {path}"], check=True)


def test_released_module_path_runs_as_a_program():
    old, new = (
        subprocess.run([sys.executable, "-m", path], capture_output=True, text=True, check=False)
        for path in ("bgplb_lab.echo", "bgplb_lab.guest.echo")
    )
    assert (old.returncode, old.stderr.splitlines()[-1]) == (new.returncode, new.stderr.splitlines()[-1])


def test_released_functions_keep_their_identity_through_pickle():
    values = [getattr(import_module(path), name) for path in NAMES for name in NAMES[path] if name.isidentifier()]
    functions = [each for each in values if inspect.isfunction(each) and "<" not in each.__qualname__]
    assert any(hasattr(each, "released_keywords") for each in functions)
    assert [each for each in functions if pickle.loads(pickle.dumps(each)) is not each] == []


def test_patched_released_function_is_the_mock_until_the_patch_ends():
    fence = import_module("fsm.fence")
    original = fence.execute_all
    with mock.patch("fsm.fence.execute_all") as patched:
        assert fence.execute_all is fence.execute_plans is patched
    assert fence.execute_all is original


def test_no_module_compares_a_function_that_the_compatibility_layer_wraps():
    """A module's own tables hold the function from before it was wrapped, so such a comparison would be false."""
    compared = []
    for path, names in NAMES.items():
        wrapped = {entry.partition("(")[0] for entry in names if "(" in entry} - set(names.values())
        for node in ast.walk(ast.parse(inspect.getsource(import_module(path)))) if wrapped else ():
            operands = [node.left, *node.comparators] if isinstance(node, ast.Compare) else []
            operands += [node.slice] if isinstance(node, ast.Subscript) else []
            compared += [f"{path}.{each.id}" for each in operands if isinstance(each, ast.Name) and each.id in wrapped]
    assert compared == []
