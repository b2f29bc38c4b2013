"""The commands `bgplb verify datapath` and `bgplb verify failover`."""

import json
import sys
from contextlib import closing
from dataclasses import asdict
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import Annotated
lazy import asyncio

import typer

from fsm.text import name_list
from orchestrator.cli.completion import complete_pools
from orchestrator.cli.environment import ConfigOption, environment
from orchestrator.cli.verify.reports import (
    JsonOption,
    KeepOption,
    NewIdOption,
    PictureOption,
    check_writable,
    print_progress,
    print_results,
    write,
)
from orchestrator.client.environment import Environment
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.verify.protocols import Protocol
lazy from dataplane.netlink.reader import RtnetlinkReader
lazy from orchestrator.cli.main import plugin_hook
lazy from orchestrator.cli.status import REFRESH_INTERVAL_S
lazy from orchestrator.client.resets import read_site
lazy from orchestrator.client.status import fetch_status
lazy from orchestrator.status.document import PoolStatus, Status
lazy from orchestrator.status.finishing import counted_remainders
lazy from orchestrator.status.outside import is_unreached
lazy from orchestrator.status.resets import Site, describe
lazy from orchestrator.status.shards import by_shard
lazy from orchestrator.verify import drill, outside
lazy from orchestrator.verify.datapath import ECHO_PORT, run_site_tests
lazy from orchestrator.verify.failover import FailoverTest
lazy from orchestrator.verify.readiness import ObstacleKind, find_obstacle

STANDBY_TIMEOUT_S = 30
"""How long a test without arguments waits for a gateway that is starting to become a standby."""

app = typer.Typer(
    name="verify",
    no_args_is_help=True,
    rich_markup_mode=None,
    pretty_exceptions_enable=False,
    help="Test a pool's traffic, or its failover.",
)


@app.callback()
def verify() -> None:
    """Group callback; the group has no options of its own."""


PortOption = Annotated[int, typer.Option(min=1, max=65535, help="Port of the echo service.")]


@app.command()
def datapath(
    address: Annotated[
        str | None, typer.Argument(help="Address of a service. Default: one in a new lab.", show_default=False)
    ] = None,
    udp_port: PortOption = ECHO_PORT,
    tcp_port: PortOption = ECHO_PORT,
    json_file: JsonOption = None,
    lab_id: NewIdOption = None,
    keep: KeepOption = False,
) -> None:
    """Test whether TCP, UDP, fragments and large packets reach a service, and compare with the specification.

    Without an address, the test runs in a new lab, with a power cut of a gateway. This takes a minute and needs root.

    With an address, this host sends about 350 requests to that service, which must echo all data by TCP and UDP (RFC
    862). Nothing is changed.

    Exit code 1 if a result is worse than the specification's.

    \b
    Examples:
      bgplb verify datapath
      bgplb verify datapath 192.0.2.10 --tcp-port 8080
    """
    check_writable(json_file)
    if address is None:
        run_in_lab = plugin_hook("lab", "verify_datapath")
        if run_in_lab is None:
            text = "the lab plug-in is not installed: give the address of an echo service"
            raise BgplbError(ExitCode.PREREQUISITE, text)
        rows = run_in_lab(lab_id, keep)
    else:
        try:
            ip_address(address)
        except ValueError:
            raise typer.BadParameter(f"{address} is not an IP address") from None
        warn_if_inside(address)
        print_progress(f"testing {address}; this takes a few seconds, or longer if it does not respond")
        rows = run_site_tests(address, udp_port, tcp_port)
    write(json_file, json.dumps({"schema": 1, "rows": [asdict(row) for row in rows]}, indent=2) + "\n")
    print_results(rows)
    if address is not None and not any(row.ok for row in rows):
        print_progress("No test passed. If the ports have an allow-list, this host's public address must be on it.")
    if any(row.ok is False for row in rows):
        raise typer.Exit(1)


@app.command()
def failover(
    ctx: typer.Context,
    pool: Annotated[
        str | None,
        typer.Argument(
            metavar="POOL",
            autocompletion=complete_pools,
            help="The pool to test. Default: each exposed service, or the only pool.",
        ),
    ] = None,
    connect: Annotated[
        str | None,
        typer.Option("--connect", metavar="ADDRESS:PORT", help="TCP service in the pool, to count lost connections."),
    ] = None,
    unplanned: Annotated[
        bool, typer.Option("--unplanned", help="Move back by simulating a 5-second power cut of the owner.")
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask before --unplanned.")] = False,
    junit: Annotated[Path | None, typer.Option("--junit", metavar="FILE", help="Write a JUnit report.")] = None,
    picture: PictureOption = None,
    config: ConfigOption = None,
    protocol: Annotated[
        Protocol,
        typer.Option(
            "--protocol", metavar="NAME", help="How the application must answer: auto, banner, http, tls or none."
        ),
    ] = Protocol.AUTO,
) -> None:
    """Test the failover of a real pool: move it to the standby and back, and count lost connections.

    It needs an operator's etcd credentials. With --connect it starts a TCP handshake every 10 ms, and resets it before
    the service sees it. A planned move must lose no more of them than are lost without a move. One real connection
    through each gateway must get an answer from the application. If that speaks HTTP or TLS, another must stay open
    during each planned move.

    On an edge, as root, an exposed TCP port needs no --connect. The connections come from a temporary network namespace
    and pass the edge's firewall as if they had arrived on its uplink. On a gateway the test is partial.

    With --unplanned the active gateway drops all tunnel traffic for 5 seconds, as in a power cut. The command first
    names the connections that this resets. The gateway recovers by itself, even if this command dies. The test is
    refused if a pool of that gateway has no standby.

    The pool returns to its first owner, even after Ctrl-C. Exit code 1 if a step was too slow, lost too much or
    got no answer.

    \b
    Examples:
      bgplb verify failover
      bgplb verify failover web --connect 192.0.2.10:443
      bgplb verify failover web --connect 192.0.2.10:443 --unplanned --picture drill.svg
    """
    check_writable(junit, picture)
    env = environment(ctx)
    service = _parse_service(connect) if connect is not None else None
    status = fetch_status(env, pool, config, None)
    if "machine" in status:
        text = f"test not started: {status['instead']}, which covers this host only"
        raise BgplbError(ExitCode.REFUSED, f"{text}; run it on the server, or with an operator's cli.yaml")
    pools = status["pools"] if pool is not None else default_pools(status["pools"])
    names = name_list([each["name"] for each in pools])
    if len(pools) > 1 and (service or picture):
        raise typer.BadParameter(f"--connect and --picture apply to one pool; name it: {names}")
    test = FailoverTest(env, config, status["edges"], service, protocol, partial(print, flush=True), warn_if_inside)
    pools = _testable_pools(test, status, [each["name"] for each in pools], named=pool is not None)
    if unplanned:
        _confirm_power_cut(pools, read_site(env, config), yes=yes)
    began_s = env.clock.now()

    def refresh(name: str) -> PoolStatus:
        return _await_standby(env, config, name)["pools"][0]

    test.run(pools, unplanned=unplanned, refresh=refresh if pool is None else None)
    if test.picture:
        write(picture, test.picture)
    took_s, good = env.clock.now() - began_s, all(step.ok for step in test.steps)
    passed = f"PARTLY TESTED ({'; '.join(test.gaps)})" if test.gaps else "PASSED"
    print(f"{passed if good else 'FAILED'} in {took_s:.0f} s", flush=True)
    if good and not unplanned:
        print_progress("These were planned moves. To test a sudden power cut too, repeat this with --unplanned.")
    write(junit, drill.junit(test.steps, took_s))
    if not good:
        raise typer.Exit(1)


def default_pools(pools: list[PoolStatus]) -> list[PoolStatus]:
    """Return the pools to test if none is named: those of `bgplb expose`, or the only one."""
    if not pools:
        raise BgplbError(ExitCode.NOT_FOUND, "there is no pool to test; publish a service with 'bgplb expose'")
    exposed = [pool for pool in pools if pool.get("forwards")]
    if not exposed and len(pools) > 1:
        raise typer.BadParameter(f"name the pool to test: {name_list([pool['name'] for pool in pools])}")
    return exposed or pools


def _testable_pools(test: FailoverTest, status: Status, names: list[str], *, named: bool) -> list[PoolStatus]:
    """Return the pools among `names` that can be moved. Those set up without a standby only get a service check.

    Raises BgplbError if a fault prevents a test, or if nothing is left. Unless the pool was `named`, a gateway that is
    starting is waited for.
    """
    pools, skipped, refused = list[PoolStatus](), dict[str, str](), list[str]()
    for pool in (each for each in status["pools"] if each["name"] in names):
        if is_unreached(status, pool):
            refused.append(f"pool {pool['name']} is not reached from outside ({next(outside.failures(status, pool))})")
            continue
        blocker = find_obstacle(pool, status["gateways"])
        if blocker is not None and blocker.kind is ObstacleKind.TRANSIENT and not named and not refused:
            later = _await_standby(test.env, test.config, pool["name"])
            blocker = find_obstacle(later["pools"][0], later["gateways"])
        if blocker is None:
            pools.append(pool)
        elif blocker.kind is ObstacleKind.BY_DESIGN:
            skipped[pool["name"]] = f"pool {pool['name']} {blocker.text}"
            test.check_service(pool)
        else:
            refused.append(f"pool {pool['name']} {blocker.text}")
    if refused or not pools:
        reasons = refused or list(skipped.values())
        raise BgplbError(ExitCode.REFUSED, f"{reasons[0]}: test not started; see 'bgplb status'")
    for text in skipped.values():
        print(f"{'skipped':<11}{text}", flush=True)
    test.gaps += [f"no failover of {name_list(skipped)}"] if skipped else []
    return pools


def _await_standby(env: Environment, config: Path | None, name: str) -> Status:
    """Return the status of one pool once it can be tested, waiting cannot help, or STANDBY_TIMEOUT_S has passed."""
    deadline_s, announced = env.clock.now() + STANDBY_TIMEOUT_S, False
    while True:
        status = fetch_status(env, name, config, None)
        blocker = find_obstacle(status["pools"][0], status["gateways"])
        if blocker is None or blocker.kind is not ObstacleKind.TRANSIENT or env.clock.now() >= deadline_s:
            return status
        if not announced:
            announced = True
            print(f"waiting up to {STANDBY_TIMEOUT_S} s: pool {name} {blocker.text}", file=sys.stderr, flush=True)
        asyncio.run(env.clock.sleep(REFRESH_INTERVAL_S))


def _confirm_power_cut(pools: list[PoolStatus], site: Site, *, yes: bool) -> None:
    """Name the connections that the simulated power cut resets, and ask unless `yes`.

    It hits the standby once that has the tested pool, and with it all else that the standby carries.
    """
    tested = by_shard(pools)
    names, gateways = {pool["name"] for pool in tested}, {str(pool["standby"]) for pool in tested}
    others = [pool for pool in site.pools if pool["owner"] in gateways and pool["name"] not in names]
    lines = list(describe(each for pool in (*tested, *others) for each in site.resets(pool)))
    for each in counted_remainders(site.pools):
        if each.gateway in gateways:
            lines.append(f"  {name_list(each.pools)}: {each.amount} from before a planned move")
    if lines:
        text = f"the simulated power cut of {name_list(gateways)} resets the connections that it then has of:"
        print(f"warning: {text}", *lines, sep="\n", file=sys.stderr, flush=True)
    if not yes:
        served = name_list([pool["name"] for pool in pools])
        question = f"The gateway that serves {served} will drop all tunnel traffic for 5 seconds. Continue?"
        typer.confirm(question, abort=True)


def warn_if_inside(address: str, namespace: str | None = None) -> bool:
    """Print a warning and return True if this host is a bgplb edge or gateway.

    Its connections to `address` skip part of a client's path, so a test from here can pass while no client is served.
    """
    with closing(RtnetlinkReader(namespace)) as reader:
        tunnels = [link.name for link in reader.read_links().values() if link.ours and link.kind == "wireguard"]
    if tunnels:
        print(
            f"warning: this machine is an edge or gateway (it has {min(tunnels)}), so its connections to {address} "
            "skip the uplink and the forward chain: repeat the test on another machine",
            file=sys.stderr,
        )
    return bool(tunnels)


def _parse_service(text: str) -> tuple[str, int]:
    """Parse ADDRESS:PORT, with an IPv6 address in brackets. Raises BadParameter."""
    host, _, port = text.rpartition(":")
    address = host.removeprefix("[").removesuffix("]")
    try:
        if not 0 < int(port) < 65536:
            raise typer.BadParameter(f"{text!r}: the port must be from 1 to 65535")
        return str(ip_address(address)), int(port)
    except ValueError:
        raise typer.BadParameter(f"{text!r} must be ADDRESS:PORT, such as 192.0.2.10:443") from None
