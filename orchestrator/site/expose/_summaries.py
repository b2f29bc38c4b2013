"""Tells a site's networks from routes that summarise many."""

from ipaddress import ip_network

SITE_LENGTH = {4: 16, 6: 48}
"""The largest likely LAN. A shorter route is a summary, such as a cloud's 10.0.0.0/8."""


def is_summary(prefix: str) -> bool:
    network = ip_network(prefix)
    return network.prefixlen < SITE_LENGTH[network.version]
