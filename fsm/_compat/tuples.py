"""Lets a named tuple that has gained fields also be unpacked, compared and built at its earlier lengths.

Releases disagree on the length, so no single one would do. Only the caller's bytecode says how many values it expects.
Closed to new entries: never lengthen another released tuple.
"""

import sys
from collections.abc import Collection, Iterator
from opcode import opmap
from typing import Any

from fsm._compat.members import note_use


def accept_lengths(kind: Any, lengths: Collection[int]) -> None:
    """The fields of `kind` beyond the shortest of `lengths` must have defaults."""

    def at_length(value: tuple[object, ...], length: int) -> tuple[object, ...]:
        if length not in lengths:
            return value
        note_use(f"{kind.__name__}[:{length}]")
        return value[:length]

    def iterate(self: tuple[object, ...]) -> Iterator[object]:
        caller = sys._getframe(1)
        operation, targets = caller.f_code.co_code[caller.f_lasti : caller.f_lasti + 2]
        return tuple.__iter__(at_length(self, targets) if operation == opmap["UNPACK_SEQUENCE"] else self)

    def equals(self: tuple[object, ...], other: object) -> bool:
        return tuple.__eq__(at_length(self, len(other)) if type(other) is tuple else self, other)

    kind.__iter__ = iterate
    kind.__eq__ = equals
    kind.__ne__ = object.__ne__
    kind._make = classmethod(lambda cls, iterable: cls(*iterable))
