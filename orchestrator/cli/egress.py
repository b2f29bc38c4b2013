"""`bgplb egress`: show or reassign egress policies, forget a compute node, or find the tenant of a connection."""

from pathlib import Path
from typing import Annotated, Any

import typer

from orchestrator.cli.environment import ConfigOption, ReasonOption, command_group, environment
from orchestrator.cli.output import Format, FormatOption, print_structured, table
from orchestrator.cli.results import Result, answered, with_result
from orchestrator.client.environment import Environment, with_store
from orchestrator.client.errors import BgplbError, ExitCode
lazy from orchestrator.client.requests import submit
lazy from orchestrator.client.status import read_keys
lazy from orchestrator.config.cli import CliConfig
lazy from orchestrator.status.egress import dump_egress, node_prefixes
lazy from orchestrator.status.history import format_time
lazy from orchestrator.status.records import Reader
lazy from orchestrator.store.port import Store
lazy from orchestrator.store.schema.keys import Keys

app = command_group("Show how tenants reach the internet, or give them another NetworkGateway.")


@app.command()
def status(ctx: typer.Context, output: FormatOption = Format.TABLE, config: ConfigOption = None) -> None:
    """Show each NetworkGateway with the gateway that serves it, and each policy with its state.

    \b
    Examples:
      bgplb egress status
      bgplb egress status -o json
    """
    document = _read_status(environment(ctx), config)
    if print_structured(document, output):
        return
    show(document)
    for problem in document.get("problems", []):
        print(f"problem: {problem}")


@app.command()
@with_result
def reassign(
    ctx: typer.Context,
    policy: Annotated[str, typer.Argument(metavar="NAMESPACE/NAME", help="The policy.")],
    to: Annotated[str, typer.Option("--to", metavar="NETWORKGATEWAY", help="The new NetworkGateway.")],
    reason: ReasonOption = "",
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show which connections would break.")] = False,
    config: ConfigOption = None,
) -> Result:
    """Give a policy another NetworkGateway. Its tenants get another public address.

    All their connections break, so use this only if the old NetworkGateway will not return. If only a gateway failed,
    do nothing: another gateway has taken over.

    \b
    Examples:
      bgplb egress reassign team-a/internet --to egress-2 --reason "egress-1 is retired" --dry-run
      bgplb egress reassign team-a/internet --to egress-2 --reason "egress-1 is retired"
    """
    namespace, slash, name = policy.partition("/")
    if not (namespace and slash and name):
        raise typer.BadParameter(f"{policy!r} is not NAMESPACE/NAME")
    if dry_run:
        _show_impact(environment(ctx), config, policy, to)
        return {}
    response = submit(environment(ctx), config, "egress-reassign", f"{namespace}.{name}", reason, to)
    return answered(response, "policy") | {"policy": policy}


@app.command()
@with_result
def forget(
    ctx: typer.Context,
    node: Annotated[str, typer.Argument(metavar="NODE", help="The compute node.")],
    reason: ReasonOption = "",
    config: ConfigOption = None,
) -> Result:
    """Stop waiting for a decommissioned compute node, and free its inner addresses.

    Until then its policies stay NodeSilent or Terminating. Power the node off or run `bgplb node-agent cleanup` on it
    first, because other tenants will get these addresses. The request is refused while the node's agent reports.

    After a restore, it also frees the addresses that are held for a compute node or gateway that has not returned.

    \b
    Example:
      bgplb egress forget node-7 --reason "decommissioned"
    """
    return answered(submit(environment(ctx), config, "egress-forget", node, reason), "node")


@app.command()
def lookup(
    ctx: typer.Context,
    address: Annotated[str, typer.Argument(metavar="ADDRESS", help="The public address in the report.")],
    at: Annotated[
        str,
        typer.Option("--at", metavar="TIME", help="ISO 8601, a mail's or web server's date, or Unix time; with zone."),
    ],
    port: Annotated[
        int | None,
        typer.Argument(metavar="[PORT]", min=0, max=65535, help="Its source port, or ICMP identifier. Default: any."),
    ] = None,
    within: Annotated[
        str, typer.Option("--within", metavar="DURATION", help="How far the report's clock may be off, up to 1d.")
    ] = "5s",
    protocol: Annotated[
        str | None, typer.Option("--protocol", metavar="NAME", help="Only tcp, udp, icmp, or this protocol number.")
    ] = None,
    destination: Annotated[
        str | None, typer.Option("--destination", metavar="ADDRESS", help="Only connections to this address.")
    ] = None,
    log: Annotated[
        Path | None, typer.Option("--log", metavar="DIR", help="A copy of a gateway's log. Default: this gateway's.")
    ] = None,
    output: FormatOption = Format.TABLE,
) -> None:
    """Find the tenant that used a public address and port at a given time, to answer an abuse report.

    Run it on any gateway that has egress.log_size_mb set. It needs neither etcd nor the agent. It exits with 4 if
    nothing matches, and with 1 if nothing matches but the log does not cover all of that time.

    \b
    Examples:
      bgplb egress lookup 192.0.2.200 40312 --at 2026-03-01T14:05:09Z
      bgplb egress lookup 192.0.2.200 --destination 198.51.100.10 --at "01/Mar/2026:15:05:09 +0100" --within 1m
    """
    from orchestrator.cli import lookup as cli_lookup

    query = cli_lookup.parse_query(address, port, at, within, protocol, destination)
    raise typer.Exit(cli_lookup.run(log or cli_lookup.default_folder(environment(ctx)), query, output))


def _show_impact(env: Environment, config: Path | None, policy: str, to: str) -> None:
    document = _read_status(env, config)
    entry = next((each for each in document["policies"] if each["policy"] == policy), None)
    if entry is None:
        raise BgplbError(ExitCode.NOT_FOUND, f"there is no policy {policy}; 'bgplb egress status' lists all")
    gateways = [each["way_out"] for each in document["ways_out"]]
    if to not in gateways:
        text = f"there is no NetworkGateway {to}; there is {', '.join(gateways) or 'none'}"
        raise BgplbError(ExitCode.NOT_FOUND, text)
    nodes = entry["nodes"] if entry["way_out"] != to else []
    print(f"breaks the connections of tenants on {len(nodes)} nodes{': ' if nodes else ''}{', '.join(nodes)}")


def show(document: dict[str, Any], *, wide: bool = False) -> None:
    """Print tables of the NetworkGateways and egress policies, then the reason for each policy not ActiveHealthy."""
    _show_table(document["ways_out"], "way_out address state gateway standby policies", "no NetworkGateway with egress")
    print()
    rows = [each | {"inner": [ip for ips in each["inner"].values() for ip in ips]} for each in document["policies"]]
    columns = "policy vpc attachment way_out nodes state" + (" pool gateway inner" if wide else "")
    _show_table(rows, columns, "no policies")
    for each in rows:
        if each.get("state") not in (None, "ActiveHealthy"):
            print(f"{each['policy']}: {each['message']}")
        if limit := each.get("limit"):
            print(f"{each['policy']}: {limit['message']}")


def show_history(entries: list[dict[str, Any]]) -> None:
    """Print a policy's transitions, one per line."""
    rows = [[e["at"] and format_time(e), e["to"], e["event"], e["network_gateway"], e["cause"]] for e in entries]
    table(["WHEN (UTC)", "STATE", "EVENT", "NETWORKGATEWAY", "WHY"], rows, "no transitions yet")


def _show_table(rows: list[dict[str, Any]], columns: str, empty: str) -> None:
    names = columns.split()
    headings = ["NETWORKGATEWAY" if name == "way_out" else name.upper() for name in names]
    table(headings, [[row.get(name) for name in names] for row in rows], empty)


def _read_status(env: Environment, config: Path | None) -> dict[str, Any]:
    async def read(store: Store, cli: CliConfig) -> dict[str, Any]:
        keys = Keys(cli.etcd.prefix)
        reader = Reader(await read_keys(store, keys.specs_prefix, keys.machines_prefix, *node_prefixes(keys)), keys)
        document = dump_egress(reader)
        return document | ({"problems": reader.problems} if reader.problems else {})

    return with_store(env, config, read)
