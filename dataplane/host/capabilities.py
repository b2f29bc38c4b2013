"""Drops and temporarily raises the calling thread's capabilities (capabilities(7)).

A drop made before other threads start applies to the whole process and, through the bounding set, to its children.
"""

import ctypes
import enum
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from dataplane.errors import KernelRefused

_VERSION_3 = 0x20080522
_PR_CAPBSET_READ, _PR_CAPBSET_DROP = 23, 24
_PR_CAP_AMBIENT, _PR_CAP_AMBIENT_CLEAR_ALL = 47, 4
_LAST = Path("/proc/sys/kernel/cap_last_cap")
_libc = ctypes.CDLL(None, use_errno=True)


class Capability(enum.IntEnum):
    """Capabilities that a part of this package needs; numbers of linux/capability.h."""

    SETPCAP = 8
    """To drop others from the bounding set."""
    NET_BIND_SERVICE = 10
    """BIRD's BGP port."""
    NET_ADMIN = 12
    """Interfaces, routes, rules, nft, conntrack, WireGuard, sysctls below net."""
    NET_RAW = 13
    """The probe's ICMP socket."""
    SYS_ADMIN = 21
    """To make and enter network namespaces (setns(2)): the probe's responder on a gateway."""


class _Header(ctypes.Structure):
    _fields_ = (("version", ctypes.c_uint32), ("pid", ctypes.c_int))


class _Data(ctypes.Structure):
    _fields_ = (("effective", ctypes.c_uint32), ("permitted", ctypes.c_uint32), ("inheritable", ctypes.c_uint32))


@dataclass(frozen=True, slots=True)
class Sets:
    """A thread's capability sets, as bit masks."""

    effective: int
    permitted: int
    inheritable: int = 0


def read() -> Sets:
    data = (_Data * 2)()
    _check(_libc.capget(ctypes.byref(_Header(_VERSION_3, 0)), data), "to read capabilities")
    low, high = data
    return Sets(
        low.effective | high.effective << 32,
        low.permitted | high.permitted << 32,
        low.inheritable | high.inheritable << 32,
    )


def write(sets: Sets) -> None:
    """Replace the calling thread's capability sets. Raises KernelRefused if that is not permitted."""
    data = (_Data * 2)()
    for half, shift in zip(data, (0, 32), strict=True):
        half.effective = sets.effective >> shift & 0xFFFF_FFFF
        half.permitted = sets.permitted >> shift & 0xFFFF_FFFF
        half.inheritable = sets.inheritable >> shift & 0xFFFF_FFFF
    _check(_libc.capset(ctypes.byref(_Header(_VERSION_3, 0)), data), "to set capabilities")


def drop_all_but(retained: Iterable[Capability], active: Iterable[Capability]) -> None:
    """Permanently drop every capability that is not in `retained`, for this process and its children.

    Only those in `active` stay effective; `raised` enables the others temporarily. No capability is gained. Without
    SETPCAP the bounding set is unchanged, which is harmless once no_new_privs is set.
    """
    keep, effective = _mask(retained), _mask(active)
    current = read()
    _check(_libc.prctl(_PR_CAP_AMBIENT, _PR_CAP_AMBIENT_CLEAR_ALL, 0, 0, 0), "to clear ambient capabilities")
    if current.effective & 1 << Capability.SETPCAP:
        for number in range(int(_LAST.read_text()) + 1):
            if not keep >> number & 1 and _libc.prctl(_PR_CAPBSET_READ, number, 0, 0, 0) == 1:
                _check(_libc.prctl(_PR_CAPBSET_DROP, number, 0, 0, 0), f"to drop capability {number}")
    permitted = current.permitted & keep
    write(Sets(permitted & effective, permitted))


@contextmanager
def raised(capability: Capability) -> Iterator[None]:
    """Make a capability effective for the duration of the block, which must not await.

    If the capability is not permitted, the block runs without it and gets the kernel's error.
    """
    before, bit = read(), 1 << capability
    if before.effective & bit or not before.permitted & bit:
        yield
        return
    write(replace(before, effective=before.effective | bit))
    try:
        yield
    finally:
        write(before)


def _mask(capabilities: Iterable[Capability]) -> int:
    return sum(1 << capability for capability in set(capabilities))


def _check(result: int, what: str) -> None:
    if result != 0:
        raise KernelRefused(ctypes.get_errno(), what)
