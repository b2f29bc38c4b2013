"""Print the signatures of the bgplb that this interpreter imports, one module a line. Runs on every release.

    python signatures.py MODULE...

`NAME(a,b?,c=,d=?)` is a constructor, or a function with defaults: `=` marks a keyword-only parameter, and `?` an
optional one. `NAME:2,3` gives the lengths of a named tuple, or of the tuples in a function's result.
"""

import inspect
import sys
from contextlib import suppress
from importlib import import_module
from typing import get_args, get_origin

RECORD_MARKS = ("_fields", "__struct_fields__", "__pydantic_fields__")


def tuple_lengths(annotation):
    """Yield the length of each plain tuple of fixed length in a type."""
    parts = get_args(annotation)
    if get_origin(annotation) is tuple and ... not in parts:
        yield len(parts)
    for part in parts:
        yield from tuple_lengths(part)


def result_type(function):
    function = inspect.unwrap(getattr(function, "fget", function))
    with suppress(NameError, AttributeError):  # a name that is imported only for type checkers
        return inspect.get_annotations(function, eval_str=True).get("return")
    return None


def parameters(value):
    if hasattr(value, "model_rebuild"):  # a pydantic model with `defer_build` gets its signature on first use
        value.model_rebuild()
    found = inspect.signature(value).parameters.values()
    return [each for each in found if each.name != "self" and (each.name[0] != "_" or each.default is each.empty)]


def call_entry(name, value):
    named = (each for each in parameters(value) if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD))
    words = (x.name + "=" * (x.kind is x.KEYWORD_ONLY) + "?" * (x.default is not x.empty) for x in named)
    return f"{name}({','.join(words)})"


def entries(owner, module, prefix=""):
    for name in [name for name in vars(owner) if not name.startswith("_")]:
        if type(vars(owner)[name]).__module__.startswith("fsm._compat"):
            continue
        value, path = getattr(owner, name, None), prefix + name
        if getattr(getattr(value, "fget", value), "__module__", None) != module:
            continue
        if inspect.isclass(value):
            if "__init__" in vars(value) or any(hasattr(value, each) for each in RECORD_MARKS):
                yield call_entry(path, value)
            if issubclass(value, tuple):
                yield f"{path}:{len(value._fields)}"
            yield from entries(value, module, f"{path}.")
        elif inspect.isroutine(value) or isinstance(value, property):
            if callable(value) and "?" in (entry := call_entry(path, value)):
                yield entry
            if lengths := list(tuple_lengths(result_type(value))):
                yield f"{path}:{','.join(map(str, lengths))}"


if __name__ == "__main__":
    for module in sys.argv[1:]:
        print(module, *entries(import_module(module), module))
