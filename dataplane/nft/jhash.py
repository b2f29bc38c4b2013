"""The hash of nftables' `jhash`, which is Bob Jenkins's public-domain lookup3, for IP addresses."""

import struct

_WORD = 0xFFFFFFFF
_MIX, _FINAL = (4, 6, 8, 16, 19, 4), (14, 11, 25, 16, 4, 14, 24)
"""The rotations of each round."""


def jhash(address: bytes, seed: int) -> int:
    """Hash 4 or 16 bytes to 32 bits, as a little-endian kernel does."""
    words = struct.unpack(f"<{len(address) // 4}I", address)
    a = b = c = 0xDEADBEEF + len(address) + seed & _WORD
    if len(words) > 1:
        a, b, c = a + words[0] & _WORD, b + words[1] & _WORD, c + words[2] & _WORD
        for bits in _MIX:
            a, b, c = b, c + b & _WORD, (a - c & _WORD) ^ _rotated(c, bits)
    a = a + words[-1] & _WORD
    for bits in _FINAL:
        a, b, c = b, (c ^ b) - _rotated(b, bits) & _WORD, a
    return b


def _rotated(word: int, bits: int) -> int:
    return (word << bits | word >> 32 - bits) & _WORD
