"""What all setup workflows need to know about this host: its role, its name and its addresses."""

import os
import re
from contextlib import AbstractContextManager
from datetime import UTC, datetime
from ipaddress import ip_address

from cryptography.x509 import load_pem_x509_certificate

from dataplane.host.folder_lock import locked_folder
from orchestrator.client.environment import DEFAULT_CONFIG_FILES, Environment
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.site import install, local_network
from orchestrator.site.join import membership
from orchestrator.site.join.protocol import MAX_NAME_LENGTH, NAME_RULE, is_name, pin_of
from orchestrator.site.server import REMOVED_FILE, SITE_FILE, Server, read_server


def setup_lock(env: Environment) -> AbstractContextManager[None]:
    """Create the configuration directory, and return the lock that keeps other setup commands from changing it."""
    env.etc.mkdir(exist_ok=True)
    return locked_folder(env.etc)


def utc_now(env: Environment) -> datetime:
    return datetime.fromtimestamp(env.wall_ms() / 1000, UTC)


def require_server(env: Environment) -> Server:
    """Return this server's settings. Raises BgplbError on any other host."""
    if (server := read_server(env.etc)) is None:
        raise BgplbError(ExitCode.NOT_FOUND, "this host is not a server: run this where you ran 'bgplb init'")
    if (env.etc / REMOVED_FILE).exists():
        raise BgplbError(ExitCode.REFUSED, "this server was removed from its site; 'bgplb reset' cleans it up")
    return server


def require_unconfigured(env: Environment) -> None:
    """Raise BgplbError if this host already belongs to a site."""
    for name in (*DEFAULT_CONFIG_FILES, membership.FILE, SITE_FILE):
        if (env.etc / name).exists():
            fix = "run 'bgplb reset'" if (env.etc / install.RECORD_FILE).exists() else f"move {env.etc} away"
            text = f"this host already belongs to a site ({env.etc / name}); to leave it, {fix}"
            raise BgplbError(ExitCode.REFUSED, text)


def host_name(given: str | None) -> str:
    """Return the value of --name, or else the short host name as a DNS label. Raises BgplbError if it is invalid."""
    short = re.sub(r"[^a-z0-9]+", "-", os.uname().nodename.partition(".")[0].lower())[:MAX_NAME_LENGTH].strip("-")
    if not is_name(name := short if given is None else given):
        raise BgplbError(ExitCode.BAD_INPUT, f"--name {name!r}: must be {NAME_RULE}")
    return name


def parse_unicast(option: str, text: str, *, local: bool = False) -> str:
    """Return an option's IP address in canonical form; with `local` an interface must have it. Raises BgplbError."""
    try:
        ip = ip_address(text)
    except ValueError:
        raise BgplbError(ExitCode.BAD_INPUT, f"{option} {text!r}: must be an IPv4 or IPv6 address") from None
    if ip.is_loopback or ip.is_multicast or ip.is_unspecified or ip.is_link_local:
        raise BgplbError(ExitCode.BAD_INPUT, f"{option} {text!r}: must be a unicast address that other hosts can reach")
    if local and str(ip) not in local_network.addresses():
        raise BgplbError(ExitCode.BAD_INPUT, f"{option} {text!r}: must be an address on an interface of this host")
    return str(ip)


def ca_pin(env: Environment) -> str:
    """Return the digest by which tokens pin this site's CA."""
    return pin_of(load_pem_x509_certificate((env.etc / "ca.pem").read_bytes()))
