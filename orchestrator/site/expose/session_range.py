"""The range of free LAN addresses from which `bgplb expose` gives pools their session addresses."""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from ipaddress import ip_network

from fsm.overlap import intersects, span
from fsm.records import EdgeGatewaySpec
from fsm.records._forwards import to_each_target
from fsm.records._host_names import is_name
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.config.problems import ConfigError, quoted
from orchestrator.intent._spelling import typed_range
from orchestrator.intent.addresses import prefixes_of
from orchestrator.intent.forwarding import unicast
from orchestrator.intent.loader import Intent
from orchestrator.site import gateway_lists
from orchestrator.site.expose.folder import Folder

_EXAMPLES = {4: "192.168.1.240-192.168.1.250", 6: "fd00::f0-fd00::ff"}
_MAX_ADDRESSES = 1024


def parse(text: str) -> str:
    """Return a range, prefix or address of the command line as a manifest entry. Raises ValueError."""
    try:
        entry = typed_range(text)
        networks = [ip_network(each) for each in prefixes_of(entry)]
        unicast(str(networks[0].network_address))
        is_valid = not entry.startswith("0.") and not entry.endswith("-")  # an inverse netmask, or half a range
        if is_valid and sum(network.num_addresses for network in networks) <= _MAX_ADDRESSES:
            return entry
    except (ValueError, TypeError):
        pass
    rule = f"at most {_MAX_ADDRESSES} unused LAN addresses, such as {_EXAMPLES[4]} or {_EXAMPLES[6]}"
    raise ValueError(f"RANGE: {quoted(text)}: must be {rule}")


def save(folder: Folder, group: EdgeGatewaySpec, entries: Sequence[str], hosts: Collection[tuple[str, str]]) -> None:
    """Replace the group's ranges. Raises BgplbError if one includes a host of `hosts`, (address, description) pairs."""
    forwards = ((pool.name, x) for pool in folder.intent.pools for x in to_each_target(pool.forwards))
    targets = {(x.to, f"the target of {pool}") for pool, x in forwards if x.to}
    for address, what in sorted({*hosts, *(each for each in targets if not is_name(each[0]))}):
        for entry in entries:
            if any(intersects(span(address), span(prefix)) for prefix in prefixes_of(entry)):
                text = f"RANGE: {quoted(entry)}: must be unused addresses, but {address} is {what}"
                raise BgplbError(ExitCode.BAD_INPUT, text)
    try:
        gateway_lists.set_fields(folder.path, group.name, {"sessionAddressRanges": list(entries)})
    except ConfigError as error:
        raise BgplbError(ExitCode.BAD_INPUT, str(error)) from error


def on_lan(group: EdgeGatewaySpec, networks: Collection[str]) -> EdgeGatewaySpec:
    """Return the group with only the ranges in these `networks` of one of its LANs, if any are given."""
    within = (x for x in group.session_ranges if any(intersects(span(prefixes_of(x)[0]), span(n)) for n in networks))
    return replace(group, session_ranges=tuple(within)) if networks else group


def has_range(group: EdgeGatewaySpec, version: int) -> bool:
    return any(span(prefix)[0] == version for entry in group.session_ranges for prefix in prefixes_of(entry))


def free_addresses(intent: Intent, group: EdgeGatewaySpec, reserved: Collection[str]) -> Iterator[str]:
    """Yield the addresses of the group's ranges that no manifest names, and that are not `reserved`."""
    used = set(reserved)
    for pool in intent.pools_of(group):
        used.update(pool.session_addresses, (each.to for each in to_each_target(pool.forwards)))
        used.update(each.source.partition("/")[0] for each in pool.outbound_sources)
    for network in (ip_network(prefix) for entry in group.session_ranges for prefix in prefixes_of(entry)):
        for address in map(str, (network[index] for index in range(min(network.num_addresses, _MAX_ADDRESSES)))):
            if address not in used and not address.endswith((".0", ".255", "::")):
                yield address


def allocate(intent: Intent, group: EdgeGatewaySpec, version: int, reserved: Collection[str]) -> str:
    """Return a free session address of this IP version. Raises BgplbError if there is none."""
    if not has_range(group, version):
        text = f"this needs a free IPv{version} address on the gateways' LAN; name some outside the DHCP range first:"
        example = " ".join((*group.session_ranges, _EXAMPLES[version]))
        raise BgplbError(ExitCode.PREREQUISITE, f"{text}\n    bgplb expose range {example}")
    for address in free_addresses(intent, group, reserved):
        if span(address)[0] == version:
            return address
    advice = "widen it with 'bgplb expose range', or give --share-pool or --no-keep-connections"
    raise BgplbError(
        ExitCode.REFUSED, f"no IPv{version} address of {', '.join(group.session_ranges)} is free; {advice}"
    )
