"""The default private ranges of a site, by IP version."""

TUNNEL_RANGES = {"ipv4": "10.77.0.0/16", "ipv6": "fd77::/48"}
POOL_RANGES = {4: "10.79.0.0/16", 6: "fd79::/112"}
"""Where exposures get their pool addresses."""
