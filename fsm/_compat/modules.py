"""The import hook: resolves released module paths, and adds the released names to each module that is imported."""

import sys
from collections.abc import Sequence
from functools import partial
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType, ModuleType
from typing import TYPE_CHECKING, Any, cast

from fsm._compat import members, stand_ins, tuples
from fsm._compat.collisions import is_ours
from fsm._compat.tables import IMPORTS, LENGTHS, MODULES, NAMES, PATCHES, SPLIT

if TYPE_CHECKING:
    from importlib.abc import Loader


class Finder:
    """A meta path finder for bgplb's modules."""

    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if not is_ours(name):
            return None
        spec = PathFinder.find_spec(name, path)
        if spec is None or spec.origin is None:
            return ModuleSpec(name, _MovedLoader(name, "")) if name in MODULES else None
        spec.loader = cast("Loader", _AliasingLoader(spec.loader))
        return spec


class _MovedLoader(SourceFileLoader):
    """Makes a released path give the same module object as the current path."""

    def exec_module(self, module: ModuleType) -> None:
        members.note_use(self.name)
        sys.modules[self.name] = import_module(MODULES[self.name])

    def get_code(self, fullname: str) -> CodeType:
        """Return code that runs the moved module as `__main__`, so that `python -m OLD_PATH` still works."""
        return compile(f"import runpy; runpy.run_module({MODULES[fullname]!r}, run_name='__main__')", fullname, "exec")


class _AliasingLoader:
    """Wraps the loader that found a module, which may read a zip archive or bytecode."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: Any) -> None:
        module.__loader__ = module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        names = NAMES.get(module.__name__, {})
        members.install(module, names)
        for name, lengths in LENGTHS.get(module.__name__, {}).items():
            tuples.accept_lengths(getattr(module, name), lengths)
        has_aliases = _successors(module) or module.__name__ in IMPORTS or any(map(str.isidentifier, names))
        if has_aliases or any(map(stand_ins.is_renamed, vars(module).values())):  # a plain module is faster
            vars(module)["__getattr__"] = partial(_get, module)
            module.__class__ = _Module


def _get(module: ModuleType, name: str) -> object:
    """Return the value of a released name. `__all__` includes those names, for `import *`."""
    if name == "__all__":
        return sorted(_public_names(module))
    found = _resolve(module, name)
    if found is None:
        raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")
    members.note_use(f"{module.__name__}.{name}")
    home, current = found
    value = getattr(home, current)
    keywords = members.keywords_of(NAMES.get(home.__name__, {}), current)
    key = module.__name__, name
    if not keywords or _patches.get(key):  # a patch was written for the released keywords
        return value
    if key not in _wrappers or _wrappers[key].__wrapped__ is not value:
        wrapper = _wrappers[key] = members.translating(value, keywords)
        wrapper.__module__, wrapper.__name__, wrapper.__qualname__ = module.__name__, name, name
    return _wrappers[key]


_wrappers: dict[tuple[str, str], Any] = {}
"""One wrapper for each released function, because pickle looks a function up by name and compares identities."""


class _Module(ModuleType):
    """A module whose released names can be patched. A `__getattr__` in this class would slow down every lookup."""

    def __setattr__(self, name: str, value: object) -> None:
        found = None if name in vars(self) or isinstance(value, ModuleType) else _resolve(self, name)
        if found is None:
            stand_ins.adopt_class(value, vars(self).get(name))
            super().__setattr__(name, value)
            return
        members.note_use(f"{self.__name__}.{name}")
        home, current = found
        if current in vars(self):  # imported from `home`, so this module's code reads its own copy
            home = self
        _patches.setdefault((self.__name__, name), []).append((home, current, getattr(home, current)))
        self._rebind(name, home, current, value)

    def _rebind(self, released: str, home: ModuleType, name: str, value: object) -> None:
        """Set `name` in `home`. If it has left this module, also set the copies of the code that left with it.

        That code is in the module's parts or, for a name that the module only imported, anywhere.
        """
        stand_ins.adopt_class(value, old := getattr(home, name))
        users = list(filter(is_ours, sys.modules)) if _imported(self, released) else _successors(self)
        for module in map(import_module, users if home is not self else ()):
            if vars(module).get(name, self) is old:
                vars(module)[name] = value
        setattr(home, name, value)
        if name in PATCHES.get(self.__name__, ()):
            getattr(import_module("orchestrator._compat.patches"), name)(value)

    def __delattr__(self, name: str) -> None:
        """Undo the last patch of a released name. That is how mock and pytest restore a name that `vars` lacks."""
        if patches := _patches.get((self.__name__, name)):
            self._rebind(name, *patches.pop())
        else:
            super().__delattr__(name)


_patches: dict[tuple[str, str], list[tuple[ModuleType, str, object]]] = {}


def _resolve(module: ModuleType, name: str) -> tuple[ModuleType, str] | None:
    """Return the module and the name that replace the released `name`, or None if there is no such name."""
    if current := NAMES.get(module.__name__, {}).get(name):
        path, _, current = current.rpartition(":")
        return import_module(path) if path else module, current
    if name.startswith("__") or PathFinder.find_spec(name, vars(module).get("__path__", [])):
        return None  # a submodule that is not imported yet
    for home in map(import_module, _successors(module)):
        if name in vars(home):
            return home, name
        if found := _resolve(home, name):
            return found
    return _imported(module, name)


def _imported(module: ModuleType, name: str) -> tuple[ModuleType, str] | None:
    """Resolve a released name that `module` only imported, since programs patch a name where it is used."""
    for entry in IMPORTS.get(module.__name__, "").split():
        path, _, listed = entry.partition(":")
        if name in listed.split(","):
            home = import_module(path)
            if name in vars(home) or not (found := _resolve(home, name)):
                return home, name
            return (module, found[1]) if found[1] in vars(module) else found
    return None


def _successors(module: ModuleType) -> tuple[str, ...]:
    """Return the modules that have names of `module`: its parts, and its new path if it has become a package."""
    name = module.__name__
    return (*([MODULES[name]] if name in MODULES else ()), *SPLIT.get(name, ()))


def _public_names(module: ModuleType) -> set[str]:
    names = {*vars(module), *filter(str.isidentifier, NAMES.get(module.__name__, ()))}
    for home in map(import_module, _successors(module)):
        names |= _public_names(home)
    return {name for name in names if not name.startswith("_")}
