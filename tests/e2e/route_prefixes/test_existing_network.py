"""bgplb beside what a site has already: its local clients reach the pools, and its transit sees no change."""

import os
import socket
from contextlib import ExitStack, contextmanager, nullcontext

import pytest
import yaml
from bgplb_lab import addresses, configs, demo, kubectl, minimal, observe, standard
from bgplb_lab.addresses import AGGREGATE, AGGREGATE_IPV6, POD, POD_IPV6, SERVICE, SERVICE_IPV6, TCP_PORT
from bgplb_lab.demo import EDGE
from bgplb_lab.lab import Lab
from bgplb_lab.topology import ProxyMode

from tests.e2e.route_prefixes import routing_daemons
from tests.e2e.route_prefixes.routing_daemons import ANNOUNCED, LARGE, WAYS, announcing, transit_routes, transit_updates
from tests.support.internals import in_namespace
from tests.support.lab.lifecycle import lab_options, running_lab
from tests.support.lab.local_clients import calico_check, namespace_of, pods_on_gateways, unserved
from tests.support.lab.status import wait_status, wait_verdict
from tests.support.lab.versions import uninstalled
from tests.support.waiting import until

pytestmark = [pytest.mark.alone, pytest.mark.root, pytest.mark.lab, pytest.mark.chaos, pytest.mark.timeout(600)]
SERVICES, IN_POOL, OUTSIDE_POOL = (SERVICE, SERVICE_IPV6), ("192.0.2.20", "2001:db8:2::20"), ("10.96.0.20", "fd96::20")
SIZES = {
    "the whole prefix": (AGGREGATE, AGGREGATE_IPV6),
    "a half": ("192.0.2.0/25", "2001:db8:2::/49"),
    "one address": (f"{SERVICE}/32", f"{SERVICE_IPV6}/128"),
    "a part": addresses.POOL_PREFIXES,
}


@contextmanager
def small_lab(**options):
    topology = minimal.single_replica(standard.topology(lab_options(**options)))
    with running_lab(Lab(f"exis{os.getpid()}", print, topology)) as lab:
        observe.wait_settled(lab, 120)
        yield lab


@pytest.fixture(scope="class")
def lab():
    with small_lab() as made:
        yield made


def pool_file(lab):
    return lab.disk_folder / "manifests" / f"{lab.topology.pool}.yaml"


def write_pool(lab, spec):
    (draft := lab.disk_folder / "draft").write_text(yaml.safe_dump(configs.POOL | {"spec": spec}))
    draft.replace(pool_file(lab))


def set_pool(lab, prefixes=addresses.POOL_PREFIXES, **fields):
    write_pool(lab, configs.POOL["spec"] | {"addresses": list(prefixes), **fields})
    wait_status(lab, "the pool's prefixes", lambda status: [x["prefixes"] for x in status["pools"]] == [list(prefixes)])


def set_prefixes(lab, prefixes, **fields):
    """Like `set_pool`, without an aggregate."""
    write_pool(lab, {"gatewayRef": "edge-gateway", "addresses": list(prefixes), **fields})
    wait_status(lab, "its prefixes", lambda status: [{*x["prefixes"]} for x in status["pools"]] == [{*prefixes}])


def wait_served(lab, services=SERVICES):
    outside = {"outside": namespace_of(lab, "client")}
    until(lambda: not unserved(outside, services, TCP_PORT), "connections from outside", 60)
    wait_verdict(lab, "OK")


def on_gateways(lab, *argv):
    for gateway in lab.topology.gateways:
        lab.run_on(gateway, *argv)


@contextmanager
def by_dnat(lab):
    """As kube-proxy does it with iptables and nftables."""
    rules = "; ".join(
        f"{family} daddr {{ {ours}, {other} }} tcp dport {TCP_PORT} dnat {family} to {pod}"
        for family, ours, other, pod in zip(("ip", "ip6"), IN_POOL, OUTSIDE_POOL, (POD, POD_IPV6), strict=True)
    )
    chains = (f"chain {hook} {{ type nat hook {hook} priority -100; {rules}; }}" for hook in ("prerouting", "output"))
    on_gateways(lab, "nft", f"table inet proxy {{ {'; '.join(chains)}; }}")
    yield
    on_gateways(lab, "nft", "delete table inet proxy")


@contextmanager
def by_local_address(lab):
    """As with IPVS, the gateways have the address, and their replies come from it."""
    with ExitStack() as stack:
        for gateway in lab.topology.gateways:
            for address in (*IN_POOL, *OUTSIDE_POOL):
                lab.run_on(gateway, "ip", "address", "add", address, "dev", "lo")
                stack.callback(lab.run_on, gateway, "ip", "address", "flush", "dev", "lo", "to", address)
            with in_namespace(namespace_of(lab, gateway)):
                stack.enter_context(socket.create_server(("::", TCP_PORT), family=socket.AF_INET6, dualstack_ipv6=True))
        yield


def forwards_of(pool_addresses):
    common = {"protocol": "TCP", "port": TCP_PORT, "masquerade": True}
    return [common | {"address": each, "to": POD_IPV6 if ":" in each else POD} for each in pool_addresses]


@contextmanager
def by_forwards(lab):
    set_pool(lab, forwards=forwards_of(IN_POOL))
    yield
    set_pool(lab)


@pytest.fixture(scope="class")
def clients(lab):
    """The LAN host has gw-a as its router."""
    lab.run_on("worker-1", "sh", "-ec", "ip route add default via 10.10.0.11; ip route add ::/0 via fd10::11")
    with pods_on_gateways(lab) as pods:
        yield pods | {host: namespace_of(lab, host) for host in (*lab.topology.gateways, "worker-1")}


def unserved_cells(lab, clients, served):
    cells = set()
    for check in (nullcontext, calico_check):
        with check(lab):
            cells |= {(check.__name__, *pair) for pair in unserved(clients, served, TCP_PORT)}
    return cells


class TestLocalClients:
    @pytest.mark.parametrize("serve", [by_dnat, by_local_address])
    def test_every_client_reaches_every_address_before_and_after_the_installation(self, lab, clients, serve):
        served = (*IN_POOL, *OUTSIDE_POOL)
        with serve(lab):
            with uninstalled(lab, *lab.topology.gateways):
                on_gateways(lab, "sysctl", *map("=".join, standard.FORWARDING_SYSCTLS.items()))  # as any node has
                before = unserved_cells(lab, clients, served)
            wait_served(lab, IN_POOL)
            assert unserved_cells(lab, clients, served) == before == set()

    def test_the_forwards_of_a_public_pool_work_from_everywhere(self, lab, clients):
        with by_forwards(lab):
            wait_served(lab, IN_POOL)
            assert unserved_cells(lab, clients, IN_POOL) == set()

    def test_the_forwards_of_a_private_pool_work_from_everywhere(self, lab, clients):
        private = "10.80.0.20", "fd80::20"
        set_prefixes(lab, ("10.80.0.0/26", "fd80::/64"), forwards=forwards_of(private))
        until(lambda: not unserved({"pod": clients["pod on gw-a"]}, private, TCP_PORT), "the forwards", 60)
        wait_verdict(lab, "OK")
        assert unserved(clients, private, TCP_PORT) == set()
        set_pool(lab)

    def test_a_client_behind_the_home_router_reaches_an_address_that_the_gateway_has(self, lab):
        """The router routes the pool to gw-a, which has only its default route back."""
        home = addresses.OUTSIDE_IPV6.format(1)
        hops = ("192.168.77.1", "10.0.1.11"), ("2001:db8:77::1", f"{home}::11")
        with by_local_address(lab):
            for (source, gateway), *served in zip(hops, IN_POOL, OUTSIDE_POOL, strict=True):
                lab.run_on("nat-a", "ip", "address", "add", source, "dev", "lo")
                for address in served:
                    lab.run_on("nat-a", "ip", "route", "add", address, "via", gateway, "src", source)
            wait_served(lab, IN_POOL)
            assert unserved({"router": namespace_of(lab, "nat-a")}, (*OUTSIDE_POOL, *IN_POOL), TCP_PORT) == set()

    @pytest.mark.parametrize("route", ["blackhole {}", "local {} dev up0"])
    @pytest.mark.parametrize("address", SERVICES)
    def test_a_route_that_takes_one_address_in_use_is_named(self, lab, route, address):
        set_pool(lab, healthCheck={"address": address, "port": TCP_PORT})
        wait_served(lab)
        lab.run_on(EDGE, "ip", "route", "add", *route.format(address).split())
        wait_verdict(lab, "OUTAGE", address, "local route" if "local" in route else "discarded by a route")
        lab.run_on(EDGE, "ip", "route", "delete", *route.format(address).split())
        wait_served(lab)

    def test_a_pool_of_five_ranges_is_served_and_moves(self, lab):
        networks = "192.0.2", "198.18.1", "198.18.2", "198.18.3", "198.18.4"
        write_pool(lab, {"gatewayRef": "edge-gateway", "addresses": [f"{each}.1-{each}.254" for each in networks]})
        wait_status(lab, "its prefixes", lambda status: len(status["pools"][0]["prefixes"]) == 70)
        wait_served(lab, [SERVICE])
        demo.move_pool(lab, demo.other_gateway(lab, observe.pool(lab)["owner"]), "a test")
        wait_served(lab, [SERVICE])


@pytest.fixture(scope="class")
def without_a_daemon(lab):
    routing_daemons.accept_everything(lab)
    routing_daemons.stop_bird(lab)


@pytest.mark.usefixtures("without_a_daemon")
class TestTransit:
    @pytest.mark.parametrize("way", WAYS)
    def test_the_transit_sees_no_change(self, lab, way):
        set_pool(lab, SIZES["the whole prefix"])  # the daemon starts beside it
        with announcing(lab, WAYS[way]):
            wait_served(lab)
            beside = transit_routes(lab), transit_updates(lab)
            with uninstalled(lab, EDGE):
                assert "192.0.2." not in lab.run_on(EDGE, "ip", "route", "show", "proto", "77")
                before = transit_updates(lab)
                assert beside == (transit_routes(lab), before) == (ANNOUNCED, before)
            wait_served(lab)
            demo.move_pool(lab, demo.other_gateway(lab, observe.pool(lab)["owner"]), "a test")
            for prefixes in (*SIZES.values(), SIZES["the whole prefix"]):
                set_pool(lab, prefixes)
                wait_served(lab)
            pool_file(lab).unlink()
            until(lambda: "192.0.2." not in lab.run_on(EDGE, "ip", "route", "show", "proto", "77"), "the deletion", 60)
            assert (transit_routes(lab), transit_updates(lab)) == (ANNOUNCED, before)

    def test_no_part_of_a_large_pool_passes_a_filter_for_what_the_internet_accepts(self, lab):
        way, announced = WAYS["FRR, redistribute kernel"], {*ANNOUNCED, *LARGE}
        with announcing(lab, way._replace(kernel_routes=(*announced,))):
            set_pool(lab)
            wait_served(lab)
            until(lambda: transit_routes(lab) == announced, "the announcements", 30)
            before = transit_updates(lab)
            set_prefixes(lab, (*ANNOUNCED, *LARGE))
            wait_served(lab)
            demo.move_pool(lab, demo.other_gateway(lab, observe.pool(lab)["owner"]), "a test")
            wait_served(lab)
            assert (transit_routes(lab), transit_updates(lab)) == (announced, before)


@pytest.mark.parametrize("mode", [ProxyMode.IPTABLES, ProxyMode.NFTABLES])
def test_pods_on_gateways_reach_a_service_through_kube_proxy(mode):
    """`tests/contract/vm/kube_proxy.py` has the mode IPVS."""
    with small_lab(kubernetes=True, proxy_mode=mode) as lab, pods_on_gateways(lab) as pods, calico_check(lab):
        assert kubectl.wait_reachable(lab, *addresses.SERVICES)
        clients = pods | {gateway: namespace_of(lab, gateway) for gateway in lab.topology.gateways}
        assert unserved(clients, SERVICES, TCP_PORT) == set()
