"""Plans and saves the manifests of `bgplb expose add`. The ports of one command are saved together or not at all."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

from fsm.records import EdgeGatewaySpec, PoolSpec
from fsm.records.forwarding import PortMapping
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.intent import exposures
from orchestrator.intent.exposures import Json, Ports
from orchestrator.intent.loader import Intent
from orchestrator.site.expose import networks, server
from orchestrator.site.expose.folder import Folder, locked, render
from orchestrator.status.document import FaultStatus


@dataclass(frozen=True)
class Exposure:
    """A port range to forward to `target` (address, port). See `exposures.with_target` for the other fields."""

    ports: Ports
    target: tuple[str, int]
    settings: Json
    http_path: str | None
    http: Json | None = None


@dataclass(frozen=True)
class Addresses:
    """The IP version and addresses that a command asks for. An empty address was not given."""

    version: int
    public: str
    pool: str


@dataclass(frozen=True)
class Change:
    """A pool's manifest and spec after the command, and its spec and file before, which a new pool lacks."""

    document: Json
    spec: PoolSpec
    before: PoolSpec | None
    content_before: bytes | None

    @property
    def summary(self) -> str:
        """What saving does, with the target that it replaces."""
        if self.before is None or self.before == self.spec:
            return "unchanged" if self.before else "created"
        old, new = self.before.forwards[0].target, self.spec.forwards[0].target
        label = self.spec.port_mappings[0].label
        return "updated" if old == new else f"updated: {label} goes to {new}, no longer to {old}"


def http_check(http_path: str | None, https_path: str | None, host: str | None, *, verify: bool | None) -> Json:
    """Return the fields of `healthCheck` that these options give. Raises ValueError if they contradict each other."""
    if http_path is not None and https_path is not None:
        raise ValueError("give either --http-path or --https-path")
    scheme = "HTTP" if http_path is not None else "HTTPS" if https_path is not None else None
    path = https_path if http_path is None else http_path
    fields = {"path": path, "scheme": scheme, "host": host, "verifyCertificate": verify}
    return {key: value for key, value in fields.items() if value is not None}


def build_exposures(
    ranges: Sequence[Ports], targets: Sequence[tuple[str, int]], settings: Json, udp_request: str | None, http: Json
) -> list[Exposure]:
    """Return an exposure for each range, with the check options that suit its protocol. Raises ValueError."""
    protocols = {ports.protocol for ports in ranges}
    if http and "tcp" not in protocols:
        option = "--https-path" if http.get("scheme") == "HTTPS" else "--http-path"
        raise ValueError(f"{option} needs a TCP port; for UDP there is --udp-request")
    result = []
    for ports, target in zip(ranges, targets, strict=True):
        request = udp_request if ports.protocol == "udp" or "udp" not in protocols else None
        http_fields = http if ports.protocol == "tcp" else {}
        result.append(Exposure(ports, target, settings | {"udpRequest": request}, http_fields.get("path"), http_fields))
    return result


def plan(
    folder: Folder,
    group: EdgeGatewaySpec,
    requests: Sequence[Exposure],
    addresses: Addresses,
    own: set[str],
    site_networks: Callable[[], Sequence[networks.Network]],
) -> list[Change]:
    """Return a validated change for each exposure, without writing. `own` are this host's addresses if it is an edge.

    `site_networks` is called only if a pool is created. Raises ValueError for bad input, and BgplbError if a port is
    taken.
    """
    target, public = requests[0].target[0], addresses.public
    if target and target in {public, *(edge.endpoint for edge in group.edges)}:
        raise ValueError(f"--to: {target} is where clients connect; give the service's address on the gateways' LAN")
    for pool in (pool for pool in folder.intent.pools if pool.gateway_ref == group.name):
        if target in pool.session_addresses:
            raise ValueError(f"--to: {target} is a session address of {pool.name}; give the service's own address")
    reserved = [target, public, *own]
    if addresses.pool and addresses.pool in reserved:
        raise ValueError(f"--pool-address: {addresses.pool} is in use; it must be a private address that no host has")
    in_use = cache(lambda: [*site_networks(), *(networks.likely_networks(target, "the target") if target else ())])
    manifests: dict[str, Json] = {}
    for item in requests:
        ports, any_address = item.ports, exposures.POOL_RANGES[addresses.version]
        address = server.mapping_address(public, group, own)
        mapping = PortMapping(address, ports.protocol, ports.first, ports.last, any_address)
        if existing := _existing(folder, group, mapping):
            document = folder.document(existing)
            if addresses.pool not in ("", current := existing.port_mappings[0].to):
                text = f"--pool-address: {existing.name} has {current}; to change that, remove the exposure first"
                raise BgplbError(ExitCode.REFUSED, text)
        else:
            if own and mapping.address in {"", *own}:
                server.require_free(mapping, own)
            mapping = replace(mapping, to=_pool_address(folder.intent, addresses, reserved, in_use()))
            document = exposures.manifest(_free_name(folder, mapping), group.name, mapping)
            reserved.append(mapping.to)
        name = document["metadata"]["name"]
        manifests[name] = exposures.with_target(document, item.target, item.settings, item.http_path, item.http)
    before, after = {pool.name: pool for pool in folder.intent.pools}, folder.preview_all(manifests)
    return [Change(item, after[name], before.get(name), folder.content(name)) for name, item in manifests.items()]


def _pool_address(
    intent: Intent, addresses: Addresses, reserved: Sequence[str], in_use: Sequence[networks.Network]
) -> str:
    """Return the address for a new pool: the requested one if it is usable, or else a free one. Raises ValueError."""
    configured = [
        network
        for pool in intent.pools
        for host in filter(None, (*pool.session_addresses, *(forward.to for forward in pool.forwards)))
        for network in networks.likely_networks(host, f"{host} in {pool.name}")
    ]
    in_use = [*in_use, *configured]
    if not addresses.pool:
        return exposures.free_address(intent, addresses.version, [*reserved, *(each.prefix for each in in_use)])
    networks.require_unused(addresses.pool, in_use)
    return addresses.pool


def _existing(folder: Folder, group: EdgeGatewaySpec, mapping: PortMapping) -> PoolSpec | None:
    """Return the pool that exposes these ports already. Raises BgplbError if one exposes only some, or more."""
    for pool in (pool for pool in folder.intent.pools if pool.gateway_ref == group.name):
        for other in filter(mapping.overlaps, pool.port_mappings):
            if other.ports != mapping.ports:
                text = f"{mapping.label} overlaps {other.label} of {pool.name}; remove that first"
                raise BgplbError(ExitCode.REFUSED, text)
            return pool
    return None


def _free_name(folder: Folder, mapping: PortMapping) -> str:
    name = stem = exposures.pool_name(mapping)
    copies = 1
    while folder.file_of(name).exists():  # another group has these ports, or the file was edited to have others
        copies += 1
        name = f"{stem[:58]}-n{copies}"
    return name


def save(folder: Folder, changes: Sequence[Change]) -> bool:
    """Write the manifests that differ, and return whether there were any."""
    modified = (change for change in changes if change.spec != change.before)
    contents = {change.spec.name: render(change.document).encode() for change in modified}
    folder.replace_all(contents)
    return bool(contents)


def undo_if_in_use(path: Path, changes: Sequence[Change], faults: Sequence[Sequence[tuple[str, FaultStatus]]]) -> None:
    """Undo all changes and raise BgplbError if an edge reports that the port of a new exposure is in use.

    `faults` has the (host, fault) pairs of each change. A remote edge's ports cannot be checked before saving.
    """
    of_new = (x for each, result in zip(changes, faults, strict=True) if each.before is None for x in result)
    if conflicts := [f"{host}: {x['detail']}; {x['fix']}" for host, x in of_new if x["kind"] == "in-use"]:
        with locked(path) as folder:
            written = [each for each in changes if each.spec != each.before and each.spec in folder.intent.pools]
            folder.replace_all({each.spec.name: each.content_before for each in written})
        undone = "the manifest was deleted again" if len(changes) == 1 else "all manifests are as before"
        raise BgplbError(ExitCode.REFUSED, "\n".join([*conflicts, undone]))
