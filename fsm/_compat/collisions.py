"""Tells a subclass's own helper from an override, where the helper has the name of a member in another release.

Closed to new entries: give a renamed member a name that a subclass is unlikely to have.
"""

import sys
from collections.abc import Mapping
from inspect import signature
from types import FunctionType
from typing import Any

_TOP_LEVEL = ("fsm", "birdctl", "dataplane", "orchestrator", "bgplb_lab")


def is_ours(module: str) -> bool:
    return module.partition(".")[0] in _TOP_LEVEL


def helpers(owner: type, root: type, members: Mapping[str, str]) -> set[str]:
    """Return the released and current names among `members` under which `owner` has a method that is no override.

    Such a method cannot take the member's arguments, or the class calls it and overrides only by the other names.
    """
    methods = {name: value for name, value in vars(owner).items() if isinstance(value, FunctionType)}
    bases: dict[str, Any] = {name: getattr(root, pair[1], None) for pair in members.items() for name in pair}
    named = {name for name, base in bases.items() if name in methods and isinstance(base, FunctionType)}
    unfit = {name for name in named if _required(methods[name]) > len(signature(bases[name]).parameters)}
    called = {each for name, method in methods.items() for each in method.__code__.co_names if each != name}
    uses_released = {name in members for name in named - unfit - called}
    return unfit | {name for name in named & called if uses_released == {name not in members}}


def _required(method: FunctionType) -> int:
    return method.__code__.co_argcount - len(method.__defaults__ or ())


class Shared:
    """A descriptor that gives bgplb the member of this name, and all other code the subclass's helper."""

    def __init__(self, member: Any, helper: Any) -> None:
        self._member, self.helper = member, helper

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        caller = sys._getframe(1).f_globals.get("__name__", "")
        return (self._member if is_ours(caller) else self.helper).__get__(instance, owner)
