"""Gives the current member names to an object that imitates a class of an earlier release without subclassing it."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial, wraps
from types import FunctionType, ModuleType, UnionType
from typing import Any, get_args

from fsm._compat.collisions import is_ours

Member = tuple[str, str, Callable[[Any], Any]]
"""A released name, the current one, and a function that makes a released method take the current keywords."""
RENAMED: dict[type, list[Member]] = {}
"""The members of each class that has been imported."""
_MAX_DEPTH = 2


def install(module: ModuleType) -> None:
    """Make the module's constructors accept stand-ins for the classes that their annotations name."""
    for owner in vars(module).values():
        if isinstance(owner, type) and owner.__module__ == module.__name__ and not _is_value(owner):
            constructor = vars(owner).get("__init__")
            if isinstance(constructor, FunctionType) and (expected := dict(_parts(owner, _MAX_DEPTH))):
                setattr(owner, "__init__", _adopting(constructor, expected))  # noqa: B010


def _is_value(owner: type) -> bool:
    """Whether it is a record. Those are built too often for a wrapper, and are easier to build than to imitate."""
    return hasattr(owner, "__dataclass_fields__") and "__slots__" in vars(owner)


def _parts(owner: type, depth: int) -> Iterator[tuple[str, type]]:
    """Yield the constructor's parameters and the annotated attributes whose class, or a part of it, has new names."""
    annotations = getattr(vars(owner).get("__init__"), "__annotations__", {}) | vars(owner).get("__annotations__", {})
    for name, annotation in annotations.items() if depth else ():
        for each in get_args(annotation) if isinstance(annotation, UnionType) else (annotation,):
            is_part = isinstance(each, type) and is_ours(each.__module__) and not _is_value(each)
            if is_part and (each in RENAMED or any(_parts(each, depth - 1))):
                yield name, each


def _adopting(constructor: FunctionType, expected: dict[str, type]) -> Callable[..., None]:
    positional = constructor.__code__.co_varnames[: constructor.__code__.co_argcount]

    @wraps(constructor)
    def call(*arguments: Any, **given: Any) -> None:
        for name, value in (*zip(positional, arguments, strict=False), *given.items()):
            if name in expected:
                adopt(value, expected[name])
        constructor(*arguments, **given)

    return call


def adopt_attribute(owner: type, name: str, value: object) -> None:
    """Adopt a value that is assigned to an attribute of `owner`."""
    if expected := dict(_parts(owner, _MAX_DEPTH)).get(name):
        adopt(value, expected)


def is_renamed(value: object) -> bool:
    return isinstance(value, type) and value in RENAMED and not _is_value(value)


def adopt_class(kind: object, expected: Any) -> None:
    """Add the current names to a class that is patched in for `expected`. Its instances' attributes are not known."""
    if is_renamed(expected) and isinstance(kind, type) and not any(is_ours(each.__module__) for each in kind.__mro__):
        assigned = getattr(getattr(vars(kind).get("__init__"), "__code__", None), "co_names", ())
        for released, current, translate in RENAMED[expected]:
            if {released, current} & {*dir(kind), *assigned} == {released}:
                setattr(kind, current, _Forwarder(released, translate))


def adopt(value: object, expected: type, depth: int = _MAX_DEPTH) -> None:
    """Add the current names that `value` lacks, as forwarders to its released ones, and do the same for its parts."""
    kind = type(value)
    if value is None or is_ours(kind.__module__) or expected in kind.__mro__:
        return
    present = set(dir(value))  # a mock has every attribute, but lists only those that were set
    for released, current, translate in RENAMED.get(expected, ()):
        if released in present and current not in present:
            try:
                setattr(kind, current, _Forwarder(released, translate))
            except TypeError:  # a built-in class, such as SimpleNamespace
                with suppress(AttributeError):
                    member = getattr(value, released)
                    setattr(value, current, partial(_call, value, released, translate) if callable(member) else member)
    for name, part in _parts(expected, depth):
        if name in dir(value):
            adopt(getattr(value, name), part, depth - 1)


def _call(value: object, name: str, translate: Callable[[Any], Any], /, *arguments: Any, **given: Any) -> Any:
    return translate(getattr(value, name))(*arguments, **given)


class _Forwarder:
    def __init__(self, released: str, translate: Callable[[Any], Any]) -> None:
        self._released, self._translate = released, translate

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        return self if instance is None else self._translate(getattr(instance, self._released))

    def __set__(self, instance: object, value: object) -> None:
        setattr(instance, self._released, value)
