"""An edge with address lists, for testing them packet by packet."""

from types import SimpleNamespace

import pytest

from fsm.records.address_lists import ListRef
from orchestrator.manifests.list_files import parse_ranges
from tests.contract.kernel.router import Router

ADDRESSES = {
    "public": ("192.0.2.1", "2001:db8::1"),
    "second": ("192.0.2.2", "2001:db8::2"),
    "pool": ("10.79.0.1", "fd79::1"),
    "other_pool": ("10.79.0.2", "fd79::2"),
    "peer": ("10.77.0.2", "fd77::2"),
    "friend": ("198.51.100.9", "2001:db8:a::9"),
    "stranger": ("203.0.113.9", "2001:db8:b::9"),
}
FRIENDS = parse_ranges(",".join(ADDRESSES["friend"] + ADDRESSES["second"]))
BOGONS = parse_ranges(",".join(ADDRESSES["stranger"] + ADDRESSES["public"]) + ",0.0.0.0/4,224.0.0.0/3,::/8,fc00::/6")


@pytest.fixture(params=[4, 6])
def at(request):
    return SimpleNamespace(version=request.param, **{name: x[request.param == 6] for name, x in ADDRESSES.items()})


@pytest.fixture
def edge(at):
    with Router(at.version, {"t0": [at.pool, at.other_pool], "wan": ["default"]}, [at.public, at.second]) as router:
        yield router


def refs(*lists):
    return tuple(ListRef("name", each.digest, each.count(4)) for each in lists)
