"""What becomes of connections when their session address moves. `fsm.pool.finishing` relies on both results."""

import asyncio
import time
from contextlib import ExitStack

import pytest

from dataplane.nft.sessions import SessionNat, SessionRules
from dataplane.nft.table import Nft
from tests.contract.kernel.ipvs_gateways import (
    BACKEND_PORT,
    NODES,
    POOL,
    SERVICES,
    SESSION_ADDRESSES,
    configure,
    hand_to,
    open_flows,
    working,
)
from tests.contract.kernel.sync_gateways import PORT, SERVER, SERVER_IPV6, two_gateways
from tests.support.kernel.namespaces import inside, ip

pytestmark = [pytest.mark.root, pytest.mark.slow]

FORWARDS = f"""table inet forwards {{
  chain in {{
    type nat hook prerouting priority dstnat;
    ip daddr {SERVICES[0]} meta l4proto {{ tcp, udp }} th dport {PORT} dnat ip to {SERVER}:{BACKEND_PORT}
    ip6 daddr {SERVICES[1]} meta l4proto {{ tcp, udp }} th dport {PORT} dnat ip6 to [{SERVER_IPV6}]:{BACKEND_PORT}
  }}
}}"""


@pytest.fixture
def gateways(make_namespace, tmp_path):
    yield from two_gateways(make_namespace, tmp_path, configure)


@pytest.fixture
def flows(gateways):
    """TCP and UDP flows of both IP versions through the first gateway, which has the session addresses."""
    translations = tuple(map(SessionNat, POOL, SESSION_ADDRESSES, strict=False))
    for name, own in zip(gateways.names, NODES, strict=True):
        inside(name, "nft", f"delete table inet t\n{FORWARDS}").check_returncode()
        asyncio.run(Nft(name).apply(SessionRules("out0", translations, own_addresses=own).ruleset()))
        ip("-n", name, "link", "set", "lo", "up")
    hand_to(gateways, gateways.names[0])
    with ExitStack() as stack:
        yield open_flows(stack, gateways, gateways.server, (SERVER, SERVER_IPV6))


def test_a_connection_may_stay_on_its_former_owner_although_its_replies_take_the_new_one(gateways, flows):
    hand_to(gateways, gateways.names[1])
    for version, former in (("-4", "10.0.0.1"), ("-6", "fd00::1")):
        ip("-n", gateways.client, version, "route", "replace", "default", "via", former)
    for backend_first in (True, False) * 4:  # beyond the time after which a standby fetches a lost entry
        assert working(flows, backend_first=backend_first) == [True] * 4
        time.sleep(0.8)
    for flow in flows[::2]:  # more than a window, which neither gateway sees acknowledged
        for sender, receiver in ((flow.client, flow.backend), (flow.backend, flow.client)) * 40:
            sender.sendall(bytes(20_000))
            assert len(receiver.makefile("rb").read(20_000)) == 20_000


def test_without_replicas_the_new_owner_picks_connections_up_from_the_clients_next_packets(gateways, flows):
    gateways.power_off(gateways.names[1])
    hand_to(gateways, gateways.names[1])
    assert working(flows) == [True] * 4
    assert working(flows, backend_first=True) == [True] * 4
