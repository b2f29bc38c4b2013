"""The range of free LAN addresses from which `bgplb expose` gives pools their session addresses."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace

from fsm.overlap import intersects, span
from fsm.records import EdgeGatewaySpec
from fsm.records.backends import is_name
from fsm.records.forwarding import to_each_target
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.config.problems import quoted
from orchestrator.expose.folder import Folder
from orchestrator.manifests.addresses import prefixes_of
from orchestrator.manifests.loader import Intent
from orchestrator.manifests.session_ranges import EXAMPLES, FIELD, addresses_of, assign, has_range
from orchestrator.site import gateway_lists


def with_ranges(folder: Folder, group: EdgeGatewaySpec, entries: Sequence[str], gateways: Mapping[str, str]) -> Folder:
    """Return the folder with these ranges in place of the group's. `gateways` has their addresses by name.

    Raises BgplbError if a range includes a gateway or a target.
    """
    hosts = [(address, f"the gateway {name}") for name, address in gateways.items()]
    forwards = ((pool.name, x) for pool in folder.intent.pools for x in to_each_target(pool.forwards))
    targets = {(x.to, f"the target of {pool}") for pool, x in forwards if x.to}
    for address, what in sorted({*hosts, *(each for each in targets if not is_name(each[0]))}):
        for entry in entries:
            if any(intersects(span(address), span(prefix)) for prefix in prefixes_of(entry)):
                text = f"RANGE: {quoted(entry)}: must be unused addresses, but {address} is {what}"
                raise BgplbError(ExitCode.BAD_INPUT, text)
    name, data = folder.group_file(group)
    edited = folder.with_files({name: gateway_lists.with_fields(name, data, group.name, {FIELD: list(entries)})})
    return folder if edited.group(group.name) == group else edited


def on_lan(group: EdgeGatewaySpec, networks: Collection[str]) -> EdgeGatewaySpec:
    """Return the group with only the ranges in these `networks` of one of its LANs, if any are given."""
    within = (x for x in group.session_ranges if any(intersects(span(prefixes_of(x)[0]), span(n)) for n in networks))
    return replace(group, session_ranges=tuple(within)) if networks else group


def free_addresses(intent: Intent, group: EdgeGatewaySpec, reserved: Collection[str]) -> Iterator[str]:
    """Return the addresses of the group's ranges that no manifest names, and that are not `reserved`."""
    used = set(reserved)
    for pool in intent.pools_of(group):
        used.update(pool.session_addresses, (each.to for each in to_each_target(pool.forwards)))
        used.update(each.source.partition("/")[0] for each in pool.outbound_sources)
    # The leader's choice is not in the manifests, but rarely differs from this.
    assignment = assign(group, intent.pools, {}, {}, (), by_default=False)
    used.update(*assignment.addresses.values())
    return (address for address in addresses_of(group) if address not in used)


def allocate(intent: Intent, group: EdgeGatewaySpec, version: int, reserved: Collection[str]) -> str:
    """Return a free session address of this IP version. Raises BgplbError if there is none."""
    if not has_range(group, version):
        text = f"this needs a free IPv{version} address on the gateways' LAN; name some outside the DHCP range first:"
        example = " ".join((*group.session_ranges, EXAMPLES[version]))
        raise BgplbError(ExitCode.PREREQUISITE, f"{text}\n    bgplb expose range {example}")
    for address in free_addresses(intent, group, reserved):
        if span(address)[0] == version:
            return address
    advice = "widen it with 'bgplb expose range', or give --share-pool or --no-keep-connections"
    raise BgplbError(
        ExitCode.REFUSED, f"no IPv{version} address of {', '.join(group.session_ranges)} is free; {advice}"
    )
