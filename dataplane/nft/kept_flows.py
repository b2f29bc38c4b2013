"""The chains of ``inet bgplb`` that keep open flows on the former owners of pools. No I/O.

They exist only while there is such a gateway. A flow's conntrack mark, its *stamp*, names the gateway that it goes to.
A packet gets the mark of a former owner if its flow is that gateway's, and a policy rule leads from there to its
tunnel. Other packets follow the pool's route, so neither the switch itself nor a failover changes these rules.

``kept_requests``, ``kept_output``  mark the packets to the pools
``kept_stamps``                     stamps a client's flow with the tunnel that its packet really takes
``kept_replies``                    the fence: a former owner's packet passes only if its flow leads back there
``kept_from_owner``                 lets the owner's packet take its flow over, unless it is a late SYN-ACK
``keptN_SIDE``                      finds the gateway of a flow of the Nth group of pools
``keptN_SIDE_first``                finds it for a flow without a stamp, after a change of `spread`
``keptN_request_invalid``           does so for a packet without a flow, and drops one outside its flow's window
``keptN_SIDE_M``                    marks it for the Mth former owner, unless the flow has left that one
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache

from dataplane.nft.matches import (
    OPENING,
    by_family,
    set_bits,
)
from dataplane.nft.rules import Chain, base_chain, ruleset_of
from dataplane.nft.spread import ICMP_ERRORS, REPLY_MARKS, is_taken_by
from dataplane.nft.syntax import one_of, quoted, rule, span, transport
from fsm.numbers import Priority
from fsm.overlap import aggregate
from fsm.records.finishing import PoolPorts

_HOOKS = {
    "kept_replies": ("filter", "prerouting", Priority.KEPT_REPLIES),
    "kept_requests": ("filter", "prerouting", Priority.KEPT_REQUESTS),
    "kept_output": ("route", "output", Priority.AFTER_DNAT),
    "kept_stamps": ("filter", "postrouting", Priority.MARKS),
    REPLY_MARKS: ("filter", "prerouting", Priority.SHARD_REPLIES),
}
_QUOTED = {"ip": (136, 224), "ip6": (112, 384)}
"""Where an ICMP error has the protocol and the source port of the packet that caused it, in bits."""
_PROTOCOLS = {"tcp": 6, "udp": 17}
_ADDRESS, _PORT = {"request": "daddr", "reply": "saddr"}, {"request": "dport", "reply": "sport"}
"""The fields that have the pool's end."""
_IS_FIRST_PACKET = "ct status ! confirmed"
_IS_UNANSWERED = "ct status ! seen-reply"
_IS_SYN_ACK = "tcp flags & (syn | ack) == (syn | ack)"
_IS_PLAIN_SEGMENT = "tcp flags & (fin | syn | rst) == 0"


@dataclass(frozen=True, slots=True)
class Stay:
    """The flows that stay on the tunnel `device`: all that came there but the `portable` ones."""

    device: str
    portable: tuple[PoolPorts, ...] = ()
    keeps_udp: bool = True
    is_fenced: bool = True
    """If not, the gateway may also send for other flows, whose replies are still in flight."""
    is_silent: bool = False
    """It is the owner during a detour. Its UDP flows are only lent to the standby, and so keep their stamps."""
    takes_connections: bool = False
    """The pool is about to return to it."""


@dataclass(frozen=True, slots=True)
class KeptPool:
    """A pool or shard with its `stays`, oldest first. Flows without a stamp began on the tunnel `first`."""

    prefixes: tuple[str, ...]
    first: str
    stays: tuple[Stay, ...]
    shard_mark: int | None = None
    """None unless the pool has several shards."""
    is_learning: bool = False
    """Conntrack has only just begun, so a UDP flow that it sees for the first time is taken for an old one."""
    first_by_shard: tuple[str, ...] = ()
    """In place of `first`: by the shard that the client had while the pool had so many."""


@dataclass(frozen=True, slots=True)
class KeptMarks:
    """By tunnel, the `stamps` within `stamp_mask`, and the packet `marks`, which share `mask` with the shards."""

    stamps: Mapping[str, int]
    stamp_mask: int
    marks: Mapping[str, int]
    mask: int


def kept_flow_rules(pools: Sequence[KeptPool], marks: KeptMarks, *, picks_up: bool) -> str:
    """Render the rules. They must be joined before those of `dataplane.nft.spread`.

    `picks_up` says that conntrack begins an entry in the middle of a TCP connection, as it does by default.
    """
    everything = [prefix for pool in pools for prefix in pool.prefixes]
    unspread = [prefix for pool in pools if pool.shard_mark is None for prefix in pool.prefixes]
    detoured = [prefix for pool in pools if any(each.is_silent for each in pool.stays) for prefix in pool.prefixes]
    to_pools = _within("daddr", everything)
    chains = {
        "kept_requests": [f"{match} goto kept_request" for match in to_pools],
        "kept_output": [f"{match} goto kept_request" for match in to_pools],
        "kept_stamps": [f"ct direction original {match} goto kept_stamp_out" for match in to_pools],
    }
    for name, interface, field in ("kept_stamp_out", "oifname", "daddr"), ("kept_stamp_in", "iifname", "saddr"):
        lent = (f"meta l4proto udp ct status confirmed {match} accept" for match in _within(field, detoured))
        chains[name] = [*lent, *_stamping(interface, marks)]
    for side, field in _ADDRESS.items():  # wg-quick and Tailscale copy the stamp into the packet's mark
        unmark = set_bits("meta mark", 0, marks.mask)
        chains[f"kept_{side}"] = [f"{match} {unmark}" for match in _within(field, unspread)]
    for number, group in enumerate(_grouped(pools)):
        shard = "" if group.shard_mark is None else f"meta mark & {marks.mask:#x} == {group.shard_mark:#x}"
        for side, field in _ADDRESS.items():
            name = f"kept{number}_{side}"
            chains[f"kept_{side}"] += (rule(match, shard, f"jump {name}") for match in _within(field, group.prefixes))
            chains |= _group_chains(name, side, group, marks, picks_up)
    chains |= _fence(pools, marks)
    # What is left comes from an owner. Its reply to a former owner's flow shows that a session address has brought the
    # flow along. If the requests stayed, neither gateway's conntrack would see both directions.
    chains["kept_replies"].append("tcp flags rst accept")
    chains["kept_replies"] += (f"{match} goto kept_from_owner" for match in _within("saddr", everything))
    chains["kept_from_owner"] = [*_second_answers(marks), "goto kept_stamp_in"]
    return ruleset_of(
        *(base_chain(name, *hook, chains[name]) for name, hook in _HOOKS.items()),
        *(Chain(name, chains[name]) for name in sorted(chains.keys() - _HOOKS)),
    )


def _grouped(pools: Iterable[KeptPool]) -> Iterator[KeptPool]:
    """Join the pools that have made the same moves, so that draining a thousand costs a packet no more than one."""
    groups: dict[KeptPool, list[KeptPool]] = {}
    for pool in pools:
        moves = tuple(Stay(each.device, keeps_udp=each.keeps_udp) for each in pool.stays)
        groups.setdefault(replace(pool, prefixes=(), stays=moves), []).append(pool)
    for group, members in groups.items():
        stays = tuple(
            replace(stay, portable=tuple(ports for pool in members for ports in pool.stays[position].portable))
            for position, stay in enumerate(group.stays)
        )
        yield replace(group, prefixes=tuple(prefix for pool in members for prefix in pool.prefixes), stays=stays)


def _group_chains(name: str, side: str, group: KeptPool, marks: KeptMarks, picks_up: bool) -> dict[str, list[str]]:
    names = {stay.device: f"{name}_{position}" for position, stay in enumerate(group.stays)}
    stamp = f"ct mark & {marks.stamp_mask:#x}"
    find = [f"{_IS_UNANSWERED if side == 'request' else _IS_FIRST_PACKET} {OPENING} return"]
    if not group.is_learning:
        find.append(f"{_IS_FIRST_PACKET} meta l4proto udp return")
    find.append("meta l4proto != { icmp, tcp, udp, icmpv6 } return")
    find += (f"{icmp} type != {one_of(types)} return" for icmp, types in ICMP_ERRORS.values())
    chains = {name: find}
    if group.first_by_shard:
        chains[f"{name}_first"] = list(_by_earlier_shard(side, group.first_by_shard, names))
    if first := f"{name}_first" if group.first_by_shard else names.get(group.first):
        # Conntrack begins no entry with a FIN, a reset, a SYN-ACK or an ICMP error.
        invalid = first
        if picks_up and side == "request":
            # Any other segment has an entry, and is outside its window. If it is the owner's, the former owner's reset
            # would close that entry, and the connection would lose its stamp.
            invalid = f"{name}_invalid"
            to_former = f"meta mark & {marks.mask:#x} == {one_of(hex(marks.marks[device]) for device in names)}"
            chains[invalid] = [f"jump {first}", f"{_IS_PLAIN_SEGMENT} {to_former} drop"]
        find += f"{stamp} == 0 goto {first}", f"ct state invalid goto {invalid}"
    find += (f"{stamp} == {marks.stamps[device]:#x} goto {target}" for device, target in names.items())
    successors = [*(f"goto {target}" for target in list(names.values())[1:]), "return"]
    for stay, successor in zip(group.stays, successors, strict=True):
        udp = () if stay.keeps_udp else (PoolPorts(prefix, "udp", 0, 65535) for prefix in group.prefixes)
        chains[names[stay.device]] = [
            *(f"{match} return" for match in _at_ports(side, udp)),
            *(f"{match} {successor}" for match in _at_ports(side, stay.portable)),
            set_bits("meta mark", marks.marks[stay.device], marks.mask),
        ]
    return chains


def _by_earlier_shard(side: str, devices: Sequence[str], chains: Mapping[str, str]) -> Iterator[str]:
    """Yield the rules that go to the chain of the tunnel that the client's shard had, if that has one."""
    verdicts = [f"goto {chains[device]}" if device in chains else "return" for device in devices]
    client = "saddr" if side == "request" else "daddr"
    for shard in range(len(devices) - 1, 0, -1):
        for ip in ("ip", "ip6"):
            yield f"{is_taken_by(shard, f'{ip} {client}')} {verdicts[shard]}"
    yield verdicts[0]


def _at_ports(side: str, listed: Iterable[PoolPorts]) -> Iterator[str]:
    """Yield the matches for the packets of these ports, and for the ICMP errors that go to them."""
    prefixes: dict[tuple[str, int, int], list[str]] = {}
    for each in listed:
        prefixes.setdefault((each.protocol, each.port, each.end_port), []).append(each.prefix)
    for (protocol, first, last), same in sorted(prefixes.items()):
        for ip, operand in _operands(frozenset(same)).items():
            match = f"{ip} {_ADDRESS[side]} {operand}"
            if not protocol:
                yield match
                continue
            yield f"{match} {transport(protocol)} {_PORT[side]} {span(first, last)}"
            if side == "request":
                protocol_at, port_at = _QUOTED[ip]
                quotes = f"@th,{protocol_at},8 {_PROTOCOLS[protocol]} @th,{port_at},16 {span(first, last)}"
                yield f"{match} meta l4proto {ICMP_ERRORS[ip][0]} {quotes}"


def _fence(pools: Sequence[KeptPool], marks: KeptMarks) -> dict[str, list[str]]:
    """Return the chains for the former owners' packets. Their mark lets a firewall's reverse path check pass them."""
    chains: dict[str, list[str]] = {REPLY_MARKS: [], "kept_replies": []}
    stays = [(stay, prefix) for pool in pools for stay in pool.stays for prefix in pool.prefixes]
    to_the_edge = "ct direction reply fib daddr type local"  # its own connections belong to no shard
    for number, device in enumerate(sorted({stay.device for stay, _ in stays})):
        name, from_former = f"kept_from{number}", f"iifname {quoted(device)}"
        mark = set_bits("meta mark", marks.marks[device], marks.mask)
        # Its unanswered SYNs go to the standby. A late answer must not reach conntrack, which would follow its numbers.
        muted = [prefix for x, prefix in stays if x.device == device and x.is_silent and not x.takes_connections]
        for match in _within("saddr", muted):
            chains[REPLY_MARKS].append(f"{_IS_SYN_ACK} {from_former} {match} drop")
        for match in _within("saddr", [prefix for stay, prefix in stays if stay.device == device]):
            chains[REPLY_MARKS].append(f"{from_former} {match} {mark} accept")
            chains["kept_replies"].append(f"{from_former} {match} goto {name}_stamp")
        chains[f"{name}_stamp"] = [f"jump {name}", f"{_IS_FIRST_PACKET} goto kept_stamp_in"]
        unfenced = [prefix for stay, prefix in stays if stay.device == device and not stay.is_fenced]
        chains[name] = [
            "jump kept_reply",
            f"fib saddr . mark oifname {quoted(device)} return",
            # The client has repeated its SYN to the owner, and must not get two answers.
            f"tcp flags syn {_is_anothers(device, marks)} drop",
            *(f"{match} {mark} return" for match in _within("saddr", unfenced)),
            f"{to_the_edge} {mark} return",
            "counter drop",
        ]
    return chains


def _second_answers(marks: KeptMarks) -> Iterator[str]:
    """Yield the rules that drop a late SYN-ACK for a connection that another gateway has established."""
    for device in sorted(marks.stamps):
        yield f"{_IS_SYN_ACK} ct status assured iifname {quoted(device)} {_is_anothers(device, marks)} drop"


def _is_anothers(device: str, marks: KeptMarks) -> str:
    return f"ct mark & {marks.stamp_mask:#x} != {{ 0, {marks.stamps[device]:#x} }}"


def _stamping(interface: str, marks: KeptMarks) -> Iterator[str]:
    for device, stamp in sorted(marks.stamps.items()):
        yield f"{interface} {quoted(device)} {set_bits('ct mark', stamp, marks.stamp_mask)} accept"


def _within(field: str, prefixes: Sequence[str]) -> list[str]:
    return [f"{ip} {field} {operand}" for ip, operand in _operands(frozenset(prefixes)).items()]


@lru_cache(maxsize=32)
def _operands(prefixes: frozenset[str]) -> dict[str, str]:
    """A detour waits for the rules, and dozens of them name the same prefixes."""
    return by_family(aggregate(prefixes))
