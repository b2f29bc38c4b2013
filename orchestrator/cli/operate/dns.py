"""`bgplb dns`: manage the names whose records follow the live servers. No output or error shows a key."""

import asyncio
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer
from pydantic import ValidationError

from fsm.text import name_list
from orchestrator.cli.environment import command_group, environment
from orchestrator.cli.operate.local_orchestrator import LocalOrchestrator, OrchestratorOption, local_orchestrator
from orchestrator.cli.output import Format, OutputOption, print_structured, table
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.config.problems import ConfigError, problems_of
from orchestrator.config.yaml_text import decode
from orchestrator.notify.servers.settings import DEFAULT_PORT, DEFAULT_TTL_S, DnsName, Key, parse_key
from orchestrator.site import dns_names

app = command_group(
    """Keep the A and AAAA records of a name pointing at the live servers, by dynamic updates (RFC 2136).

    Run these commands on a server. They change dns.yaml beside the orchestrator's configuration, and apply at once.

    \b
    Examples:
      bgplb dns set www.example.net --server ns1.example.net --key-file bgplb.key
      bgplb dns show
    """
)
KUBERNETES_HINT = "put dns.yaml into the Secret that the chart's value notificationsSecret names"
NOT_RUNNING = "the orchestrator is not running, so this host updates no records"
MAX_KEY_FILE_BYTES = 8192
_ARGUMENTS = {"name": "NAME", "server": "--server", "group": "--group", "ports": "--serves"}
NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="The name that clients look up.")]


@app.command("set")
def set_name(
    ctx: typer.Context,
    name: NameArgument,
    server: Annotated[str, typer.Option("--server", metavar="HOST", help="The zone's primary name server.")],
    key_file: Annotated[
        Path,
        typer.Option(
            "--key-file", metavar="FILE", help="The TSIG key, from tsig-keygen or 'keymgr -t'; '-' is standard input."
        ),
    ],
    port: Annotated[
        int, typer.Option("--port", metavar="PORT", min=1, max=65535, help="The name server's TCP port.")
    ] = DEFAULT_PORT,
    ttl: Annotated[
        int, typer.Option("--ttl", metavar="SECONDS", min=1, max=86_400, help="TTL of the records.")
    ] = DEFAULT_TTL_S,
    address: Annotated[
        list[str] | None,
        typer.Option(
            "--address", metavar="SERVER=IP", help="A server's IPv6 or IPv4 address, if not its endpoint. Repeatable."
        ),
    ] = None,
    group: Annotated[
        str | None, typer.Option("--group", metavar="NAME", help="The EdgeGateway, if there are several.")
    ] = None,
    config: OrchestratorOption = None,
    serves: Annotated[
        list[str] | None,
        typer.Option(
            "--serves", metavar="PORTS", help="Exposed ports that the name's clients use; all by default. Repeatable."
        ),
    ] = None,
) -> None:
    """Add a name, or replace its settings. Nothing is saved unless the name server accepts the key.

    \b
    Examples:
      bgplb dns set www.example.net --server ns1.example.net --key-file bgplb.key
      bgplb dns set example.net --server 192.0.2.53 --key-file bgplb.key --address vps=2001:db8::10
    """
    with local_orchestrator(environment(ctx), config, KUBERNETES_HINT) as local:
        fields = {"name": _canonical(name), "server": _canonical(server), "port": port, "ttl_s": ttl, "group": group}
        added = _settings(
            {**fields, "ports": serves or (), "key": _read_key(key_file), "addresses": _addresses(address or ())}
        )
        _check_site(local, added)
        _check_name_server(added)
        with local.locked():
            others = [each for each in dns_names.read(local.folder) if each.name != added.name]
            dns_names.write(local.folder, [*others, added], local.config)
        print(f"{added.name} now follows the live servers")
        local.note_other_hosts()
        _show(local, Format.TABLE)


def _canonical(name: str) -> str:
    return name.lower().removesuffix(".")


def _read_key(file: Path) -> Key:
    if str(file) == "-":
        return parse_key(decode(sys.stdin.buffer.read(MAX_KEY_FILE_BYTES), "replace"), "standard input")
    try:
        with file.open("rb") as stream:
            return parse_key(decode(stream.read(MAX_KEY_FILE_BYTES), "replace"), str(file))
    except OSError as error:  # the path is not repeated, because it may be the key itself
        raise BgplbError(ExitCode.BAD_INPUT, f"--key-file cannot be read: {error.strerror}") from None


def _addresses(pairs: Sequence[str]) -> dict[str, list[str]]:
    addresses: dict[str, list[str]] = {}
    for server, separator, address in (pair.partition("=") for pair in pairs):
        if not separator:
            raise BgplbError(ExitCode.BAD_INPUT, f"--address {server!r}: must be SERVER=IP, such as vps=2001:db8::10")
        addresses.setdefault(server, []).append(address)
    return addresses


def _settings(fields: dict[str, object]) -> DnsName:
    try:
        return DnsName.model_validate(fields)
    except ValidationError as error:
        first = problems_of(error, DnsName, "")[0]
        raise ConfigError([replace(first, field=_ARGUMENTS.get(first.field, "--address"))]) from None


def _check_site(local: LocalOrchestrator, settings: DnsName) -> None:
    from orchestrator.notify.servers.evidence import Server
    from orchestrator.notify.servers.records import mismatch

    servers = msgspec.convert((local.query({"cmd": "dns"}) or {}).get("servers", ()), list[Server])
    if reason := mismatch(settings, servers):
        raise BgplbError(ExitCode.BAD_INPUT, f"{settings.name}: {reason}")
    if (known := {server.name for server in servers}) and (unknown := settings.addresses.keys() - known):
        text = f"--address: there is no server {name_list(unknown)}; there are: {name_list(known)}"
        raise BgplbError(ExitCode.BAD_INPUT, text)


def _check_name_server(settings: DnsName) -> None:
    from orchestrator.notify.servers.rfc2136 import DnsError, NameServer

    client = NameServer(settings)
    try:
        asyncio.run(client.read())
        asyncio.run(client.check())
        asyncio.run(client.check_storage())
    except DnsError as error:
        raise BgplbError(ExitCode.CHECK_FAILED, f"{settings.name}: {error}; nothing was changed") from error


@app.command()
def show(ctx: typer.Context, output: OutputOption = Format.TABLE, config: OrchestratorOption = None) -> None:
    """Show each name's records and the state of their servers. Exit code 1 if a name cannot be updated.

    \b
    Example:
      bgplb dns show
    """
    with local_orchestrator(environment(ctx), config, KUBERNETES_HINT) as local:
        if not _show(local, output):
            raise typer.Exit(ExitCode.CHECK_FAILED)


def _show(local: LocalOrchestrator, output: Format) -> bool:
    """Print the names, and return whether all can be updated."""
    configured, report = dns_names.read(local.folder), local.query({"cmd": "dns", "wait": True}) or {}
    found = {each["name"]: each for each in report.get("names", ())}
    missing = {"records": [], "error": "the orchestrator has not loaded it" if report else NOT_RUNNING}
    names = [each.model_dump(mode="json", exclude={"key"}) | found.get(each.name, missing) for each in configured]
    warnings = [f"{each['detail']}; {each['fix']}" for each in report.get("warnings", ())]
    if not print_structured({"schema": 1, "names": names, "warnings": warnings}, output):
        rows = [_row(each["name"], record) for each in names for record in each["records"] or [{}]]
        table(
            ["NAME", "ADDRESS", "SERVER", "STATE", "IN DNS", "REASON"], rows, "no names; add one with 'bgplb dns set'"
        )
        for text in [f"{each['name']}: {each['error']}" for each in names if each["error"]] or warnings:
            print(f"warning: {text}", file=sys.stderr)
    return not any(each["error"] for each in names)


def _row(name: str, record: dict[str, Any]) -> list[object]:
    in_dns = {True: "yes", False: "no", None: None}[record.get("in_dns")]
    return [
        name,
        record.get("address"),
        record.get("server"),
        record.get("state"),
        in_dns,
        record.get("reason") or None,
    ]


@app.command()
def remove(ctx: typer.Context, name: NameArgument, config: OrchestratorOption = None) -> None:
    """Stop updating a name, and forget its key. Its records stay, so that clients are still served.

    \b
    Example:
      bgplb dns remove www.example.net
    """
    name = _canonical(name)
    with local_orchestrator(environment(ctx), config, KUBERNETES_HINT) as local:
        with local.locked():
            present = dns_names.read(local.folder)
            if name not in [each.name for each in present]:
                raise BgplbError(ExitCode.NOT_FOUND, f"{name!r} is not set; 'bgplb dns show' lists the names")
            dns_names.write(local.folder, [each for each in present if each.name != name], local.config)
        print(f"{name} is no longer updated; its records stay as they are")
        local.note_other_hosts()
