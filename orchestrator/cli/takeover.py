"""`bgplb cluster take-over` and `hand-back`: move pools and their Services between MetalLB and bgplb."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from orchestrator.cli.enrolment import DEFAULT_GROUP, GroupOption, KubeconfigOption
from orchestrator.cli.output import print_structured, table
from orchestrator.client.errors import BgplbError, ExitCode

if TYPE_CHECKING:
    from orchestrator.site.takeover.inventory import Inventory
    from orchestrator.site.takeover.workflow import Migration, Plan, Planner

DryRun = Annotated[bool, typer.Option("--dry-run", help="Only list the steps.")]
Namespace = Annotated[
    str, typer.Option("--namespace", metavar="NAME", help="MetalLB's namespace. Default: the one with IPAddressPools.")
]
Timeout = Annotated[
    int, typer.Option("--timeout", metavar="SECONDS", min=1, max=3600, help="How long to wait for the orchestrators.")
]


def take_over(
    pools: Annotated[list[str] | None, typer.Argument(metavar="[POOL]...", help="MetalLB's IPAddressPools.")] = None,
    *,
    dry_run: DryRun = False,
    manifests: Annotated[bool, typer.Option("--manifests", help="Only print the EIPPools, as YAML.")] = False,
    edge_gateway: Annotated[
        str, typer.Option("--edge-gateway", metavar="NAME", help="The pools' EdgeGateway, if there are several.")
    ] = "",
    namespace: Namespace = "",
    timeout_s: Timeout = 60,
    kubeconfig: KubeconfigOption = None,
    group: GroupOption = DEFAULT_GROUP,
) -> None:
    """Turn pools of MetalLB into EIPPools. Every Service keeps its address.

    Without POOL, it lists the pools and changes nothing. MetalLB's speakers stop announcing a pool once the edges serve
    it. Safe to run again, and 'bgplb cluster hand-back' undoes it.

    \b
    Examples:
      bgplb cluster take-over --kubeconfig ~/.kube/config
      bgplb cluster take-over public --kubeconfig ~/.kube/config --dry-run
      bgplb cluster take-over public --kubeconfig ~/.kube/config
    """
    from orchestrator.site.takeover.take_over import plan_take_over

    if manifests and not pools:
        raise BgplbError(ExitCode.BAD_INPUT, "--manifests: name at least one POOL")
    planner = partial(plan_take_over, edge_gateway=edge_gateway)

    async def main(migration: Migration) -> None:
        if not pools:
            _print_pools(await migration.read())
        elif manifests:
            for plan in (await migration.plans(planner, pools)).values():
                print("---")
                print_structured(plan.manifest, "yaml")
        else:
            await _move(migration, planner, pools, "bgplb", dry_run=dry_run)

    _run(main, kubeconfig, group, namespace, timeout_s)


def hand_back(
    pools: Annotated[list[str], typer.Argument(metavar="POOL...", help="The EIPPools.")],
    *,
    dry_run: DryRun = False,
    namespace: Namespace = "",
    timeout_s: Timeout = 60,
    kubeconfig: KubeconfigOption = None,
    group: GroupOption = DEFAULT_GROUP,
) -> None:
    """Leave pools to MetalLB, and delete their EIPPools. Every Service keeps its address.

    MetalLB's speakers announce a pool again before the edges withdraw it. Safe to run again.

    \b
    Example:
      bgplb cluster hand-back public --kubeconfig ~/.kube/config
    """
    from orchestrator.site.takeover.hand_back import plan_hand_back

    main = partial(_move, planner=plan_hand_back, pools=pools, receiver="MetalLB", dry_run=dry_run)
    _run(main, kubeconfig, group, namespace, timeout_s)


def _run(
    work: Callable[[Migration], Awaitable[None]], kubeconfig: Path | None, group: str, namespace: str, timeout_s: int
) -> None:
    from orchestrator.kube.api.client import Api, ApiError
    from orchestrator.process.clock import BootClock
    from orchestrator.site.takeover.workflow import Migration

    if kubeconfig is not None and not kubeconfig.is_file():
        raise BgplbError(ExitCode.BAD_INPUT, f"--kubeconfig {kubeconfig}: no such file")

    async def main() -> None:
        api = Api(kubeconfig, group)
        try:
            await work(Migration(api, BootClock(), namespace, timeout_s))
        except ApiError as error:
            raise BgplbError(ExitCode.REFUSED if error.code == 403 else ExitCode.UNREACHABLE, str(error)) from error
        finally:
            await api.close()

    asyncio.run(main())


async def _move(migration: Migration, planner: Planner, pools: list[str], receiver: str, *, dry_run: bool) -> None:
    plans = await migration.plans(planner, pools)
    _print_plans(plans, receiver)
    if dry_run:
        print("nothing was changed")
        return
    for name in (name for name, plan in plans.items() if plan.steps):
        await migration.carry_out(planner, name)
        print(f"{receiver} has {name} now", flush=True)


def _print_plans(plans: Mapping[str, Plan], receiver: str) -> None:
    for name, plan in plans.items():
        print(f"{name}:" if plan.steps else f"{receiver} has {name} already")
        for step in (step for step in plan.steps if step.text):
            print(f"  - {step.text}")
        for note in plan.notes:
            print(f"  note: {note}")
    print(end="", flush=True)


def _print_pools(cluster: Inventory) -> None:
    from orchestrator.kube.metallb.ownership import is_managed

    rows = [
        (
            name,
            "bgplb" if is_managed(pool) else "MetalLB",
            len(cluster.services_of(name)),
            [each.title for each in cluster.announcing(name)],
            pool.spec.get("addresses", ()),
        )
        for name, pool in sorted(cluster.address_pools.items())
    ]
    table(("POOL", "MANAGED BY", "SERVICES", "ADVERTISEMENTS", "ADDRESSES"), rows, "MetalLB has no IPAddressPool")
    if rows:
        print("nothing was changed; name the pools whose addresses reach your server")
