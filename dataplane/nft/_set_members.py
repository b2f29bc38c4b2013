"""Looks up single elements in a firewall's named sets, which can be too large to list."""

import errno

from dataplane.errors import KernelRefused
from dataplane.nft.listing import Chain
from dataplane.rtnetlink.transport import NETLINK_NETFILTER, NetlinkSocket
from dataplane.rtnetlink.wire import attribute

_GETSETELEM = 10 << 8 | 13
_TABLE, _SET, _ELEMENTS = 1, 2, 3
_ELEMENT = _KEY = _VALUE = 1
_FAMILIES = {"inet": 1, "ip": 2, "ip6": 10}


class SetMembers:
    """Remembers its answers, so that a caller can tell when an evaluation is out of date. Methods block."""

    def __init__(self, namespace: str | None = None) -> None:
        self._socket = NetlinkSocket(NETLINK_NETFILTER, namespace)
        self._answers: dict[tuple[str, str, str, bytes], bool | None] = {}

    def contains(self, chain: Chain, name: str, key: bytes) -> bool | None:
        """Return whether the set `name` in the chain's table has `key`; None if the kernel does not say."""
        question = chain.family, chain.table, name, key
        if question not in self._answers:
            self._answers[question] = self.ask(*question)
        return self._answers[question]

    def has_changed(self) -> bool:
        """Return whether an answer no longer holds. An element can expire without any change of the ruleset."""
        return any(self.ask(*question) != answer for question, answer in self._answers.items())

    def forget(self) -> None:
        self._answers = {}

    def close(self) -> None:
        self._socket.close()

    def ask(self, family: str, table: str, name: str, key: bytes) -> bool | None:
        element = attribute(_ELEMENT, attribute(_KEY, attribute(_VALUE, key)))
        fields = {_TABLE: f"{table}\0".encode(), _SET: f"{name}\0".encode(), _ELEMENTS: element}
        try:
            self._socket.ask(_GETSETELEM, bytes([_FAMILIES[family], 0, 0, 0]), fields)
        except KernelRefused as error:
            return False if error.errno == errno.ENOENT else None
        return True
