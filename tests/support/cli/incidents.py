"""Observations of failed gateways, and the problems that they cause."""

from tests.support.cli.documents import V4, condition, edge, fault, gateway, site

NAMES = ("gw-a", "gw-b")
UP = {"session": "up", "probe": "passing", "settled": True, "full_size": "passing", "new_connections": "passing"}
SILENT = UP | {"session": "down", "probe": "failing", "settled": False}
CLOSED_PORT = fault() | {"prefixes": [V4], "fix": "ufw allow 80"}
OFF = condition("ServiceDown", reason="PassingNowhere")


def both(seen, judgement, agent="fresh", *pools, **fields):
    a, b = (gateway(name, judgement, agent=agent) for name in NAMES)
    return site(*pools, a=a, b=b, edges=[edge(gateways=dict.fromkeys(NAMES, seen), **fields)])


def known(*ids):
    return [{"ids": list(ids), "urgent": True, "until": "2027-02-01T10:00:00.000Z", "reason": "in repair"}]
