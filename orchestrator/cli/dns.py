"""`bgplb dns`: manage the names whose records follow the live servers. No output or error shows a key."""

import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any
lazy import asyncio

import typer
lazy import msgspec
lazy from pydantic import ValidationError

from fsm.text import name_list
from orchestrator.cli.environment import command_group, environment
from orchestrator.cli.local_orchestrator import LocalOrchestrator, OrchestratorOption, local_orchestrator
from orchestrator.cli.output import Format, OutputOption, print_structured, table
from orchestrator.cli.results import Result, with_result
from orchestrator.client.errors import BgplbError, ExitCode
lazy from orchestrator.config.problems import ConfigError, problems_of
lazy from orchestrator.config.yaml_text import decode
lazy from orchestrator.dns.settings import (
    DEFAULT_PORT,
    DEFAULT_TTL_S,
    DnsName,
    Key,
    canonical_name,
    parse_key,
    unknown_fields_warning,
)
lazy from orchestrator.site import dns_names

app = command_group(
    """Keep the A and AAAA records of a name pointing at the live servers.

    Run these commands on a server. They change dns.yaml beside the orchestrator's configuration, and apply at once.

    \b
    Examples:
      bgplb dns set www.example.net --server ns1.example.net --key-file bgplb.key
      bgplb dns show
    """
)
KUBERNETES_HINT = "put dns.yaml into the Secret that the chart's value notificationsSecret names"
NOT_RUNNING = "the orchestrator is not running, so this host updates no records"
MAX_KEY_FILE_BYTES = 65_536
_ARGUMENTS = {
    "name": "NAME",
    "ports": "--serves",
    **dict.fromkeys(("key", "token"), "--key-file"),
    **{field: f"--{field}" for field in ("server", "port", "group", "provider", "hook")},
}
NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="The name that clients look up.")]


@app.command("set")
@with_result
def set_name(
    ctx: typer.Context,
    name: NameArgument,
    server: Annotated[
        str | None, typer.Option("--server", metavar="HOST", help="The zone's primary name server, for RFC 2136.")
    ] = None,
    key_file: Annotated[
        Path | None,
        typer.Option(
            "--key-file", metavar="FILE", help="The TSIG key, API token or hook's credentials; '-' is standard input."
        ),
    ] = None,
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
    provider: Annotated[
        str | None, typer.Option("--provider", metavar="NAME", help="Instead of --server: cloudflare.")
    ] = None,
    hook: Annotated[
        str | None,
        typer.Option("--hook", metavar="NAME", help="Instead of --server: a program in /usr/local/libexec/bgplb-dns."),
    ] = None,
) -> Result:
    """Add a name, or replace its settings. Nothing is saved unless the name server accepts the key.

    \b
    Examples:
      bgplb dns set www.example.net --server ns1.example.net --key-file bgplb.key
      bgplb dns set example.net --server 192.0.2.53 --key-file bgplb.key --address vps=2001:db8::10
      bgplb dns set www.example.net --provider cloudflare --key-file cloudflare.token
    """
    if sum(map(bool, (server, provider, hook))) != 1:
        ctx.fail("Give one of '--server', '--provider' and '--hook'.")
    if key_file is None and not hook:
        ctx.fail("Missing option '--key-file'.")
    with local_orchestrator(environment(ctx), config, KUBERNETES_HINT) as local:
        fields: dict[str, object] = {"name": name, "server": server, "port": port, "provider": provider, "hook": hook}
        fields |= {"ttl_s": ttl, "group": group, "ports": serves, "addresses": _addresses(address or ())}
        if key_file:
            fields |= {"key": _read_key(key_file)} if server else {"token": _read_text(key_file)}
        added = _settings(fields)
        _check_site(local, added)
        _check_name_server(added)
        with local.locked():
            names = {each.name: each for each in dns_names.read(local.folder)}
            if replaced := names.pop(added.name, None):
                added = added.model_copy(update=replaced.model_extra)
            dns_names.write(local.folder, [*names.values(), added], local.config)
        print(f"{added.name} now follows the live servers")
        local.note_other_hosts()
        _show(local, Format.TABLE)
    return {"changed": added != replaced, "name": added.name}


def _read_key(file: Path) -> Key:
    return parse_key(_read_text(file), "standard input" if str(file) == "-" else str(file))


def _read_text(file: Path) -> str:
    if str(file) == "-":
        return decode(sys.stdin.buffer.read(MAX_KEY_FILE_BYTES), "replace")
    try:
        with file.open("rb") as stream:
            return decode(stream.read(MAX_KEY_FILE_BYTES), "replace")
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
        if first.field == "token":
            first = replace(first, value="value hidden")
        raise ConfigError([replace(first, field=_ARGUMENTS.get(first.field.partition("[")[0], "--address"))]) from None


def _check_site(local: LocalOrchestrator, settings: DnsName) -> None:
    from orchestrator.dns.evidence import Server
    from orchestrator.dns.records import mismatch

    servers = msgspec.convert((local.query({"cmd": "dns"}) or {}).get("servers", ()), list[Server])
    if reason := mismatch(settings, servers):
        raise BgplbError(ExitCode.BAD_INPUT, f"{settings.name}: {reason}")
    if (known := {server.name for server in servers}) and (unknown := settings.addresses.keys() - known):
        text = f"--address: there is no server {name_list(unknown)}; there are: {name_list(known)}"
        raise BgplbError(ExitCode.BAD_INPUT, text)


def _check_name_server(settings: DnsName) -> None:
    from orchestrator.dns.providers import DnsError
    from orchestrator.dns.providers.factory import new_client
    from orchestrator.process.clock import BootClock

    client = new_client(settings, BootClock())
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
    file = dns_names.read_file(local.folder)
    report = local.query({"cmd": "dns", "wait": True}) or {}
    found = {each["name"]: each for each in report.get("names", ())}
    missing = {"records": [], "error": "the orchestrator has not loaded it" if report else NOT_RUNNING}
    public = DnsName.model_fields.keys() - {"key", "token"}
    names = [each.model_dump(mode="json", include=public) | found.get(each.name, missing) for each in file.names]
    warnings = [f"{each['detail']}; {each['fix']}" for each in report.get("warnings", ())]
    sections = (file,) if report else (file, *file.names)  # a running orchestrator reports those of the names
    unknown = list(filter(None, map(unknown_fields_warning, sections)))
    if not print_structured({"schema": 1, "names": names, "warnings": warnings + unknown}, output):
        rows = [_row(each["name"], record) for each in names for record in each["records"] or [{}]]
        table(
            ["NAME", "ADDRESS", "SERVER", "STATE", "IN DNS", "REASON"], rows, "no names; add one with 'bgplb dns set'"
        )
        errors = [f"{each['name']}: {each['error']}" for each in names if each["error"]]
        for text in (errors or warnings) + unknown:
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
@with_result
def remove(ctx: typer.Context, name: NameArgument, config: OrchestratorOption = None) -> Result:
    """Stop updating a name, and forget its key. Its records stay, so that clients are still served.

    \b
    Example:
      bgplb dns remove www.example.net
    """
    name = canonical_name(name)
    with local_orchestrator(environment(ctx), config, KUBERNETES_HINT) as local:
        with local.locked():
            present = dns_names.read(local.folder)
            if name not in [each.name for each in present]:
                raise BgplbError(ExitCode.NOT_FOUND, f"{name!r} is not set; 'bgplb dns show' lists the names")
            dns_names.write(local.folder, [each for each in present if each.name != name], local.config)
        print(f"{name} is no longer updated; its records stay as they are")
        local.note_other_hosts()
    return {"name": name}
