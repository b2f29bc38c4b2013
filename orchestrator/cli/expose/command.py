"""`bgplb expose`: add, list and remove port forwards by editing the manifest folder."""

import asyncio
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import asdict, replace
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

from dataplane.errors import DataplaneError
from dataplane.host.sockets import listeners, ports_in_use
from dataplane.nft.firewall import redirected_port
from dataplane.rtnetlink.reader import RtnetlinkReader
from fsm.listing import few
from fsm.records import EdgeGatewaySpec, PoolSpec
from fsm.records.forwarding import HOST, PortMapping
from orchestrator.cli.environment import CliError, ConfigOption, Environment, Exit, environment, with_store
from orchestrator.cli.expose.folder import Folder, locate, locked, render
from orchestrator.cli.expose.progress import Outcome, State, await_outcome, check_text, find, outcome, polls
from orchestrator.cli.host_setup import DISTRIBUTE_MANIFESTS, OpenFirewallOption, check_firewall
from orchestrator.cli.output import Format, structured, table
from orchestrator.cli.requests import ask_leader
from orchestrator.cli.status import OutputOption, status_now
from orchestrator.config.cli import CliConfig
from orchestrator.config.problems import ConfigError
from orchestrator.intent import exposures
from orchestrator.intent.exposures import Json
from orchestrator.intent.folder import read_now
from orchestrator.intent.manifests import KINDS
from orchestrator.site import firewall
from orchestrator.site.server import read_server
from orchestrator.store.keys import Keys
from orchestrator.store.port import Store


class _AddByDefault(TyperGroup):
    """Treats `expose 443/tcp ...` and `expose --to ...` as `expose add ...`."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        implied = bool(args) and not args[0].isalpha() and args[0] not in ctx.help_option_names
        return super().parse_args(ctx, ["add", *args] if implied else args)

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        return super().get_command(ctx, "add" if cmd_name[:1].isdigit() else cmd_name)


HELP = """Forward public ports to a service on or behind the gateways. The word `add` is optional.

\b
Examples:
  bgplb expose 443/tcp --to 192.168.1.20:443
  bgplb expose list
  bgplb expose remove 443/tcp
"""
app = typer.Typer(cls=_AddByDefault, no_args_is_help=True, rich_markup_mode=None, help=HELP)


class Check(StrEnum):
    """Values of --check."""

    EVERY_PORT = "every-port"
    FIRST_PORT = "first-port"
    HOST = "host"


Address = Annotated[
    str | None,
    typer.Option(
        "--address", metavar="IP", help="One address of the edge, on its link or routed to it. Default: all its own."
    ),
]
Ipv6 = Annotated[bool, typer.Option("--ipv6", help="IPv6 instead of IPv4; an IPv6 address implies it.")]
Group = Annotated[str | None, typer.Option("--group", metavar="NAME", help="The EdgeGateway, if there are several.")]
Wait = Annotated[
    int, typer.Option("--wait", metavar="SECONDS", min=0, max=86_400, help="Time limit for the result; 0: don't wait.")
]
Manifests = Annotated[
    Path | None, typer.Option("--manifests", metavar="DIR", help="The manifest folder. Default: the orchestrator's.")
]


@contextmanager
def _user_input() -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise CliError(Exit.BAD_INPUT, str(error)) from error


@app.command()
def add(
    ctx: typer.Context,
    ports: Annotated[str, typer.Argument(metavar="PORTS", help="Such as 443/tcp or 5000-5010/udp.")],
    *,
    to: Annotated[
        str, typer.Option(metavar="HOST[:PORT]", help="The service's IP address, or 'gateway' for each gateway itself.")
    ],
    address: Address = None,
    ipv6: Ipv6 = False,
    check: Annotated[
        Check | None, typer.Option(metavar="WHAT", help="What must be up: every-port (default), first-port or host.")
    ] = None,
    http_path: Annotated[str | None, typer.Option(metavar="PATH", help="Also check by HTTP GET, without TLS.")] = None,
    udp_request: Annotated[
        str | None, typer.Option(metavar="HEX", help="A datagram to which the UDP service must reply.")
    ] = None,
    pool_address: Annotated[
        str | None, typer.Option(metavar="IP", help="Private address of a new pool. Default: from 10.79.0.0/16.")
    ] = None,
    group: Group = None,
    open_firewall: OpenFirewallOption = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Print the manifest, and change nothing.")] = False,
    wait: Wait = 60,
    manifests: Manifests = None,
    config: ConfigOption = None,
) -> None:
    """Forward ports to a service, and wait until its health check passes.

    Run it on the server. It writes one EIPPool manifest; repeat it to change the target. All other ports stay with the
    server, and a port in use there is refused (exit code 6). If the service is down or a firewall is in the way, the
    manifest stays, the fix is printed, and the exit code is 1.

    \b
    Examples:
      bgplb expose 443/tcp --to 192.168.1.20:443
      bgplb expose 80/tcp --to gateway:8080 --http-path /healthz
      bgplb expose 10000-10100/udp --to 192.168.1.30 --check host
      bgplb expose 22/tcp --to 192.168.1.20 --address 203.0.113.11
    """
    env = environment(ctx)
    with _user_input():
        protocol, first, last = exposures.parse_ports(ports)
        target = exposures.parse_target(to, first, last)
        public = exposures.parse_address("--address", address)
        private = exposures.parse_address("--pool-address", pool_address)
        version = exposures.ip_version((target[0], public, private), ipv6=ipv6)
        if http_path is not None and protocol != "tcp":
            raise ValueError("--http-path needs a TCP port; for UDP there is --udp-request")
    settings = {"check": check and check.title().replace("-", ""), "udpRequest": udp_request}
    with locked(locate(env, manifests)) as folder, _user_input():
        edges, own = folder.group(group), _edge_addresses(env)
        if target[0] and target[0] in {public, *(edge.endpoint for edge in edges.edges)}:
            raise ValueError(
                f"--to: {target[0]} is where clients connect; give the service's address on the gateways' LAN"
            )
        if private and private in {target[0], public, *own}:
            raise ValueError(f"--pool-address: {private} is in use; it must be a private address that no host has")
        private = private or exposures.free_address(folder.intent, version, (target[0], public, *own))
        mapping = PortMapping(_as_seen(public, edges, own), protocol, first, last, private)
        before, document = _starting_point(folder, edges, mapping)
        if before is None and own and mapping.address in {"", *own}:
            _require_free(mapping, own)
        document, name = exposures.configured(document, target, settings, http_path), document["metadata"]["name"]
        spec = folder.preview(name, document)
        if dry_run:
            print(render(document), end="")
            return
        if open_firewall:
            _open_firewall(env, on_edge=bool(own))
        if spec != before:
            folder.save(name, document)
        print(f"{folder.file_of(name)}: {'unchanged' if spec == before else 'updated' if before else 'created'}")
    if spec != before:
        _note_other_orchestrators(env)
    if wait and not edges.gateways:
        raise CliError(Exit.CHECK_FAILED, f"{mapping.label} is not served until a gateway joins")
    if wait:
        result = await_outcome(env, config, spec, wait)
        if before is None:
            _undo_if_in_use(folder.path, spec, result)
        _report(spec, edges, result, extra=mapping.address not in {"", *own})


def _note_other_orchestrators(env: Environment) -> None:
    """On a server with further orchestrators, print how to give them the changed manifests."""
    with suppress(ConfigError, OSError):
        if (server := read_server(env.etc)) and len(server.site.orchestrators) > 1:
            print(f"next: {DISTRIBUTE_MANIFESTS}", flush=True)


def _edge_addresses(env: Environment) -> set[str]:
    """Return this host's addresses if it is an edge, otherwise none."""
    if not (env.etc / "edge-agent.yaml").exists():
        return set()
    with closing(RtnetlinkReader()) as reader:
        return {each.cidr.partition("/")[0] for each in reader.read_addresses(reader.read_links())}


def _as_seen(address: str, group: EdgeGatewaySpec, own: set[str]) -> str:
    """Return `address`, or "" (meaning the edge's own address) if it is an edge's public address behind 1:1 NAT.

    NAT rewrites the destination, so a rule for the public address would never match. `own` holds this host's interface
    addresses, and is empty unless this host is an edge.
    """
    return "" if own and address in {edge.endpoint for edge in group.edges} - own else address


def _starting_point(folder: Folder, group: EdgeGatewaySpec, mapping: PortMapping) -> tuple[PoolSpec | None, Json]:
    """Return the pool and manifest that expose these ports already, or None and a new manifest."""
    for pool in (pool for pool in folder.intent.pools if pool.gateway_ref == group.name):
        for other in filter(mapping.overlaps, pool.port_mappings):
            if other.ports != mapping.ports:
                raise CliError(
                    Exit.REFUSED, f"{mapping.label} overlaps {other.label} of {pool.name}; remove that first"
                )
            return pool, folder.document(pool)
    name = base = exposures.pool_name(mapping)
    copies = 1
    while folder.file_of(name).exists():  # another group has these ports, or the file was edited to have others
        copies += 1
        name = f"{base[:58]}-n{copies}"
    return None, exposures.manifest(name, group.name, mapping)


def _require_free(mapping: PortMapping, own: set[str]) -> None:
    """Raise CliError if a socket or a foreign NAT rule uses one of the ports. `own` are this host's addresses."""
    if taken := ports_in_use(mapping, listeners([mapping.protocol])):
        text = f"port {few(map(str, taken))}/{mapping.protocol} is in use on this server"
        raise CliError(Exit.REFUSED, f"{text} (see 'ss -lnp sport = {taken[0]}'); choose another port or --address")
    try:
        ruleset = asyncio.run(firewall.listing())
    except DataplaneError as error:
        raise CliError(Exit.PREREQUISITE, f"cannot check this server's NAT rules: {error}") from error
    addresses = [mapping.address] if mapping.address else [ip for ip in own if (":" in ip) == (mapping.version == 6)]
    if found := redirected_port(ruleset, addresses, mapping.protocol, mapping.ports):
        text = f"port {found[0]}/{mapping.protocol} is in use on this server by the NAT rule {found[1]}"
        raise CliError(Exit.REFUSED, f"{text}; choose another port or --address")


def _open_firewall(env: Environment, *, on_edge: bool) -> None:
    if not on_edge:
        raise CliError(Exit.REFUSED, "--open-firewall changes only this host, which is not an edge; leave it out")
    try:
        check_firewall(env, (), add=True)
    except DataplaneError as error:
        raise CliError(Exit.PREREQUISITE, f"the firewall rules could not be added: {error}") from error


def _undo_if_in_use(path: Path, spec: PoolSpec, result: Outcome) -> None:
    """Delete a new port forward's manifest and raise CliError if an edge reports that the port is in use.

    The ports of a remote edge cannot be checked before the manifest is written.
    """
    if refusals := [f"{host}: {x['detail']}; {x['fix']}" for host, x in result.faults if x["kind"] == "in-use"]:
        with locked(path) as folder:
            if spec in folder.intent.pools:
                folder.delete(spec)
        raise CliError(Exit.REFUSED, "\n".join([*refusals, "the manifest was deleted again"]))


def _report(spec: PoolSpec, group: EdgeGatewaySpec, result: Outcome, *, extra: bool) -> None:
    """Print whether a port forward works, and how to fix its faults. Raises CliError unless it works."""
    (mapping,), (forward,) = spec.port_mappings, spec.forwards
    endpoint = group.edges[0].endpoint
    if not mapping.address and (":" in endpoint) == (mapping.version == 6):
        mapping = replace(mapping, address=endpoint)
    route = f"{mapping.label} -> {forward.target}"
    for host, kind, fix in dict.fromkeys((host, x["kind"], x["fix"]) for host, x in result.faults if x["fix"]):
        print(f"On {host}, run:\n    {fix}" if kind in ("dropped", "closed") else f"On {host}: {fix}")
    if result.state is not State.SERVED:
        lines = [f"{route} is not served:", *result.reasons]
        if result.service_failing and len(forward.ports) > 1 and forward.check != HOST:
            lines.append("if the service opens its ports on demand, repeat with --check first-port or --check host")
        lines.append(f"it will be once that is fixed; to give up: bgplb expose remove {spec.name}")
        raise CliError(Exit.CHECK_FAILED if result.state is State.DOWN else Exit.TIMED_OUT, "\n".join(lines))
    print(f"{route} is served by {result.owner}; standby: {result.standby or 'none'}")
    print(f"Checked from the gateways: {check_text(spec, forward)}.")
    if forward.protocol == "udp" and not forward.udp_request and forward.check != HOST:
        print("A hung or firewalled UDP service passes that check; --udp-request makes it require a reply.")
    provider = f"delivers {mapping.address} to the server" if extra else "lets this traffic reach the server"
    print(f"Not checked: that your provider {provider}.")
    for reason in result.reasons:
        print(f"warning: {reason}", file=sys.stderr)


@app.command("list")
def list_(
    ctx: typer.Context, output: OutputOption = Format.TABLE, manifests: Manifests = None, config: ConfigOption = None
) -> None:
    """List the exposed ports, whether they are served, and what their health checks prove.

    \b
    Examples:
      bgplb expose list
      bgplb expose list -o json
    """
    env = environment(ctx)
    with locked(locate(env, manifests)) as folder:
        pools = [pool for pool in folder.intent.pools if pool.port_mappings]
    try:
        status = status_now(env, None, config, None) if pools else {}
    except CliError as error:
        status = {}
        print(f"warning: the state is unknown: {error}", file=sys.stderr)
    rows = [row for pool in pools for row in _rows(pool, outcome(status, pool) if status else Outcome(State.UNKNOWN))]
    if not structured({"schema": 1, "exposures": rows}, output):
        columns = ("ports", "target", "state", "gateway", "pool", "check")
        table(
            [each.upper() for each in columns], [[row[each] for each in columns] for row in rows], "nothing is exposed"
        )
        for reason in dict.fromkeys(reason for row in rows for reason in row["reasons"]):
            print(f"- {reason}")


def _rows(pool: PoolSpec, result: Outcome) -> Iterator[Json]:
    for mapping in pool.port_mappings:
        forwards = list(filter(replace(mapping, address=mapping.to).overlaps, pool.forwards))
        yield {
            "ports": mapping.label,
            "target": ", ".join(each.target for each in forwards) or mapping.to,
            "state": str(result.state),
            "gateway": result.owner,
            "pool": pool.name,
            "check": "; ".join(check_text(pool, each) for each in forwards),
            "reasons": list(result.reasons),
            "mapping": asdict(mapping),
        }


@app.command()
def remove(
    ctx: typer.Context,
    ports: Annotated[str, typer.Argument(metavar="PORTS", help="The ports as they were exposed, or the pool's name.")],
    *,
    address: Address = None,
    ipv6: Annotated[
        bool, typer.Option("--ipv6", help="Only IPv6, if the ports are exposed for both versions.")
    ] = False,
    group: Group = None,
    wait: Wait = 60,
    manifests: Manifests = None,
    config: ConfigOption = None,
) -> None:
    """Close exposed ports, end their connections and delete their manifest. Succeeds if they are not exposed.

    \b
    Examples:
      bgplb expose remove 443/tcp
      bgplb expose remove 22/tcp --address 203.0.113.11
    """
    env = environment(ctx)
    with locked(locate(env, manifests)) as folder, _user_input():
        if ports[:1].isalpha():
            doomed, names = [pool for pool in folder.intent.pools if pool.name == ports], {ports}
        else:
            edges = folder.group(group)
            public = _as_seen(exposures.parse_address("--address", address), edges, _edge_addresses(env))
            doomed, names = _selected(folder, edges, public, exposures.parse_ports(ports), ipv6=ipv6)
        # An interrupted removal has left no file, but its pool may still be in force.
        names = {name for name in names if name.startswith("expose-")} - {pool.name for pool in folder.intent.pools}
        for pool in doomed:
            folder.delete(pool)
            names.add(pool.name)
            print(f"{folder.file_of(pool.name)}: deleted")
    if doomed:
        _note_other_orchestrators(env)
    if wait:
        _await_removal(env, config, folder.path, names, wait)
        print(f"{ports} is {'no longer' if doomed else 'not'} exposed")
    for forward in (each for pool in doomed for each in pool.forwards if not each.to):
        print(f"If you opened {forward.target}/{forward.protocol} in the gateways' firewalls, you can close it again.")


def _selected(
    folder: Folder, group: EdgeGatewaySpec, address: str, ports: tuple[str, int, int], *, ipv6: bool
) -> tuple[list[PoolSpec], set[str]]:
    """Return the pools that expose exactly these ports, and the names that such pools get by default."""
    targets = [net for version, net in exposures.POOL_RANGES.items() if version == 6 or not ipv6]
    wanted = [PortMapping(address, *ports, to) for to in ([address] if address else targets)]
    similar = [
        (pool, other)
        for pool in folder.intent.pools
        for other in pool.port_mappings
        if pool.gateway_ref == group.name
        and any(replace(x, address=address or other.address).overlaps(other) for x in wanted)
    ]
    exact = [pool for pool, other in similar if (other.address, other.ports) == (address, wanted[0].ports)]
    if similar and not exact:
        others = few(f"{other.label} ({pool.name})" for pool, other in similar)
        raise CliError(Exit.NOT_FOUND, f"no exposure is exactly {wanted[0].label}; give the pool's name: {others}")
    return exact, {exposures.pool_name(each) for each in wanted}


async def _without_manifest(path: Path, store: Store, cli: CliConfig) -> set[str]:
    """Return the KIND/NAME of every manifest object that is stored in etcd but missing from the folder `path`."""
    prefix = Keys(cli.etcd.prefix).specs_prefix
    stored = {kv.key.removeprefix(prefix) for kv in (await store.list(prefix)).items}
    return {name for name in stored if name.partition("/")[0] in KINDS} - set(map("/".join, read_now(path).origins))


def _await_removal(env: Environment, config: Path | None, path: Path, names: set[str], wait_s: int) -> None:
    """Wait until the named pools, whose manifests were deleted, are gone. Raises CliError on timeout.

    If the leader missed the deletion, it is asked to prune the pools, unless that would delete other objects too.
    """
    reasons: list[str] = []
    for status in polls(env, config, wait_s):
        left = [pool for name in names if (pool := find(status, name))]
        if not left:
            return
        reasons = status["verdict"]["reasons"]
        if any(each["type"] == "IntentMissing" for pool in left for each in pool["conditions"]):
            missing = with_store(env, config, partial(_without_manifest, path))
            if missing and missing <= {f"EIPPool/{name}" for name in names}:  # pruning deletes all that is missing
                ask_leader(env, config, "prune", "intent", "bgplb expose remove")
    raise CliError(
        Exit.TIMED_OUT, "\n".join([f"the manifest is deleted, but its pool remains after {wait_s} s", *reasons])
    )
