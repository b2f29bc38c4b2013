"""The sum of the tables in this package."""

from importlib import import_module
from pkgutil import iter_modules

MODULES: dict[str, str] = {}
SPLIT: dict[str, tuple[str, ...]] = {}
NAMES: dict[str, dict[str, str]] = {}

for _found in iter_modules(__path__):
    _table = vars(import_module(f"{__name__}.{_found.name}"))
    MODULES |= _table.get("MODULES", {})
    for _module, _homes in _table.get("SPLIT", {}).items():
        SPLIT[_module] = SPLIT.get(_module, ()) + _homes
    for _module, _names in _table.get("NAMES", {}).items():
        NAMES.setdefault(_module, {}).update(_names)
