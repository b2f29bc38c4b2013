"""Finds the pool that a user means by its name, its label or one of its ports. No I/O."""

import re
from collections.abc import Iterable, Sequence
from ipaddress import ip_address
from typing import TYPE_CHECKING, NamedTuple

from fsm.shards import pool_name
from fsm.text import name_list, printable
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.status.document import PoolStatus

if TYPE_CHECKING:  # `bgplb status` imports this module, and the records are slow to load
    from fsm.records import PoolSpec

_PORTS = re.compile(
    r"(?:(?P<address>[0-9.]+|\[[0-9a-f:.]+\]):)?(?P<first>[0-9]{1,5})(?:-(?P<last>[0-9]{1,5}))?(?:/(?P<protocol>tcp|udp))?"
)


class PublicPorts(NamedTuple):
    """An empty `address` stands for the edges' own."""

    address: str
    protocol: str
    first: int
    last: int


class KnownPool(NamedTuple):
    name: str
    label: str = ""
    ports: Sequence[PublicPorts] = ()

    @classmethod
    def of_spec(cls, spec: PoolSpec) -> KnownPool:
        rules = spec.port_mappings or spec.forwards
        return cls(spec.name, spec.label, [PublicPorts(x.address, x.protocol, x.port, x.end_port) for x in rules])

    @classmethod
    def of_status(cls, pool: PoolStatus) -> KnownPool:
        rules = pool.get("port_mappings") or pool.get("forwards", ())
        ports = [PublicPorts(x["address"], x["protocol"], x["port"], x["end_port"]) for x in rules]
        return cls(pool_name(pool["name"]), pool.get("label", ""), ports)


def resolve_pool(given: str, pools: Iterable[KnownPool]) -> str:
    """Return the name of the pool that `given` means, followed by its shard (.N) if it has one. A name always wins.

    Raises BgplbError: NOT_FOUND if it means no pool, and BAD_INPUT if several.
    """
    known = {pool.name: pool for pool in pools}
    if (stem := pool_name(given)) in known:
        return given
    for word in dict.fromkeys((given, stem)):
        found = [pool.name for pool in known.values() if (word and word == pool.label) or _has_ports(pool, word)]
        if len(found) > 1:
            text = f"'{printable(word, 80)}' means several pools; name one: {name_list(found)}"
            raise BgplbError(ExitCode.BAD_INPUT, text)
        if found:
            return found[0] + given.removeprefix(word)
    raise BgplbError(ExitCode.NOT_FOUND, f"there is no pool '{printable(given, 80)}'; known pools: {name_list(known)}")


def name_if_known(given: str, pools: Iterable[PoolStatus]) -> str:
    """Like `resolve_pool`, but return `given` itself if it means no pool."""
    try:
        return resolve_pool(given, map(KnownPool.of_status, pools))
    except BgplbError as error:
        if error.code != ExitCode.NOT_FOUND:
            raise
        return given


def is_ports(text: str) -> bool:
    """Whether `text` has the form [ADDRESS:]PORT[-PORT][/PROTOCOL]."""
    return _PORTS.fullmatch(text.lower()) is not None


def _has_ports(pool: KnownPool, text: str) -> bool:
    if (match := _PORTS.fullmatch(text.lower())) is None:
        return False
    try:
        address = str(ip_address(match["address"].strip("[]"))) if match["address"] else None
    except ValueError:
        return False
    first, last = int(match["first"]), int(match["last"] or match["first"])
    return any(
        address in (None, each.address) and match["protocol"] in (None, each.protocol)
        for each in pool.ports
        if each.first <= first <= last <= each.last
    )
