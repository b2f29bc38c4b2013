"""The chart in a single-stack IPv6 cluster, where neither the nodes nor the server have an IPv4 default route.

Only the lab's own plumbing uses IPv4: the overlay's outer packets, and the kubelets' way to the API server.
"""

from dataclasses import replace

import pytest
import yaml
from bgplb_lab import addresses, cluster, kubectl
from bgplb_lab.conditions import Conditions
from bgplb_lab.demo import EDGE
from bgplb_lab.faults import catalog as faults
from bgplb_lab.pods import addressing, chart, events, nodes
from bgplb_lab.topology import LAN, ProxyMode

from tests.support.lab import rented_server
from tests.support.lab.local_clients import namespace_of, unserved
from tests.support.lab.rented_server import SITE, RentedServerLab
from tests.support.waiting import until

pytestmark = [pytest.mark.alone, pytest.mark.root, pytest.mark.lab, pytest.mark.chaos, pytest.mark.timeout(600)]
API_ADDRESS, HOME = "fd10::51", addresses.OUTSIDE_IPV6.format(1)


def single_stack(host):
    """Make IPv6 the only family of a node or of the control plane."""
    number = addressing.host_number(host)
    changes = {f"--node-ip=10.10.0.{number},": "--node-ip=", '"iptables"': '"ip6tables"'}
    changes[f"--advertise-address={addresses.CONTROL_PLANE}"] = f"--advertise-address={API_ADDRESS}"
    changes |= {"ip saddr 10.10.0.0/24": "ip6 saddr fd10::/64", " icmp type": " icmpv6 type"}  # as the manual says

    def changed(text):
        for old, new in changes.items():
            text = text.replace(old, new)
        return text

    services = tuple(replace(each, argv=tuple(map(changed, each.argv))) for each in host.services)
    files = {path: changed(text) for path, text in host.files.items()}
    return replace(host, services=services, files=files, nft=changed(host.nft))


def with_address(host, is_chosen, address):
    ports = (replace(port, addresses=(*port.addresses, address)) if is_chosen(port) else port for port in host.ports)
    return replace(host, ports=tuple(ports))


def without_ipv4(topology):
    hosts = dict(topology.machines)
    hosts["kube-1"] = with_address(hosts["kube-1"], lambda port: port.bridge == LAN, f"{API_ADDRESS}/64")
    worker = with_address(hosts["worker-1"], lambda port: port.name == "und0", f"{HOME}::13/64")
    hosts["worker-1"] = replace(worker, routes=(f"default via {HOME}::1",))
    hosts |= {name: single_stack(hosts[name]) for name in ("kube-1", *topology.kubelets)}
    for name in (EDGE, *topology.kubelets):
        hosts[name] = replace(hosts[name], routes=tuple(route for route in hosts[name].routes if ":" in route))
    pool = yaml.safe_load(topology.manifests[f"{topology.pool}.yaml"])
    pool["spec"] |= {"aggregate": pool["spec"].pop("aggregateIPv6"), "addresses": [addresses.POOL_PREFIXES[1]]}
    service = cluster.service(0, (addresses.SERVICE_IPV6,))
    del service["spec"]["ipFamilyPolicy"]
    manifests = {f"{each['metadata']['name']}.yaml": yaml.safe_dump(each) for each in (pool, service)}
    return replace(topology, machines=hosts, manifests=manifests, services={"6": addresses.SERVICE_IPV6})


class Ipv6Lab(RentedServerLab):
    init_options = ("--address", SITE.address_ipv6)


@pytest.fixture
def lab(monkeypatch, tmp_path):
    topology = rented_server.topology
    monkeypatch.setattr(rented_server, "topology", lambda *arguments: without_ipv4(topology(*arguments)))
    for name, value in (("PODS", "fd10:244::/48"), ("SERVICES", "fd96::/112"), ("API_SERVICE", "fd96::1")):
        monkeypatch.setattr(cluster, name, value)
    for module in (nodes, chart):
        monkeypatch.setattr(module, "pod_subnets", lambda number: addressing.pod_subnets(number)[1:])
    with Ipv6Lab.running("six", tmp_path, ProxyMode.NFTABLES, Conditions(shared_nat=True)) as made:
        yield made


def test_an_ipv6_only_cluster_is_ok_serves_and_fails_over(lab):
    def is_served():
        return not unserved({"outside": namespace_of(lab, "client")}, [addresses.SERVICE_IPV6], addresses.TCP_PORT)

    lab.wait_ok()
    assert is_served()
    assert all(":" in pod["status"]["podIP"] for pod in kubectl.get(lab, "pods", "--all-namespaces")["items"])
    assert not any(lab.run_on(host, "ip", "route", "show", "default") for host in (EDGE, *lab.topology.kubelets))
    faults.inject(lab, "power-cut", events.wait_settled(lab)[0])
    until(is_served, "the failover", 20)
