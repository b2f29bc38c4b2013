"""Reads the addresses and routes from which `init` and `join` derive their defaults. Raises DataplaneError."""

import json
from contextlib import closing, suppress
from ipaddress import ip_address
from typing import NamedTuple

from dataplane.errors import KernelRefused
from dataplane.host.programs import run
from dataplane.rtnetlink.reader import RtnetlinkReader

INTERNET = {4: "198.51.100.1", 6: "2001:db8:ffff::1"}
"""Destinations for looking up the default route. No packet is sent to them."""


class Uplink(NamedTuple):
    """The source address of a route, and its next hop unless it has none or only a link-local one."""

    address: str
    routers: tuple[str, ...]


def addresses() -> set[str]:
    """Return the IP addresses on this host's interfaces."""
    with closing(RtnetlinkReader(None)) as reader:
        return {each.cidr.partition("/")[0] for each in reader.read_addresses(reader.read_links())}


async def uplink(*destinations: str) -> Uplink | None:
    """Return the route to the first of these IP addresses that has one."""
    for destination in destinations:
        with suppress(KernelRefused, LookupError):
            route = json.loads(await run("ip", "-json", "route", "get", destination))[0]
            router = route.get("gateway")
            return Uplink(route["prefsrc"], (router,) if router and not ip_address(router).is_link_local else ())
    return None
