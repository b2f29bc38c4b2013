"""Prints whether port forwards work, for `bgplb expose` and `bgplb apply`."""

import sys
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from ipaddress import ip_network
from itertools import product

from fsm.health.skipped import KEPT_PORT, NO_FAMILY
from fsm.records import EdgeGatewaySpec, PoolSpec
from fsm.records.forwarding import HOST, NO_CHECK, Forward, PortMapping, to_each_target
from fsm.records.return_routes import OUTBOUND_ROUTE, RETURN_ROUTE
from fsm.text import name_list
from orchestrator.cli.expose.access import Access
from orchestrator.cli.expose.listing import is_portable, outbound_rows
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.expose import hiding, host_script
from orchestrator.expose.host_routes import host_routes
from orchestrator.expose.outbound_ports import port_warnings
from orchestrator.expose.progress import SAVED, STEP_FAULTS, Outcome, State, check_text
from orchestrator.expose.saving import Change
from orchestrator.expose.workflow import Planned
from orchestrator.status.backends import uneven_spread_notes
from orchestrator.status.exposures import public_addresses
from orchestrator.status.names import address_of, with_address
from orchestrator.status.units import count

_WORKS_LATER = "it is saved, and will be served once that is fixed"
_SHARED_SOURCE_RISKS = {
    **dict.fromkeys((22, 2222), ", so a few failed logins lock out everyone"),
    **dict.fromkeys((25, 465, 587), ", and may relay mail for anyone"),
    53: ", and may resolve names for anyone",
    3306: ", so one client's aborted connections block all others; see max_connect_errors",
}
"""By well-known port, the harm when clients are hidden."""


def report(
    results: Sequence[tuple[PoolSpec, Outcome]],
    group: EdgeGatewaySpec,
    own: Collection[str],
    access: Access | None = None,
    created: Collection[PoolSpec] = (),
    *,
    is_of_file: bool = False,
) -> None:
    """Print whether port forwards work, and how to fix their faults. Raises BgplbError unless all of them work.

    `own` are the edge's addresses, if they are known. `created` are the command's new pools, as it saved them.
    `is_of_file` leaves out the advice on how to undo a command.
    """
    access = access or Access({})
    for spec in (spec for spec, result in results if result.is_off):
        print(f"The service of {spec.name} is off. It is optional, and will be served once it answers.")
    results = [(spec, result) for spec, result in results if not result.is_off]
    waiting = [(spec, result) for spec, result in results if result.needs_step and not result.service_failing]
    results = [each for each in results if each not in waiting]
    _print_fixes(result for _, result in results)
    served = [(spec, result) for spec, result in results if result.state is State.SERVED]
    for spec, result in served:
        for mapping, forward in zip(spec.port_mappings, spec.forwards, strict=True):
            _print_served(spec, group, result, mapping, forward, access)
        for note in result.notes:
            print(f"Note: {note}.")
        if len(spec.gateways) > spec.spread:
            first, backups = (", ".join(x) for x in (spec.gateways[: spec.spread], spec.gateways[spec.spread :]))
            print(f"Backup: {backups}. It returns to {first} after a hold-down of at least {group.failback_delay_s} s.")
        if result.keeps_connections and all(is_portable(spec, each) for each in spec.forwards):
            print("Open connections survive a gateway's power cut.")
    for reason in dict.fromkeys(reason for _, result in served for reason in result.reasons):
        print(f"warning: {reason}", file=sys.stderr)
    if failed := [(spec, result) for spec, result in results if result.state is not State.SERVED]:
        down = any(result.state is State.DOWN or result.is_refused for _, result in failed)
        if is_of_file:
            lines = [*dict.fromkeys(x for spec, result in failed for x in _failure(spec, group, result)), _WORKS_LATER]
        else:
            lines = [x for each in failed for x in (*_failure(each[0], group, each[1]), _way_back(*each, created))]
        raise BgplbError(ExitCode.CHECK_FAILED if down else ExitCode.TIMED_OUT, "\n".join(lines))
    if waiting:
        raise BgplbError(ExitCode.PREREQUISITE, "\n".join(_step_is_missing(waiting)))


def _step_is_missing(results: Sequence[tuple[PoolSpec, Outcome]]) -> Iterator[str]:
    hosts = {host for _, result in results for host in result.needs_step}
    yield f"{name_list(hosts)} has not taken the step above, or its firewall admits only the LAN"
    yield "the change is saved, and takes effect by itself afterwards; until then a new port stays closed"
    yield f"if that host cannot take the step, give {hiding.OPTION}, with which {hiding.CONSEQUENCE}"


def _print_fixes(results: Iterable[Outcome]) -> None:
    fixes = (
        (host, x["kind"], x["fix"])
        for result in results
        for host, x in result.faults
        if x["fix"] and not (host in result.left_out and x["kind"] in (KEPT_PORT, NO_FAMILY))
    )
    for host, kind, fix in dict.fromkeys(fixes):
        if kind not in (RETURN_ROUTE, OUTBOUND_ROUTE, *STEP_FAULTS):  # their fix is for another host
            print(f"On {host}, run:\n    {fix}" if kind in ("dropped", "closed") else f"On {host}: {fix}")
        else:
            print(f"To fix it, {fix}.")


def _print_served(
    spec: PoolSpec, group: EdgeGatewaySpec, result: Outcome, mapping: PortMapping, forward: Forward, access: Access
) -> None:
    unchecked = forward.check == NO_CHECK and spec.health_check is None
    verb = "forwarded" if unchecked or (result.unproven and forward.protocol == "udp") else "served"
    in_use = forward.to_backup() if result.on_backup else forward
    route = _route(mapping, in_use, group, result.left_out)
    route = with_address(route, address_of(result.names, in_use.to, in_use.version))
    print(f"{route} is {verb} by {_carriers(result)}")
    if mapping.address and group.independent_edges:
        print(f"Only the server that receives {mapping.address} serves it; without --address, all would.")
    elif result.left_out:
        print(f"It is not served on {name_list(result.left_out)} at present.")
    for line in access.lines(mapping):
        print(line)
    if forward.backup_port:
        print(f"While {forward.target} fails its check, new connections go to {forward.to_backup().target}.")
    if result.absent:
        print(f"Note: {result.absent}.")
    if unchecked:
        print("The service is not checked: if it stops, the status stays OK and the pool does not move.")
    else:
        print(f"Checked from the gateways: {check_text(spec, forward)}.")
    if (check := spec.health_check) and check.path and not check.tls and check.port == forward.port:
        print(
            "A redirect passes that check too; for a proxy that redirects to HTTPS, use --https-path on its TLS port."
        )
    if (
        forward.protocol == "udp"
        and not forward.udp_request
        and forward.check not in (HOST, NO_CHECK)
        and not result.unproven
    ):
        print("A hung or firewalled UDP service passes that check; --udp-request makes it require a reply.")


def report_outbound(source: str, spec: PoolSpec, result: Outcome, group: EdgeGatewaySpec) -> None:
    """Print whether the prefix `source` leaves from the public address. Raises BgplbError unless it does."""
    _print_fixes([result])
    host = source.partition("/")[0]
    unrouted = any(x["kind"] == OUTBOUND_ROUTE and x.get("subject") == host for _, x in result.faults)
    if result.state is not State.SERVED or unrouted:
        has_failed = unrouted or result.is_refused or result.state is State.DOWN
        code = ExitCode.CHECK_FAILED if has_failed else ExitCode.TIMED_OUT
        raise BgplbError(
            code, "\n".join([f"{source} does not leave from the public address yet:", *result.reasons, SAVED])
        )
    (row,) = (row for row in outbound_rows(spec, result) if row["source"] == source)
    endpoint = next((x for x in group.edges if x.name not in result.left_out), group.edges[0]).endpoint
    own = endpoint if ":" not in source and ":" not in endpoint else "the server's address"
    public = row["public_address"] or own
    print(f"{source} leaves from {public}, through {result.owner}; standby: {result.standby or 'none'}")
    print("Its route is checked only if it is a single host that answers ping.")
    for reason in result.reasons:
        print(f"warning: {reason}", file=sys.stderr)


def print_route_hints(planned: Planned) -> None:
    """Print the script for each outbound host whose routes the command has changed."""
    mtu, homes = planned.group.device_mtu, planned.site.homes
    before = homes.pools_by_lan(planned.folder.intent.pools_of(planned.group))
    specs = [*planned.specs, *(each.before for each in planned.changes if each.before), *planned.deleted]
    hosts = set()
    for network in {ip_network(each.source) for spec in specs for each in spec.outbound_sources}:
        if network.num_addresses == 1:
            hosts.add(str(network.network_address))
        else:
            print(f"On each host of {network}, run what 'bgplb expose routes HOST' prints.")
    for host, (lan, pools) in product(sorted(hosts), homes.pools_by_lan(planned.pools).items()):
        if (needed := host_routes(host, pools, mtu)) != host_routes(host, before[lan], mtu):
            where, words = (f"{host} on the LAN of {lan}", f"{host} --lan {lan}") if lan else (host, host)
            print(f"\nOn {where}, run this script as root; 'bgplb expose routes {words}' prints it again:\n")
            print(host_script.script(needed), flush=True)


def print_warnings(planned: Planned, *, dry_run: bool) -> None:
    """Print the warnings and notes on the changed exposures. A dry run warns only of their checks."""
    found = filter(None, map(http_check_warning, planned.specs)) if dry_run else warnings(planned)
    for warning in dict.fromkeys(found):
        print(f"warning: {warning}", file=sys.stderr)
    for note in _notes_on_spread(planned):
        print(f"note: {note}", file=sys.stderr)


def warnings(planned: Planned) -> Iterator[str]:
    """Yield what the changed exposures may do that their user does not expect."""
    yield from (text for change in planned.changes for text in _hidden_client_warnings(change))
    yield from port_warnings(planned.specs, [x.source for pool in planned.pools for x in pool.outbound_sources])
    yield from filter(None, map(http_check_warning, planned.specs))
    for each in (forward for spec in planned.specs for forward in spec.forwards if forward.backup_port):
        if each.protocol == "udp" and not each.udp_request and each.check != HOST:
            yield f"without --udp-request, the check misses a hung {each.target}/udp, so its backup stays unused"


def _notes_on_spread(planned: Planned) -> Iterator[str]:
    """Yield what limits the use of the changed exposures' spread."""
    spread, gateways = max(spec.spread for spec in planned.specs), len(planned.group.gateways)
    if spread > max(gateways, 1):
        yield f"the spread is {spread}, but the site has {count(gateways, 'gateway')}, so some shards share one"
    hosts = {each.to for spec in planned.specs for each in spec.forwards}
    yield from uneven_spread_notes(pool for pool in planned.pools if any(each.to in hosts for each in pool.forwards))


def _carriers(result: Outcome) -> str:
    if result.shards:
        return f"{name_list(set(result.shards))}, in {len(result.shards)} shards"
    return f"{result.owner}; standby: {result.standby or 'none'}"


def http_check_warning(spec: PoolSpec) -> str:
    """Return a warning if the HTTP check's scheme does not suit its port, or if the operator asked for no check."""
    if (check := spec.health_check) is None or not check.path:
        return ""
    scheme, other = ("HTTPS", "--http-path") if check.tls else ("HTTP", "--https-path")
    if check.port == (80 if check.tls else 443):
        return f"port {check.port} is checked by {scheme}, which usually fails; repeat this for that port with {other}"
    if any(forward.check == NO_CHECK and check.port in forward.ports for forward in spec.forwards):
        return f"the {scheme} check of port {check.port} runs despite --check none"
    return ""


def _hidden_client_warnings(change: Change) -> Iterator[str]:
    """Yield a warning for each service whose clients the command begins to hide."""
    known = {each.target for each in to_each_target(change.before.forwards if change.before else ()) if each.masquerade}
    for each in to_each_target(change.spec.forwards):
        if each.to and each.masquerade and each.target not in known:
            risk = _SHARED_SOURCE_RISKS.get(each.to_port) or _SHARED_SOURCE_RISKS.get(each.port, "")
            yield f"{each.target} takes every client for one host of its LAN{risk}"


def _route(mapping: PortMapping, forward: Forward, group: EdgeGatewaySpec, left_out: Collection[str] = ()) -> str:
    endpoints = [edge.endpoint for edge in group.edges if edge.name not in left_out]
    addresses = public_addresses(mapping.address, endpoints, ipv6=mapping.version == 6)
    return f"{', '.join(replace(mapping, address=each).label for each in addresses)} -> {forward.target}"


def _failure(spec: PoolSpec, group: EdgeGatewaySpec, result: Outcome) -> Iterator[str]:
    routes = [
        _route(mapping, forward, group) for mapping, forward in zip(spec.port_mappings, spec.forwards, strict=True)
    ]
    if result.is_refused and result.state is not State.DOWN:
        yield f"not all options of {', '.join(routes)} are in force:"
        yield from result.reasons
        return
    yield f"{routes[0]} is not served:" if len(routes) == 1 else f"not all of {', '.join(routes)} are served:"
    yield from (*result.reasons, *result.notes)
    if result.service_failing and any(len(each.ports) > 1 and each.check != HOST for each in spec.forwards):
        yield "if the service opens its ports on demand, repeat with --check first-port or --check host"


def _way_back(spec: PoolSpec, result: Outcome, created: Collection[PoolSpec]) -> str:
    if result.is_refused and result.state is not State.DOWN:
        return "they will be once that is fixed; to give up, repeat the command with that option turned off"
    if spec in created:  # otherwise the removal would delete more than this command has added
        return f"{_WORKS_LATER}; to give up: bgplb expose remove {spec.name}"
    return f"{_WORKS_LATER}; to undo a change, expose it with the former options"
