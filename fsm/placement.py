"""Deterministic placement of pools on gateways."""

from collections.abc import Iterable
from functools import lru_cache
from hashlib import blake2b


def rank(subject: str, gateways: Iterable[str]) -> tuple[str, ...]:
    """Return the gateways in order of preference for the pool or policy named `subject`, by rendezvous hashing.

    Adding or removing a gateway changes the first choice only for subjects that rank that gateway first
    (Thaler and Ravishankar, "Using name-based mappings to increase hit rates", 1998).
    """
    return tuple(sorted(gateways, key=lambda gateway: (_weight(subject, gateway), gateway), reverse=True))


@lru_cache(maxsize=65536)
def _weight(subject: str, gateway: str) -> bytes:
    return blake2b(f"{subject}\0{gateway}".encode(), digest_size=8).digest()
