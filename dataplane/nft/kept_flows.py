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

from dataplane.nft.matches import address, one_of, port, span, syn
from dataplane.nft.rules import Json, chain, is_, meta, prefix_of, regular_chains, rules, ruleset_of
from dataplane.nft.spread import ICMP_ERRORS, REPLY_MARKS, is_taken_by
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
_QUOTED = {4: (136, 224), 6: (112, 384)}
"""Where an ICMP error has the protocol and the source port of the packet that caused it, in bits."""
_PROTOCOLS = {"tcp": 6, "udp": 17}
_ADDRESS, _PORT = {"request": "daddr", "reply": "saddr"}, {"request": "dport", "reply": "sport"}
"""The fields that have the pool's end."""
_ACCEPT: Json = {"accept": None}
_RETURN: Json = {"return": None}
_CT_MARK: Json = {"ct": {"key": "mark"}}
_IS_FIRST_PACKET = is_({"ct": {"key": "status"}}, "confirmed", "!")
_IS_UNANSWERED = is_({"ct": {"key": "status"}}, "seen-reply", "!")
_IS_SYN_ACK = is_({"&": [port("tcp", "flags"), {"|": ["syn", "ack"]}]}, {"|": ["syn", "ack"]})
_IS_PLAIN_SEGMENT = is_({"&": [port("tcp", "flags"), 0x07]}, 0)
"""It has no FIN, SYN or RST."""

Rule = list[Json]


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
    is_old_udp = [is_(meta("l4proto"), "udp"), is_({"ct": {"key": "status"}}, "confirmed", "in")]
    is_original = is_({"ct": {"key": "direction"}}, "original")
    chains: dict[str, list[Rule]] = {
        "kept_requests": [[match, _goto("kept_request")] for match in _within("daddr", everything)],
        "kept_output": [[match, _goto("kept_request")] for match in _within("daddr", everything)],
        "kept_stamps": [[is_original, match, _goto("kept_stamp_out")] for match in _within("daddr", everything)],
    }
    for name, interface, field in ("kept_stamp_out", "oifname", "daddr"), ("kept_stamp_in", "iifname", "saddr"):
        lent = ([*is_old_udp, match, _ACCEPT] for match in _within(field, detoured))
        chains[name] = [*lent, *_stamping(interface, marks)]
    for side, field in _ADDRESS.items():  # wg-quick and Tailscale copy the stamp into the packet's mark
        chains[f"kept_{side}"] = [[match, _set(meta("mark"), 0, marks.mask)] for match in _within(field, unspread)]
    for number, group in enumerate(_grouped(pools)):
        shard = [] if group.shard_mark is None else [is_({"&": [meta("mark"), marks.mask]}, group.shard_mark)]
        for side, field in _ADDRESS.items():
            name = f"kept{number}_{side}"
            chains[f"kept_{side}"] += ([match, *shard, _jump(name)] for match in _within(field, group.prefixes))
            chains |= _group_chains(name, side, group, marks, picks_up)
    chains |= _fence(pools, marks)
    # What is left comes from an owner. Its reply to a former owner's flow shows that a session address has brought the
    # flow along. If the requests stayed, neither gateway's conntrack would see both directions.
    chains["kept_replies"].append([is_(port("tcp", "flags"), "rst", "in"), _ACCEPT])
    chains["kept_replies"] += ([match, _goto("kept_from_owner")] for match in _within("saddr", everything))
    chains["kept_from_owner"] = [*_second_answers(marks), [_goto("kept_stamp_in")]]
    return ruleset_of(
        [*(chain(name, *hook) for name, hook in _HOOKS.items()), *regular_chains(*sorted(chains.keys() - _HOOKS))],
        [rule for name, listed in chains.items() for rule in rules(name, listed)],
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


def _group_chains(name: str, side: str, group: KeptPool, marks: KeptMarks, picks_up: bool) -> dict[str, list[Rule]]:
    names = {stay.device: f"{name}_{position}" for position, stay in enumerate(group.stays)}
    stamp = {"&": [_CT_MARK, marks.stamp_mask]}
    find: list[Rule] = [[_IS_UNANSWERED if side == "request" else _IS_FIRST_PACKET, syn("=="), _RETURN]]
    if not group.is_learning:
        find.append([_IS_FIRST_PACKET, is_(meta("l4proto"), "udp"), _RETURN])
    find.append([is_(meta("l4proto"), one_of(["icmp", "tcp", "udp", "icmpv6"]), "!="), _RETURN])
    find += ([is_(port(icmp, "type"), one_of(types), "!="), _RETURN] for icmp, types in ICMP_ERRORS.values())
    chains = {name: find}
    if group.first_by_shard:
        chains[f"{name}_first"] = list(_by_earlier_shard(side, group.first_by_shard, names))
    if first := f"{name}_first" if group.first_by_shard else names.get(group.first):
        # Conntrack begins no entry with a FIN, a reset, a SYN-ACK or an ICMP error.
        is_unknown = is_({"ct": {"key": "state"}}, "invalid", "in")
        invalid = first
        if picks_up and side == "request":
            # Any other segment has an entry, and is outside its window. If it is the owner's, the former owner's reset
            # would close that entry, and the connection would lose its stamp.
            invalid = f"{name}_invalid"
            to_former = is_({"&": [meta("mark"), marks.mask]}, one_of([marks.marks[device] for device in names]))
            chains[invalid] = [[_jump(first)], [_IS_PLAIN_SEGMENT, to_former, {"drop": None}]]
        find += [[is_(stamp, 0), _goto(first)], [is_unknown, _goto(invalid)]]
    find += ([is_(stamp, marks.stamps[device]), _goto(target)] for device, target in names.items())
    successors = [*map(_goto, list(names.values())[1:]), _RETURN]
    for stay, successor in zip(group.stays, successors, strict=True):
        udp = () if stay.keeps_udp else (PoolPorts(prefix, "udp", 0, 65535) for prefix in group.prefixes)
        chains[names[stay.device]] = [
            *([*matches, _RETURN] for matches in _at_ports(side, udp)),
            *([*matches, successor] for matches in _at_ports(side, stay.portable)),
            [_set(meta("mark"), marks.marks[stay.device], marks.mask)],
        ]
    return chains


def _by_earlier_shard(side: str, devices: Sequence[str], chains: Mapping[str, str]) -> Iterator[Rule]:
    """Yield the rules that go to the chain of the tunnel that the client's shard had, if that has one."""
    verdicts = [_goto(chains[device]) if device in chains else _RETURN for device in devices]
    for shard in range(len(devices) - 1, 0, -1):
        for version in (4, 6):
            yield [is_taken_by(shard, address(version, "saddr" if side == "request" else "daddr")), verdicts[shard]]
    yield [verdicts[0]]


def _at_ports(side: str, listed: Iterable[PoolPorts]) -> Iterator[Rule]:
    """Yield the matches for the packets of these ports, and for the ICMP errors that go to them."""
    prefixes: dict[tuple[str, int, int], list[str]] = {}
    for each in listed:
        prefixes.setdefault((each.protocol, each.port, each.end_port), []).append(each.prefix)
    for (protocol, first, last), same in sorted(prefixes.items()):
        for version in (4, 6):
            for match in _within(_ADDRESS[side], same, (version,)):
                if not protocol:
                    yield [match]
                    continue
                yield [match, is_(port(protocol, _PORT[side]), span(first, last))]
                if side == "request":
                    protocol_at, port_at = _QUOTED[version]
                    is_icmp = is_(meta("l4proto"), ICMP_ERRORS[version][0])
                    is_protocol = is_(_bits(protocol_at, 8), _PROTOCOLS[protocol])
                    yield [match, is_icmp, is_protocol, is_(_bits(port_at, 16), span(first, last))]


def _fence(pools: Sequence[KeptPool], marks: KeptMarks) -> dict[str, list[Rule]]:
    """Return the chains for the former owners' packets. Their mark lets a firewall's reverse path check pass them."""
    chains: dict[str, list[Rule]] = {REPLY_MARKS: [], "kept_replies": []}
    stays = [(stay, prefix) for pool in pools for stay in pool.stays for prefix in pool.prefixes]
    to_the_edge = [  # its own connections belong to no shard
        is_({"ct": {"key": "direction"}}, "reply"),
        is_({"fib": {"result": "type", "flags": ["daddr"]}}, "local"),
    ]
    for number, device in enumerate(sorted({stay.device for stay, _ in stays})):
        name, mark = f"kept_from{number}", _set(meta("mark"), marks.marks[device], marks.mask)
        # Its unanswered SYNs go to the standby. A late answer must not reach conntrack, which would follow its numbers.
        muted = [prefix for x, prefix in stays if x.device == device and x.is_silent and not x.takes_connections]
        for match in _within("saddr", muted):
            chains[REPLY_MARKS].append([_IS_SYN_ACK, is_(meta("iifname"), device), match, {"drop": None}])
        for match in _within("saddr", [prefix for stay, prefix in stays if stay.device == device]):
            chains[REPLY_MARKS].append([is_(meta("iifname"), device), match, mark, _ACCEPT])
            chains["kept_replies"].append([is_(meta("iifname"), device), match, _goto(f"{name}_stamp")])
        chains[f"{name}_stamp"] = [[_jump(name)], [_IS_FIRST_PACKET, _goto("kept_stamp_in")]]
        unfenced = [prefix for stay, prefix in stays if stay.device == device and not stay.is_fenced]
        leads_back = is_({"fib": {"result": "oifname", "flags": ["saddr", "mark"]}}, device)
        is_anothers = is_({"&": [_CT_MARK, marks.stamp_mask]}, one_of([0, marks.stamps[device]]), "!=")
        chains[name] = [
            [_jump("kept_reply")],
            [leads_back, _RETURN],
            # The client has repeated its SYN to the owner, and must not get two answers.
            [is_(port("tcp", "flags"), "syn", "in"), is_anothers, {"drop": None}],
            *([match, mark, _RETURN] for match in _within("saddr", unfenced)),
            [*to_the_edge, mark, _RETURN],
            [{"counter": None}, {"drop": None}],
        ]
    return chains


def _second_answers(marks: KeptMarks) -> Iterator[Rule]:
    """Yield the rules that drop a late SYN-ACK for a connection that another gateway has established."""
    is_established = is_({"ct": {"key": "status"}}, "assured", "in")
    for device, stamp in sorted(marks.stamps.items()):
        is_anothers = is_({"&": [_CT_MARK, marks.stamp_mask]}, one_of([0, stamp]), "!=")
        yield [_IS_SYN_ACK, is_established, is_(meta("iifname"), device), is_anothers, {"drop": None}]


def _stamping(interface: str, marks: KeptMarks) -> Iterator[Rule]:
    for device, stamp in sorted(marks.stamps.items()):
        yield [is_(meta(interface), device), _set(_CT_MARK, stamp, marks.stamp_mask), _ACCEPT]


def _within(field: str, prefixes: Sequence[str], versions: Iterable[int] = (4, 6)) -> Iterator[Json]:
    operands = _operands(frozenset(prefixes))
    return (is_(address(version, field), operands[version]) for version in versions if version in operands)


@lru_cache(maxsize=32)
def _operands(prefixes: frozenset[str]) -> dict[int, object]:
    """By IP version. A detour waits for the rules, and dozens of them name the same prefixes."""
    by_version: dict[int, list[Json]] = {}
    for prefix in aggregate(prefixes):
        by_version.setdefault(6 if ":" in prefix else 4, []).append(prefix_of(prefix))
    return {version: one_of(same) for version, same in by_version.items()}


def _bits(offset: int, length: int) -> Json:
    return {"payload": {"base": "th", "offset": offset, "len": length}}


def _set(key: Json, value: int, mask: int) -> Json:
    others = {"&": [key, ~mask & 0xFFFFFFFF | value]}
    return {"mangle": {"key": key, "value": {"|": [others, value]} if value else others}}


def _goto(target: str) -> Json:
    return {"goto": {"target": target}}


def _jump(target: str) -> Json:
    return {"jump": {"target": target}}
