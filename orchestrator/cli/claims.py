"""`bgplb claim`: list and release what is kept for objects that have vanished from a Kubernetes cluster."""

from typing import Annotated, Any

import typer

from fsm.text import name_list
from orchestrator.cli.environment import ConfigOption, ReasonOption, command_group, environment
from orchestrator.cli.output import Format, FormatOption, print_structured, table
from orchestrator.cli.results import with_result
from orchestrator.client.environment import with_store
from orchestrator.client.errors import BgplbError, ExitCode
lazy from fsm.records.claims import CLAIMS_KIND, EXPIRING_KINDS, RELEASE_VERB, SERVING_KINDS, ClaimBucket, expires_ms
lazy from orchestrator.client.requests import send_request
lazy from orchestrator.client.status import read_keys
lazy from orchestrator.config.cli import CliConfig
lazy from orchestrator.process.clock import iso
lazy from orchestrator.status.records import Reader
lazy from orchestrator.store.port import Store
lazy from orchestrator.store.schema.keys import Keys

app = command_group("List or release what is kept for objects that a cluster has lost.")


@app.command("list")
def list_claims(ctx: typer.Context, output: FormatOption = Format.TABLE, config: ConfigOption = None) -> None:
    """Show the objects that have vanished from the cluster, and what is kept for each until when.

    \b
    Examples:
      bgplb claim list
      bgplb claim list -o json
    """
    document = with_store(environment(ctx), config, _read)
    if print_structured(document, output):
        return
    rows = [
        (each["owner"], each["network_gateway"] or each["addresses"] + each["ports"], each["expires"] or "released")
        for each in document["claims"]
    ]
    table(("OBJECT", "CLAIMS", "UNTIL"), rows, "No object has vanished.")
    for problem in document["problems"]:
        print(f"problem: {problem}")


@app.command()
@with_result
def release(
    ctx: typer.Context,
    owners: Annotated[list[str], typer.Argument(metavar="OBJECT...", help="As 'bgplb claim list' names them.")],
    reason: ReasonOption = "",
    config: ConfigOption = None,
) -> None:
    """Give up the claims of objects that will not return.

    A Service's address can then go to another, so remove its DNS records first. An EIPPool is deleted from the edges,
    also if Services still use it; their own claims stay.

    \b
    Examples:
      bgplb claim release Service/shops/old-shop --reason "closed"
      bgplb claim release EIPPool/web --reason "renamed to public"
    """
    env = environment(ctx)
    known = {each["owner"].lower(): each["owner"] for each in with_store(env, config, _read)["claims"]}
    if unknown := [owner for owner in owners if owner.lower() not in known]:
        text = f"{unknown[0]!r} has no claim to release; vanished objects: {name_list(known.values())}"
        raise BgplbError(ExitCode.NOT_FOUND, text)
    chosen = {known[owner.lower()].partition("/")[::2] for owner in owners}
    for kind in (*EXPIRING_KINDS, *SERVING_KINDS):  # pools before their EdgeGateway
        for name in sorted(name for of_kind, name in chosen if of_kind == kind):
            print(send_request(env, config, RELEASE_VERB, name.replace("/", "."), reason, kind))


async def _read(store: Store, cli: CliConfig) -> dict[str, Any]:
    keys = Keys(cli.etcd.prefix)
    prefix = f"{keys.specs_prefix}{CLAIMS_KIND}/"
    reader = Reader(await read_keys(store, prefix), keys)
    claims = {owner: x for bucket in reader.all(prefix, ClaimBucket).values() for owner, x in bucket.claims.items()}
    entries = [
        {
            "owner": owner,
            "addresses": [address for address in claim.addresses if address not in claim.taken],
            "ports": [f"{port}/{protocol}" for _, protocol, port in claim.ports],
            "network_gateway": claim.gateway or None,
            "vanished": iso(claim.vanished_ms),
            "expires": iso(expires_ms(owner, claim)),
        }
        for owner, claim in sorted(claims.items())
        if claim.vanished_ms
    ]
    return {"claims": entries, "problems": reader.problems}
