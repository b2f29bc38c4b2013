"""`bgplb node-agent pod`: what the Helm chart runs in gateway and compute pods, and when it is uninstalled."""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, NoReturn

import typer

from orchestrator.cli.durations import not_nan
from orchestrator.cli.enrolment import DEFAULT_GROUP, GroupOption, KubeconfigOption
from orchestrator.cli.environment import command_group, environment
from orchestrator.cli.imports import import_structlog_without_rich
from orchestrator.client.errors import BgplbError, ExitCode

if TYPE_CHECKING:
    from orchestrator.kube.api.client import Api

app = command_group("Commands that the Helm chart runs in gateway pods.\n\n\b\nExample:\n  bgplb node-agent pod bird")

HostOption = Annotated[Path, typer.Option("--host", metavar="DIR", help="Folder under which the node's files are.")]
NamespaceOption = Annotated[str, typer.Option("--namespace", metavar="NAME", help="Namespace of the gateway pods.")]
WaitOption = Annotated[
    float, typer.Option("--wait", metavar="SECONDS", min=0, callback=not_nan, help="Longest wait for the nodes.")
]
_HOST = Path("/host")


@app.command("run")
def run(
    ctx: typer.Context,
    shared: Annotated[Path, typer.Argument(metavar="FILE", help="The part of node-agent.yaml that all nodes share.")],
    name: Annotated[str, typer.Option("--node", envvar="NODE_NAME", metavar="NAME", help="This node's name.")],
    address: Annotated[str, typer.Option("--address", envvar="NODE_IP", metavar="IP", help="Its LAN address.")],
    public: Annotated[bool, typer.Option("--public-metrics", help="Serve HTTP on that address, not loopback.")] = False,
    host: HostOption = _HOST,
    per_node: Annotated[
        Path | None, typer.Option("--per-node", metavar="FILE", help="Each node's own fields of `egress`, by name.")
    ] = None,
    compute: Annotated[bool, typer.Option("--compute", help="Run a compute node, and follow --per-node.")] = False,
) -> None:
    """Run a node agent in a pod, and restart it if it crashes.

    If the node has just ceased to be a gateway when the pod ends, it is cleaned. A compute node keeps its routes.

    \b
    Example:
      bgplb node-agent pod run /config/shared.yaml --node gw-a --address 10.10.0.11
    """
    import_structlog_without_rich()
    if compute:
        if per_node is None:
            ctx.fail("--compute needs --per-node, which gives the node its locator")
        _run_compute(shared, per_node, name, address, host, environment(ctx).etc, public=public)
    import asyncio

    from orchestrator.config.pod import NodeFiles, node_config
    from orchestrator.daemons import pod
    from orchestrator.site.local_network import INTERNET, uplink

    with _logged("pod", name):
        pod.prepare_agent()
        node, route = NodeFiles(host.absolute()), asyncio.run(uplink(INTERNET[6 if ":" in address else 4]))
        routers = route.routers if route is not None and route.address == address else ()
        text, config = node_config(shared, node, name, address, routers, public=public, per_node=per_node)
        raise typer.Exit(pod.run_agent(config, text, environment(ctx).etc / "node-agent.yaml", node))


def _run_compute(
    shared: Path, per_node: Path, name: str, address: str, host: Path, etc: Path, *, public: bool
) -> NoReturn:
    from orchestrator.config.pod import NodeFiles, node_config, own_egress
    from orchestrator.daemons import compute_pod

    with _logged("pod", name):
        compute_pod.prepare()
        node, own = NodeFiles(host.absolute()), own_egress(per_node, name) or {}  # first, so that no change is missed
        text, _ = node_config(shared, node, name, address, (), public=public, per_node=per_node, compute=True)
        raise typer.Exit(compute_pod.run(text, etc / "node-agent.yaml", node, per_node, own))


@app.command("prepare")
def prepare(
    host: HostOption = _HOST,
    compute: Annotated[bool, typer.Option("--compute", help="Also install the unit that isolates tenants.")] = False,
) -> None:
    """Refuse a node whose host has an agent, and copy an earlier login from /etc/bgplb to /var/lib/bgplb/pki.

    \b
    Example:
      bgplb node-agent pod prepare
    """
    from orchestrator.config.pod import NodeFiles
    from orchestrator.daemons import pod_prepare

    with _logged("pod", "prepare"):
        pod_prepare.prepare(node := NodeFiles(host.absolute()))
        if compute:
            from orchestrator.daemons import pod_isolation

            pod_isolation.install_unit(node)


@app.command("bird")
def bird() -> None:
    """Wait for the agent's first BIRD configuration, then run BIRD.

    \b
    Example:
      bgplb node-agent pod bird
    """
    from orchestrator.daemons import pod

    with _logged("pod", "bird"):
        raise typer.Exit(pod.run_bird())


@app.command("outbound")
def outbound(
    name: Annotated[str, typer.Option("--node", envvar="NODE_NAME", metavar="NAME", help="This node's name.")],
    port: Annotated[
        int, typer.Option("--port", metavar="PORT", min=1, max=65535, help="Loopback port of /readyz.")
    ] = 9181,
    kubeconfig: KubeconfigOption = None,
    group: GroupOption = DEFAULT_GROUP,
) -> None:
    """Route this node's outbound pods to the gateway that carries their pool.

    The rules stay when it stops, unless its DaemonSet has been deleted.

    \b
    Example:
      bgplb node-agent pod outbound --node worker-1
    """
    import_structlog_without_rich()
    from dataplane.host.capabilities import Capability
    from orchestrator.daemons import pod_outbound
    from orchestrator.process import process
    from orchestrator.process.hardening import Privileges

    with _logged("outbound", name):
        main = pod_outbound.main(name, f"127.0.0.1:{port}", kubeconfig, group)
        raise typer.Exit(process.run_daemon(main, Privileges(frozenset({Capability.NET_ADMIN}))))


@app.command("purge")
def purge(host: HostOption = _HOST) -> None:
    """Remove everything that gateway pods left on this node, including its keys and certificates.

    It refuses while an agent runs, and leaves a node alone whose agent is installed on the host.

    \b
    Example:
      bgplb node-agent pod purge
    """
    from orchestrator.config.pod import NodeFiles
    from orchestrator.daemons import pod_cleanup

    with _logged("pod", "purge"):
        raise typer.Exit(pod_cleanup.purge(NodeFiles(host.absolute())))


@app.command("stop-all")
def stop_all(
    namespace: NamespaceOption = "bgplb-nodes",
    wait: WaitOption = 40,
    kubeconfig: KubeconfigOption = None,
    compute: Annotated[bool, typer.Option("--compute", help="Also `compute` and `compute-enrolment`.")] = False,
    detach: Annotated[
        bool,
        typer.Option(
            "--detach", envvar="BGPLB_DETACH", help="Then revoke the orchestrators' role, and do as `cluster detach`."
        ),
    ] = False,
    group: GroupOption = DEFAULT_GROUP,
) -> None:
    """Delete the DaemonSets `gateway` and `enrolment`, and wait until their pods have ended.

    \b
    Example:
      bgplb node-agent pod stop-all
    """
    import structlog

    from orchestrator.kube.uninstall import Detacher, Uninstall, revoke_orchestrators
    from orchestrator.process.clock import BootClock, iso, wall_ms

    async def stop(api: Api) -> None:
        await Uninstall(api, BootClock(), namespace, wait).stop(compute=compute)
        if detach:
            await revoke_orchestrators(api)
            # A tenant's object or a broken webhook must not keep the nodes from being cleaned.
            for name, cause in (await Detacher(api, BootClock(), iso(wall_ms()) or "").run()).items():
                structlog.get_logger().warning("object not detached", object=name, reason=cause)

    _uninstall("stop", kubeconfig, group, stop)


@app.command("await-purge")
def await_purge(
    namespace: NamespaceOption = "bgplb-nodes",
    wait: WaitOption = 60,
    kubeconfig: KubeconfigOption = None,
    keep: Annotated[bool, typer.Option("--keep", envvar="BGPLB_KEEP_CLEANUP", help="Only end its pods.")] = False,
) -> None:
    """Wait until the DaemonSet `cleanup` has purged every node that responds, then delete it.

    \b
    Example:
      bgplb node-agent pod await-purge
    """
    from orchestrator.kube.uninstall import Uninstall
    from orchestrator.process.clock import BootClock

    async def finish(api: Api) -> None:
        await Uninstall(api, BootClock(), namespace, wait).finish(keep=keep)

    _uninstall("finish", kubeconfig, DEFAULT_GROUP, finish)


def _uninstall(step: str, kubeconfig: Path | None, group: str, action: Callable[[Api], Awaitable[None]]) -> None:
    import asyncio

    from orchestrator.kube.api.client import Api, ApiError

    async def main() -> None:
        api = Api(kubeconfig, group)
        try:
            await action(api)
        except ApiError as error:
            raise BgplbError(ExitCode.UNREACHABLE, str(error)) from error
        finally:
            await api.close()

    with _logged("uninstall", step):
        asyncio.run(main())


@contextmanager
def _logged(role: str, name: str) -> Iterator[None]:
    """Set up the log, and turn expected errors into one line and an exit code."""
    from orchestrator.config.problems import ConfigError
    from orchestrator.process import log
    from orchestrator.process.process import EXPECTED_ERRORS, exit_code_for

    log.configure("info", "json", role=role, name=name)
    try:
        yield
    except ConfigError as error:
        raise BgplbError(ExitCode.BAD_INPUT, str(error)) from error
    except EXPECTED_ERRORS as error:
        raise typer.Exit(exit_code_for(error)) from error
