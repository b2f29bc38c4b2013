"""Steps that `init`, `join` and the commands around them share."""

import fcntl
import os
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from orchestrator.cli.environment import DEFAULT_FILES, CliError, Environment, Exit, silence_grpc

if TYPE_CHECKING:
    from orchestrator.site.firewall import Opening
    from orchestrator.site.server import Server

DISTRIBUTE_MANIFESTS = (
    "the other orchestrators need the changed manifests: run 'bgplb site apply /etc/bgplb/site/site.yaml', "
    "then 'bgplb site join' on each of them"
)
_NOT_PERSISTENT = "A reboot clears nft and iptables rules, so also add them to your firewall's configuration."
OpenFirewallOption = Annotated[
    bool, typer.Option("--open-firewall", help="Add the firewall rules that this host needs, instead of printing them.")
]


@contextmanager
def as_root(env: Environment) -> Iterator[None]:
    """Require root, use a umask that lets the services read new folders, and turn expected failures into CliError."""
    if not env.is_root():
        raise CliError(Exit.PREREQUISITE, "only root may run this command: use sudo")
    silence_grpc()
    from dataplane.errors import DataplaneError, ProgramMissing
    from orchestrator.config.problems import ConfigError
    from orchestrator.daemon.instance import InstanceError
    from orchestrator.site.install import Foreign
    from orchestrator.site.join.protocol import Denied, Unreachable
    from orchestrator.store.port import StoreError

    umask = os.umask(0o022)
    try:
        yield
    except ConfigError as error:
        raise CliError(Exit.BAD_INPUT, str(error)) from error
    except (Denied, Foreign, InstanceError) as error:
        raise CliError(Exit.REFUSED, str(error)) from error
    except (Unreachable, StoreError) as error:
        raise CliError(Exit.UNREACHABLE, str(error)) from error
    except ProgramMissing as error:
        raise CliError(Exit.PREREQUISITE, str(error)) from error
    except (DataplaneError, OSError) as error:
        text = f"{error.filename}: {error.strerror}" if isinstance(error, OSError) and error.filename else str(error)
        raise CliError(Exit.CHECK_FAILED, f"{text}; correct that and run this again") from error
    finally:
        os.umask(umask)


@contextmanager
def exclusive(env: Environment) -> Iterator[None]:
    """Create the configuration directory, and wait until no other setup command is changing it."""
    env.etc.mkdir(exist_ok=True)
    with locked_folder(env.etc):
        yield


@contextmanager
def locked_folder(folder: Path) -> Iterator[None]:
    """Wait until no other command holds the lock on `folder`, and hold it for the block."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def today(env: Environment) -> datetime:
    """Return the current time in UTC."""
    return datetime.fromtimestamp(env.wall_ms() / 1000, UTC)


def require_server(env: Environment) -> "Server":
    """Return this server's settings. Raises CliError on any other host."""
    from orchestrator.site.server import read_server

    if (server := read_server(env.etc)) is None:
        raise CliError(Exit.NOT_FOUND, "this host is not a server: run this where you ran 'bgplb init'")
    return server


def require_unconfigured(env: Environment) -> None:
    """Raise CliError if this host already belongs to a site."""
    from orchestrator.site.install import RECORD
    from orchestrator.site.join.membership import FILE
    from orchestrator.site.server import SITE_FILE

    for name in (*DEFAULT_FILES, FILE, SITE_FILE):
        if (env.etc / name).exists():
            fix = "run 'bgplb reset'" if (env.etc / RECORD).exists() else f"move {env.etc} away"
            raise CliError(Exit.REFUSED, f"this host already belongs to a site ({env.etc / name}); to leave it, {fix}")


def host_name(given: str | None) -> str:
    """Return the value of --name, or else the short host name as a DNS label. Raises CliError if it is invalid."""
    from orchestrator.site.join.protocol import MAX_NAME, NAME_RULE, is_name

    short = re.sub(r"[^a-z0-9]+", "-", os.uname().nodename.partition(".")[0].lower())[:MAX_NAME].strip("-")
    if not is_name(name := short if given is None else given):
        raise CliError(Exit.BAD_INPUT, f"--name {name!r}: must be {NAME_RULE}")
    return name


def unicast(option: str, text: str, *, local: bool = False) -> str:
    """Return an option's IP address in canonical form; with `local` an interface must have it. Raises CliError."""
    from orchestrator.site.local_network import addresses

    try:
        ip = ip_address(text)
    except ValueError:
        raise CliError(Exit.BAD_INPUT, f"{option} {text!r}: must be an IPv4 or IPv6 address") from None
    if ip.is_loopback or ip.is_multicast or ip.is_unspecified or ip.is_link_local:
        raise CliError(Exit.BAD_INPUT, f"{option} {text!r}: must be a unicast address that other hosts can reach")
    if local and str(ip) not in addresses():
        raise CliError(Exit.BAD_INPUT, f"{option} {text!r}: must be an address on an interface of this host")
    return str(ip)


def plan_server() -> int:
    """Check that a new server leaves this host's networks and ports alone, and return its first WireGuard port.

    Raises CliError.
    """
    import asyncio

    from dataplane.host.networks import host_networks
    from orchestrator.agents.host_conflicts import routing_port_conflicts
    from orchestrator.site import address_plan, firewall
    from orchestrator.site.local_network import addresses

    networks = host_networks()
    ranges = address_plan.free_ranges(networks)
    if found := list(address_plan.overlaps(ranges, networks)):
        fix = "so does every alternative. Nothing was changed: see 'Manual setup' in docs/install.md"
        raise CliError(Exit.REFUSED, f"{'; '.join(found)} of this host, and {fix}")
    if found := list(routing_port_conflicts(edge=True)):
        raise CliError(Exit.REFUSED, f"{'; '.join(found)}. Nothing was changed: free that, and run this again")
    if (port := address_plan.free_port_base(asyncio.run(firewall.listing()), addresses())) is None:
        text = f"WireGuard needs {address_plan.PORT_BLOCK} free UDP ports in a row above {address_plan.PORT_BASE}"
        raise CliError(Exit.REFUSED, f"{text}. Nothing was changed: free them, and run this again")
    for path, prefix in address_plan.changed(ranges).items():
        print(f"this host uses a part of {address_plan.DEFAULTS[path]}, so tunnel.{path} is {prefix}")
    if port != address_plan.PORT_BASE:
        print(f"this host uses UDP ports from {address_plan.PORT_BASE} on, so tunnel.portBase is {port}")
    return port


def check_firewall(env: Environment, openings: "Sequence[Opening]", *, add: bool) -> bool:
    """Print the firewall rules that this host lacks or, with `add`, add them. Returns False if any remain missing."""
    import asyncio

    from orchestrator.site import firewall

    if add:
        asyncio.run(_open_firewall(env, openings))
    elif rules := firewall.needed(asyncio.run(firewall.listing()), openings):
        print("\nThis host's firewall blocks bgplb. Run these commands, or repeat this one with --open-firewall:")
        print(*(f"    {rule}" for rule in rules), sep="\n")
        if not all(rule.persistent for rule in rules):
            print(_NOT_PERSISTENT)
        return False
    return True


async def _open_firewall(env: Environment, openings: "Sequence[Opening]") -> None:
    from orchestrator.site import firewall, firewall_service, systemd

    async with firewall_service.paused(env.etc):
        added = [*await firewall.reopen(env.etc), *await firewall.move_behind_ufw_rules(env.etc)]
        if rules := firewall.needed(await firewall.listing(), openings, ufw_folder=firewall.UFW):
            await firewall.add(env.etc, rules)
    if added := [*added, *rules]:
        lines = (f"{rule}  # also in {rule.file}" if rule.file else rule for rule in added)
        print("firewall rules added:", *lines, sep="\n    ", flush=True)
    if firewall.has_volatile_rules(env.etc):
        restored = f"{systemd.FIREWALL_SERVICE} restores the added rules after a boot or a reload of the firewall"
        print(restored if systemd.is_running() else _NOT_PERSISTENT)
