"""`bgplb cluster`: the Kubernetes cluster of a site."""

import asyncio
from pathlib import Path
from typing import Annotated

import typer

from orchestrator.cli.enrolment import (
    DEFAULT_GROUP,
    ComputeNodesOption,
    GroupOption,
    KubeconfigOption,
    run_until_signal,
)
from orchestrator.cli.environment import command_group, environment
from orchestrator.cli.results import with_result
from orchestrator.cli.setup_steps import as_root
from orchestrator.cli.takeover import hand_back, take_over
from orchestrator.client.errors import BgplbError, ExitCode

app = command_group("Connect or cut off a Kubernetes cluster, or take over its pools from MetalLB.")
app.command()(with_result(take_over))
app.command()(with_result(hand_back))


@app.command()
@with_result
def remove(ctx: typer.Context) -> None:
    """Cut the cluster off: revoke its key, its tokens, and its orchestrators' and gateways' access to etcd.

    Run it on the server. The edge keeps its last tunnels and routes until a cluster has joined with a new token. Safe
    to run again.

    \b
    Example:
      bgplb cluster remove
    """
    with as_root(environment(ctx)) as env:
        from orchestrator.site.setup.revocation import remove_cluster

        remove_cluster(env)
    print("all tokens are revoked; 'bgplb token create' admits a cluster again")
    print("the edge keeps forwarding to it; to stop that: systemctl stop bgplb-edge-agent && bgplb edge-agent cleanup")


@app.command("detach")
@with_result
def _detach(kubeconfig: KubeconfigOption = None, group: GroupOption = DEFAULT_GROUP) -> None:
    """After an uninstall without hooks: make the remaining objects deletable, and set their Ready to Unknown.

    Addresses and assignments stay for a new installation. It refuses while the chart is installed. Safe to run again.

    \b
    Example:
      bgplb cluster detach --kubeconfig ~/.kube/config
    """
    from fsm.text import name_list
    from orchestrator.kube.api.client import Api, ApiError
    from orchestrator.kube.uninstall import BINDING, Detacher, has_crds, is_installed
    from orchestrator.process.clock import BootClock, iso, wall_ms

    async def main() -> dict[str, str]:
        api, clock = Api(kubeconfig, group), BootClock()
        try:
            if await is_installed(api, clock):
                raise BgplbError(
                    ExitCode.REFUSED, f"uninstall the chart first: its ClusterRoleBinding {BINDING} exists"
                )
            if not await has_crds(api):
                raise BgplbError(
                    ExitCode.BAD_INPUT, f"the cluster has no API group {group}; name yours with --api-group"
                )
            return await Detacher(api, clock, iso(wall_ms()) or "").run()
        except ApiError as error:
            raise BgplbError(ExitCode.UNREACHABLE, str(error)) from error
        finally:
            await api.close()

    if left := asyncio.run(main()):
        raise BgplbError(ExitCode.REFUSED, f"cannot detach {name_list(left)}: {left[min(left)]}")
    print("the remaining objects can be deleted, or kept for a new installation")


@app.command()
def enroller(
    server: Annotated[str, typer.Argument(metavar="SERVER", help="The server's address or host name, or HOST:PORT.")],
    *,
    token_file: Annotated[
        Path | None, typer.Option("--token-file", metavar="FILE", help="A cluster token; needed only for joining.")
    ] = None,
    namespace: Annotated[
        str, typer.Option("--namespace", metavar="NAME", help="Namespace of the chart's Secrets.")
    ] = "bgplb-system",
    nodes: Annotated[
        str, typer.Option("--node-namespace", metavar="NAME", help="Namespace of the pods that ask for certificates.")
    ] = "bgplb-nodes",
    kubeconfig: KubeconfigOption = None,
    group: GroupOption = DEFAULT_GROUP,
    compute_nodes: ComputeNodesOption = None,
    ranges: Annotated[
        list[str] | None,
        typer.Option("--session-range", metavar="RANGE", help="Free LAN addresses for the pools; may be repeated."),
    ] = None,
) -> None:
    """Join this cluster to a server, and get the certificates of its orchestrators and gateways from there.

    The chart runs this in a pod, until SIGTERM. It also creates the first EdgeGateway. A node gets a certificate for
    its own name only, and only while an EdgeGateway selects it.

    \b
    Example:
      bgplb cluster enroller 203.0.113.10 --token-file /etc/bgplb/token
    """
    from orchestrator.cli.join import parse_server
    from orchestrator.daemons.enrolment import serve, utc_now
    from orchestrator.kube.api.client import Api
    from orchestrator.kube.enrolment.enroller import Approver
    from orchestrator.manifests import session_ranges
    from orchestrator.process.clock import BootClock
    from orchestrator.site.join.cluster import ClusterMember
    from orchestrator.site.join.protocol import Token
    from orchestrator.store.secret_files import read_secret

    client = parse_server(server)
    try:
        entries = list(dict.fromkeys(session_ranges.parse(each, session_ranges.FIELD) for each in ranges or ()))
    except ValueError as error:
        raise BgplbError(ExitCode.BAD_INPUT, str(error)) from None
    try:
        token = Token.parse(read_secret(token_file).decode(errors="replace")) if token_file else None
    except OSError as error:
        raise BgplbError(ExitCode.BAD_INPUT, f"--token-file {token_file}: {error.strerror}") from error
    except ValueError as error:
        raise BgplbError(ExitCode.BAD_INPUT, f"--token-file {token_file}: {error}") from None

    async def main() -> int:
        api, clock = Api(kubeconfig, group), BootClock()
        member = ClusterMember(api, namespace, client, token, clock, utc_now, entries)
        relay = Approver(api, clock, member.issue, nodes, compute_nodes or ())
        return await serve(api, *map(asyncio.create_task, (member.run(), member.watch(), relay.run())))

    run_until_signal("enroller", namespace, main())
