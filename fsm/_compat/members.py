"""Released names of class members, keyword arguments and argument values."""

from collections.abc import Callable, Mapping
from functools import partial, reduce, wraps
from importlib import import_module
from inspect import getattr_static, iscoroutinefunction, signature, unwrap
from types import FunctionType, ModuleType
from typing import Any

from fsm._compat import stand_ins
from fsm._compat.collisions import Shared, helpers, is_ours

observer: Callable[[str], None] | None = None
"""Called with each released name that is used. Our tests set it, to fail if they rely on one."""


def note_use(name: str) -> None:
    if observer is not None:
        observer(name)


def install(module: ModuleType, names: Mapping[str, str]) -> None:
    """Add the released members and keywords in `names`, a table of `NAMES`, to the module's classes and functions."""
    members: dict[str, dict[str, str]] = {}
    keywords: dict[str, dict[str, dict[str, str]]] = {}
    for released, current in names.items():
        path, _, keyword = released.removesuffix(")").partition("(")
        owner, _, name = path.rpartition(".")
        if "=" in keyword:
            parameter, _, value = keyword.partition("=")
            _translate_value(getattr(module, owner), name, parameter, value, current)
        elif keyword:
            keywords.setdefault(owner, {}).setdefault(name, {})[keyword] = current
        elif owner:
            members.setdefault(owner, {})[name] = current
    renamed = set(names.values())
    for name, translation in keywords.pop("", {}).items():
        if name not in renamed:  # otherwise only its released name translates, and our own calls pay nothing
            setattr(module, name, translating(getattr(module, name), translation))
    for owner, pairs in members.items():
        stand_ins.RENAMED[getattr(module, owner)] = [
            (released, current, partial(_with_released_keywords, keywords.get(owner, {}).get(current, {})))
            for released, current in pairs.items()
            if current.isidentifier()
        ]
    stand_ins.install(module)
    for owner in members | keywords:
        _Class(getattr(module, owner), members.get(owner, {}), keywords.get(owner, {})).install()


def _with_released_keywords(keywords: Mapping[str, str], method: Any) -> Any:
    return translating(method, {new: old for old, new in keywords.items()}) if keywords else method


def keywords_of(names: Mapping[str, str], function: str) -> dict[str, str]:
    """Return the released keywords of a function, with their current names."""
    prefix = f"{function}("
    return {key[len(prefix) : -1]: current for key, current in names.items() if key.startswith(prefix)}


def translating(function: Any, keywords: Mapping[str, str]) -> Any:
    """Return a wrapper of `function` that renames its keyword arguments according to `keywords`."""
    if isinstance(function, (classmethod, staticmethod)):
        return type(function)(translating(function.__func__, keywords))

    def translate(given: dict[str, Any]) -> dict[str, Any]:
        for name in keywords:
            if name in given:
                note_use(f"{function.__qualname__}({name})")
                given[keywords[name]] = given.pop(name)  # `dataclasses.replace` passes both names; this one wins
        return given

    def call(*arguments: Any, **given: Any) -> Any:
        return function(*arguments, **translate(given)) if given else function(*arguments)

    async def call_async(*arguments: Any, **given: Any) -> Any:
        return await function(*arguments, **translate(given))

    wrapper = wraps(function)(call_async if iscoroutinefunction(function) else call)
    vars(wrapper).update(getattr(function, "__dict__", {}), __wrapped__=function, released_keywords=keywords)
    for name in ("cache_clear", "cache_info"):
        if hasattr(function, name):
            setattr(wrapper, name, getattr(function, name))
    return wrapper


def _translate_value(owner: type, name: str, parameter: str, released: str, current: str) -> None:
    """Make a method receive `current` where its caller passes `released` for `parameter`."""
    method = getattr(owner, name)
    method_signature = signature(method)

    @wraps(method)
    def call(*arguments: Any, **given: Any) -> Any:
        bound = method_signature.bind(*arguments, **given)
        if bound.arguments.get(parameter) == released:
            note_use(f"{owner.__name__}.{name}({parameter}={released})")
            bound.arguments[parameter] = current
        return method(*bound.args, **bound.kwargs)

    setattr(owner, name, call)


class _Class:
    """The released names of one class, which also apply to every subclass."""

    def __init__(self, root: type, members: dict[str, str], keywords: dict[str, dict[str, str]]) -> None:
        self._root, self._members, self._keywords = root, members, keywords

    def install(self) -> None:
        root: Any = self._root
        original = vars(root).get("__init_subclass__")

        def on_subclass(subclass: Any, /, **options: Any) -> None:
            parent = original.__get__(None, subclass) if original else super(root, subclass).__init_subclass__
            parent(**options)
            self._adapt(subclass)

        root.__init_subclass__ = classmethod(on_subclass)
        pending = [root]
        while pending:
            self._adapt(pending[-1])
            pending += pending.pop().__subclasses__()

    def _adapt(self, owner: type) -> None:
        """Keep each implementation under its current name, and make the released name an alias of it."""
        names = () if is_ours(owner.__module__) else helpers(owner, self._root, self._members)
        own = {name: vars(owner)[name] for name in names}
        for name in own:
            delattr(owner, name)
        for name in () if is_ours(owner.__module__) else (*self._members, *self._members.values()):
            if isinstance(inherited := getattr_static(owner, name, None), Shared):
                own.setdefault(name, inherited.helper)
        self._adapt_members(owner)
        for name, helper in own.items():
            setattr(owner, name, Shared(getattr_static(owner, name), helper))

    def _adapt_members(self, owner: type) -> None:
        for released, current in self._members.items():
            definition = self._definition(owner, released)
            if ":" in current:
                if owner is self._root:
                    setattr(owner, released, _Adapter(owner, released, current))
                elif definition is not None and (on_override := getattr(_load(current), "on_override", None)):
                    on_override(owner)
                continue
            if definition is not None and current not in vars(owner) and "." not in current:
                note_use(f"{self._root.__name__}.{released}")
                setattr(owner, current, vars(definition)[released])
            if owner is self._root or current in vars(owner):
                setattr(owner, released, _Alias(owner, released, current, self._keywords.get(current, {})))
        for name, keywords in self._keywords.items():
            if name in vars(owner):
                self._adapt_keywords(owner, name, keywords)
        if "__init__" in self._keywords and "__init__" not in vars(owner) and hasattr(owner, "__dataclass_fields__"):
            self._adapt_generated_constructor(owner)

    def _definition(self, owner: type, released: str) -> type | None:
        """Return `owner` or its mixin, if it implements a member under the released name."""
        for candidate in owner.__mro__:
            if released in vars(candidate):
                return None if isinstance(vars(candidate)[released], (_Alias, _Adapter, Shared)) else candidate
        return None

    def _adapt_keywords(self, owner: type, name: str, keywords: dict[str, str]) -> None:
        """Make a method accept the spelling of its keywords that it was not written with."""
        method = vars(owner)[name]
        function = unwrap(getattr(method, "__func__", method))
        if not isinstance(function, FunctionType):
            return
        code = function.__code__
        parameters = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
        to_released = {new: old for old, new in keywords.items() if old in parameters and new not in parameters}
        to_current = {old: new for old, new in keywords.items() if new in parameters and old not in parameters}
        if name != "__init__" and to_released:
            setattr(owner, name, translating(method, to_released))
        elif to_current and name not in self._members.values():  # otherwise the alias translates
            setattr(owner, name, translating(method, to_current))

    def _adapt_generated_constructor(self, owner: Any) -> None:
        """Translate for the constructor that `@dataclass` may yet give a subclass, when the first instance is made."""

        def create(subclass: type, *arguments: Any, **given: Any) -> Any:
            if "__init__" in vars(subclass) and not hasattr(vars(subclass)["__init__"], "released_keywords"):
                self._adapt_keywords(subclass, "__init__", self._keywords["__init__"])
            return object.__new__(subclass)

        if owner.__new__ is object.__new__:
            owner.__new__ = staticmethod(create)


class _Alias:
    """A descriptor that forwards a released member to the current one."""

    def __init__(self, owner: type, released: str, current: str, keywords: Mapping[str, str]) -> None:
        self._owner, self._label, self._keywords = owner, f"{owner.__name__}.{released}", keywords
        *self._path, self._current = current.split(".")

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        is_declared = not self._path and self._current in vars(self._owner)
        if instance is None and not is_declared:
            return getattr(owner, self._current, self) if not self._path else self
        if instance is not None:  # dir(), ABCs and dataclasses read every class attribute
            note_use(self._label)
        if is_declared and (instance is None or self._current not in getattr(instance, "__dict__", ())):
            # This class's own implementation, so that an override can call it through super().
            value = vars(self._owner)[self._current]
            value = value.__get__(instance, owner) if hasattr(value, "__get__") else value
        else:
            value = getattr(reduce(getattr, self._path, instance), self._current)
        return translating(value, self._keywords) if self._keywords else value

    def __set__(self, instance: object, value: object) -> None:
        note_use(self._label)
        stand_ins.adopt_attribute(self._owner, self._current, value)
        setattr(reduce(getattr, self._path, instance), self._current, value)

    def __delete__(self, instance: object) -> None:
        delattr(reduce(getattr, self._path, instance), self._current)


class _Adapter:
    """A descriptor for a released method or property that an adapter implements. Imports the adapter on first use."""

    def __init__(self, owner: type, released: str, target: str) -> None:
        self._label, self._target = f"{owner.__name__}.{released}", target

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        if instance is not None:
            note_use(self._label)
        return _load(self._target).__get__(instance, owner)


def _load(target: str) -> Any:
    module, _, name = target.partition(":")
    return getattr(import_module(module), name)
