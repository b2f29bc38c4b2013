"""Looks up single elements in a firewall's named sets, which can be too large to list."""

from dataplane.errors import KernelRefused
from dataplane.netlink.transport import NETLINK_NETFILTER, NetlinkSocket
from dataplane.nft import netlink
from dataplane.nft.listing import Chain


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
        try:
            return netlink.has_element(self._socket, f"{family} {table}", name, key)
        except KernelRefused:
            return None
