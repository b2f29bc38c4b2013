"""Set elements with counters, as kernels with and without alignment padding list them."""

import struct

import pytest

from dataplane.nft.counters import CountersDamaged, Group, decode

KEYS = bytes([192, 0, 2, 0]), bytes([192, 0, 2, 64])


def attribute(kind: int, *parts: bytes) -> bytes:
    return struct.pack("=HH", 4 + len(b"".join(parts)), kind) + b"".join(parts)


def element(key: bytes, size: int, packets: int, before: bytes = b"", between: bytes = b"") -> bytes:
    counts = before, attribute(1, struct.pack(">Q", size)), between, attribute(2, struct.pack(">Q", packets))
    counter = attribute(7, attribute(1, b"counter\0"), attribute(2, *counts))
    return attribute(1, attribute(1, attribute(1, key)), counter)


def decoded(*elements: bytes) -> list[tuple[bytes, int, int]]:
    return list(decode(bytes(4) + attribute(3, *elements), Group(4, 26)))


@pytest.mark.parametrize("pad", [b"", attribute(3)])
def test_nft_counters_are_read_with_and_without_padding(pad: bytes) -> None:
    found = decoded(element(KEYS[0], 2**40, 7, pad, pad), element(KEYS[1], 99, 1, between=pad))
    assert found == [(KEYS[0], 2**40, 7), (KEYS[1], 99, 1)]


def test_nft_set_element_without_a_counter_is_an_error() -> None:
    with pytest.raises(CountersDamaged):
        decoded(attribute(1, attribute(1, attribute(1, KEYS[0]))))
