"""Parses the values of `bgplb expose`, and names and recognises its pools. No I/O; bad input raises ValueError.

The command forwards a public port or port range of the edges to a service. Each such port forward gets its own pool
with one private address, so that it is health-checked and fails over independently, unless the user has it share one.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address, ip_network

from fsm.numbers import POOL_RANGES
from fsm.overlap import span
from fsm.records import PoolSpec
from fsm.records.backends import is_name
from fsm.records.forwarding import PortMapping, format_ports, to_each_target
from orchestrator.config.problems import quoted
from orchestrator.manifests.addresses import has_padded_group, tidy
from orchestrator.manifests.forwarding import client_prefix, parse_host, unicast
from orchestrator.manifests.loader import Intent

SPARE_RANGES = {4: ("10.179.0.0/16", "172.25.79.0/24", "198.19.79.0/24"), 6: ("fd62:6770:79::/112",)}
"""Used in this order where a site's own networks cover `POOL_RANGES`."""
GATEWAY = "gateway"
"""The target that stands for each gateway itself."""
ANYONE = "any"
"""The value of --allow that lifts an allow-list."""
MAX_RANGES = 64
"""The most ports or port ranges in one command. Each becomes a pool."""
_RANGE = r"([0-9]{1,5})(?:-([0-9]{1,5}))?"
_PORTS_RULE = (
    "a port or ascending range within 1 to 65535 and tcp or udp, such as 443/tcp, 5000-5010/udp, 80,443/tcp or "
    "53/tcp+udp"
)


@dataclass(frozen=True, slots=True)
class Ports:
    """A port range of one protocol from the command line. `implied` is True if the protocol was left out."""

    protocol: str
    first: int
    last: int
    implied: bool = False

    @property
    def label(self) -> str:
        """The range as it is typed, such as `5000-5010/udp`."""
        return f"{format_ports('', self.first, self.last)}/{self.protocol}"

    def overlaps(self, first: int, last: int) -> bool:
        return self.first <= last and first <= self.last


def parse_ports(text: str) -> tuple[str, int, int]:
    """Parse PORT[-PORT][/PROTOCOL] into (protocol, first, last). The default protocol is TCP."""
    if match := re.fullmatch(rf"{_RANGE}(?:/(tcp|udp))?", text.lower()):
        first, last = int(match[1]), int(match[2] or match[1])
        if 1 <= first <= last <= 65535:
            return match[3] or "tcp", first, last
    raise ValueError(f"PORTS: {quoted(text)}: must be {_PORTS_RULE}")


def parse_port_list(text: str) -> list[Ports]:
    """Parse a list such as `80,443/tcp`, `53/tcp+udp` or `80/tcp,443/udp`.

    A protocol also applies to the preceding entries that have none. If there is none at all, it is TCP.
    """
    context, entries = f"PORTS: {quoted(text)}:", tidy(text).lower().split(",")
    if has_padded_group(text):
        raise ValueError(f"{context} must have no thousands separator, because a comma separates ports")
    if "/" in text and "/" not in entries[-1]:
        raise ValueError(f"{context} must end with the protocol of the last port, as in 80,443/tcp or 80/tcp,443/udp")
    ranges: list[Ports] = []
    protocols = ["tcp"]
    for entry in reversed(entries):
        numbers, slash, stated = entry.partition("/")
        protocols = stated.split("+") if slash else protocols
        try:
            ranges[:0] = [Ports(*parse_ports(f"{numbers}/{each}"), implied="/" not in text) for each in protocols]
        except ValueError:
            raise ValueError(f"{context} must be {_PORTS_RULE}") from None
        if len(ranges) > MAX_RANGES:
            raise ValueError(f"{context} must be at most {MAX_RANGES} ports or ranges; write a range as 5000-5100")
    for index, ports in enumerate(ranges):
        for earlier in ranges[:index]:
            if earlier.protocol == ports.protocol and earlier.overlaps(ports.first, ports.last):
                raise ValueError(f"{context} must name each port once, but {ports.label} overlaps {earlier.label}")
    return ranges


def parse_address(option: str, text: str | None) -> str:
    """Return the normalised unicast address given for `option`, or "" for None."""
    try:
        return "" if text is None else unicast(text)
    except ValueError as error:
        raise ValueError(f"{option}: {quoted(text)}: must be {error}") from None


def parse_target(text: str, first: int, last: int) -> tuple[str, int]:
    """Parse `--to HOST[:PORT[-PORT]]`, where the ports `first` to `last` are forwarded, into (host, first port).

    The host is an address or a name. It is "" if HOST is the word `gateway`, which means the gateway itself.
    """
    context = f"--to: {quoted(text)}:"
    match = re.fullmatch(rf"(\[[^]]+\]|[^:]+)(?::{_RANGE})?", text)
    host, port, end = (match[1].strip("[]"), int(match[2] or first), match[3]) if match else (text, first, None)
    if host.lower().rstrip(".") in ("localhost", "::1") or host.startswith("127."):
        hint = f"let the service listen on all addresses, and give --to {GATEWAY}:{port}"
        raise ValueError(f"{context} clients cannot be forwarded to loopback; {hint}")
    if not 1 <= port <= 65535 - (last - first) or (end and int(end) - port != last - first):
        raise ValueError(f"{context} must have as many ports as {format_ports('', first, last)}, within 1 to 65535")
    try:
        return "" if host == GATEWAY else unicast(host) if text.startswith("[") else parse_host(host), port
    except ValueError:
        examples = f"192.168.1.20:443, [fd00::20]:443, nas.lan:443 or {GATEWAY}:8080"
        rule = f"a unicast IP address or '{GATEWAY}', or a host name, such as {examples}"
        raise ValueError(f"{context} must be {rule}") from None


def parse_targets(text: str, ranges: Sequence[Ports]) -> list[tuple[str, int]]:
    """Parse `--to HOST[:PORT,...]` into an (address, first port) for each of `ranges`.

    Without ports, each range keeps its numbers. Otherwise every range needs its own, which TCP and UDP share.
    """
    numbers = list(dict.fromkeys((each.first, each.last) for each in ranges))
    match = re.fullmatch(r"(\[[^]]+\]|[^:]+):([0-9][-0-9,]*)", text)
    if has_padded_group(text):
        raise ValueError(f"--to: {quoted(text)}: must have no thousands separator, because a comma separates ports")
    texts = [f"{match[1]}:{port}" for port in match[2].split(",")] if match else [text] * len(numbers)
    if len(texts) != len(numbers):
        public = ",".join(format_ports("", *each) for each in numbers)
        raise ValueError(f"--to: {quoted(text)}: must have no port, or one for each of {public}, separated by commas")
    targets = {each: parse_target(one, *each) for each, one in zip(numbers, texts, strict=True)}
    return [targets[each.first, each.last] for each in ranges]


def bracketed_form(text: str) -> str:
    """Return [ADDRESS]:PORT if the IPv6 address `text` can also be read as an address and a port, otherwise ""."""
    host, _, port = text.rpartition(":")
    try:
        return f"[{host}]:{port}" if port.isdecimal() and ip_address(host).version == 6 else ""
    except ValueError:
        return ""


def free_addresses(intent: Intent, version: int, reserved: Iterable[str]) -> Iterator[str]:
    """Yield the private addresses for new pools, which neither the manifests nor the prefixes `reserved` use.

    Raises ValueError when none is left.
    """
    used = [*reserved, *(x for pool in intent.pools for x in (*pool.addresses, *pool.session_addresses))]
    used += [
        forward.to for pool in intent.pools for forward in to_each_target(pool.forwards) if not is_name(forward.to)
    ]
    used += [x for g in intent.edge_gateways for x in (g.tunnel_ipv4, g.tunnel_ipv6, g.probe_ipv4, g.probe_ipv6)]
    spans = sorted({span(each) for each in used if each})
    ranges = POOL_RANGES[version], *SPARE_RANGES[version]
    for network in map(ip_network, ranges):
        start, end = int(network.network_address), int(network.broadcast_address)
        free = start + 1
        for _, first, last in (*(each for each in spans if each[0] == version), (version, end, end)):
            yield from (str(network[each - start]) for each in range(free, min(first, end)))
            free = max(free, last + 1)
    raise ValueError(f"no address of {', '.join(ranges)} is free; give an unused private one with --pool-address")


def pool_name(mapping: PortMapping) -> str:
    """Return the default name of a pool, such as `expose-tcp-443`."""
    where = re.sub("[.:]", "-", mapping.address) if mapping.address else "ipv6" if mapping.version == 6 else ""
    return "-".join(filter(None, ("expose", where, mapping.protocol, format_ports("", mapping.port, mapping.end_port))))


def ports_in_name(name: str) -> Ports | None:
    """Return the ports in a name that `bgplb expose` could have given to a pool, or None for any other name."""
    match = re.fullmatch(rf"expose-(?:[-0-9a-f]+-|ipv6-)?(tcp|udp)-{_RANGE}(?:-n[0-9]+)?", name)
    return Ports(match[1], int(match[2]), int(match[3] or match[2])) if match else None


def is_single_forward(pool: PoolSpec) -> bool:
    """Return whether the pool is just one port forward, as `bgplb expose` writes it without --share-pool."""
    return len(pool.forwards) == 1 and not pool.outbound and is_editable(pool)


def is_editable(pool: PoolSpec) -> bool:
    """Return whether the pool has the form that `bgplb expose` writes.

    That is for each port mapping, in order, a forward of the same ports to one host. It has one address, and a further
    one only if a mapping leads there.
    """
    if len(pool.port_mappings) != len(pool.forwards) or len({each.to for each in pool.forwards}) > 1:
        return False
    pairs = zip(pool.port_mappings, pool.forwards, strict=True)
    paired = all((mapping.protocol, mapping.ports) == (each.protocol, each.ports) for mapping, each in pairs)
    one_address = len(pool.addresses) == 1 and ip_network(pool.addresses[0]).num_addresses == 1
    mapped = [each.to for each in pool.port_mappings]
    all_mapped = {*pool.addresses} == {str(ip_network(x)) for x in mapped} and mapped == [
        x.address for x in pool.forwards
    ]
    one_version = len({each.version for each in pool.port_mappings}) == 1
    return paired and (one_address or (all_mapped and one_version)) and bool(pool.forwards or pool.outbound)


def shared_pool_name(host: str, version: int) -> str:
    """Return the name of the pool for several ports of one service host, such as `expose-host-192-168-1-20`."""
    if is_name(host):
        return f"expose-host-{re.sub('[._]', '-', host)[:44].rstrip('-')}{'-ipv6' * (version == 6)}"
    return f"expose-host-{_dashed(host) or (GATEWAY if version == 4 else f'{GATEWAY}-ipv6')}"


def outbound_pool_name(version: int, public: str) -> str:
    return "-".join(filter(None, ("outbound", _dashed(public) or ("ipv6" if version == 6 else ""))))


def _dashed(address: str) -> str:
    return re.sub("[.:]", "-", address).rstrip("-")


def parse_allow_list(texts: Sequence[str], version: int) -> list[str]:
    """Parse the values of --allow into prefixes; none for `any`."""
    entries = [entry.strip() for text in texts for entry in text.split(",")]
    if entries == [ANYONE]:
        return []
    for entry in entries:
        with suppress(ValueError):
            if ip_network(client_prefix(entry)).version == version:
                continue
        example = "198.51.100.0/24" if version == 4 else "2001:db8::/32"
        rule = f"an IPv{version} address, a prefix without host bits such as {example}, or '{ANYONE}' alone"
        raise ValueError(f"--allow: {quoted(entry)}: must be {rule}")
    return list(dict.fromkeys(map(client_prefix, entries)))


def ip_version(addresses: Iterable[str], *, ipv6: bool) -> int:
    """Return the IP version implied by `addresses` and --ipv6, by default 4. Raises ValueError if they disagree."""
    versions = {ip_address(address).version for address in addresses if address and not is_name(address)}
    versions |= {6} if ipv6 else set()
    if len(versions) > 1:
        raise ValueError("--to, --address, --pool-address and --ipv6 must agree: IPv4 is not translated to IPv6")
    return max(versions, default=4)
