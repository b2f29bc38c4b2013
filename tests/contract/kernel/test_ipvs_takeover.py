"""Connections that IPVS has translated continue on another gateway, although its table is not replicated.

IPVS writes its choice of backend into the conntrack entry. The replica is an ordinary DNAT, which comes before IPVS.
"""

import asyncio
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
    gateways,
    hand_to,
    ipvsadm,
    open_flows,
    working,
)
from tests.contract.kernel.sync_gateways import PORT, SERVER, SERVER_IPV6, Gateways
from tests.support.kernel.namespaces import inside, ip
from tests.support.waiting import until

__all__ = ["gateways"]

pytestmark = pytest.mark.root

KUBE_PROXY_SYSCTLS = ("conntrack=1", "conn_reuse_mode=0", "expire_nodest_conn=1", "expire_quiescent_template=1")


def endpoint(address: str, port: int) -> str:
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"


def serve_with_ipvs(gateways: Gateways, backends: tuple[str, str]) -> None:
    """Set up both gateways as kube-proxy and the agent do."""
    translations = tuple(map(SessionNat, POOL, SESSION_ADDRESSES, strict=False))
    for index, name in enumerate(gateways.names):
        inside(name, "nft", "delete table inet t").check_returncode()
        asyncio.run(Nft(name).apply(SessionRules("out0", translations, own_addresses=NODES[index]).ruleset()))
        ip("-n", name, "link", "set", "lo", "up")
        for service, backend in zip(SERVICES, backends, strict=True):
            ip("-n", name, "address", "add", service, "dev", "lo")
            for protocol in ("-t", "-u"):
                ipvsadm(name, "-A", protocol, endpoint(service, PORT), "-s", "rr")
                ipvsadm(name, "-a", protocol, endpoint(service, PORT), "-r", endpoint(backend, BACKEND_PORT), "-m")
        inside(name, "sysctl", "-w", *(f"net.ipv4.vs.{each}" for each in KUBE_PROXY_SYSCTLS)).check_returncode()


def ipvs_connections(name: str) -> int:
    return len(inside(name, "cat", "/proc/net/ip_vs_conn").stdout.splitlines()) - 1


@pytest.mark.parametrize("backend_first", [False, True])
@pytest.mark.parametrize("place", ["another node", "the owner", "the standby"])
def test_ipvs_connections_survive_a_move_and_the_move_back(gateways: Gateways, place: str, backend_first: bool) -> None:
    one, other = gateways.names
    host, backends = {
        "another node": (gateways.server, (SERVER, SERVER_IPV6)),
        "the owner": (one, NODES[0]),
        "the standby": (other, NODES[1]),
    }[place]
    serve_with_ipvs(gateways, backends)
    hand_to(gateways, one)
    with ExitStack() as stack:
        flows = open_flows(stack, gateways, host, backends)
        assert ipvs_connections(one) == 4
        for owner in (other, one, other):
            hand_to(gateways, owner)
            assert working(flows, backend_first=backend_first) == [True] * 4, f"on {gateways.names.index(owner)}"
        assert ipvs_connections(other) == 0


@pytest.mark.parametrize("replicated", [True, False])
def test_ipvs_connections_survive_a_power_cut_only_with_their_replicas(gateways: Gateways, replicated: bool) -> None:
    one, other = gateways.names
    serve_with_ipvs(gateways, (SERVER, SERVER_IPV6))
    hand_to(gateways, one)
    with ExitStack() as stack:
        flows = open_flows(stack, gateways, gateways.server, (SERVER, SERVER_IPV6))
        gateways.power_off(one)
        if not replicated:
            inside(other, "conntrack", "-F").check_returncode()
        hand_to(gateways, other)
        assert working(flows)[::2] == [replicated] * 2


def test_connections_outlast_the_expiry_of_the_former_owners_ipvs_entries(gateways: Gateways) -> None:
    """IPVS then deletes their conntrack entries, which must neither reach the owner nor leave the standby without."""
    one, other = gateways.names
    serve_with_ipvs(gateways, (SERVER, SERVER_IPV6))
    ipvsadm(one, "--set", "6", "6", "6")
    hand_to(gateways, one)
    with ExitStack() as stack:
        flows = open_flows(stack, gateways, gateways.server, (SERVER, SERVER_IPV6))
        hand_to(gateways, other)
        until(lambda: ipvs_connections(one) == 0, "the expiry", 30)
        assert working(flows) == [True] * 4
        until(gateways.tables_match, "new replicas", 30, explain=gateways.differences)
        hand_to(gateways, one)
        assert working(flows) == [True] * 4
