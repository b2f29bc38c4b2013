"""A leader that is told the Services of its pools."""

import json
from dataclasses import replace

from fsm.records import PoolSpec
from fsm.records.cluster import PortRange
from orchestrator.kube.inputs.pool_services import Cluster, ServiceTracker
from orchestrator.kube.services.in_use import AddressesInUse
from orchestrator.kube.services.service import read_service
from orchestrator.manifests.loader import Intent

WEB = PoolSpec("web", "", ("10.79.0.0/22", "fd79::/112"), "group")
SHARED = replace(WEB, shared_ports=(PortRange("tcp", 80, 80), PortRange("tcp", 1000, 2000), PortRange("udp", 53, 53)))


def service(name, addresses, *ports, age=0, local=False, annotations=()):
    spec = {"ports": [{"port": int(port.split("/")[0]), "protocol": port.split("/")[1]} for port in ports]}
    found = {
        "metadata": {"name": name, "namespace": "ns", "creationTimestamp": f"2030-03-17T10:00:{59 - age}Z"},
        "spec": spec | {"externalTrafficPolicy": "Local" if local else "Cluster"},
        "status": {"loadBalancer": {"ingress": [{"ip": address} for address in addresses.split()]}},
    }
    found["metadata"]["annotations"] = dict(annotations)
    return read_service(json.dumps(found).encode())


class Leader:
    """A tracker, and the specs that etcd would have after each of its results."""

    def __init__(self, *pools):
        self.intent, self.stored, self.tracker = Intent(pools), {}, ServiceTracker()

    def observe(self, *services, endpoints=(), now_s=0.0):
        used = AddressesInUse()
        for each in services:
            used.update(each.key, frozenset(), each.addresses)
        cached = {("ns", each.metadata.name): each for each in services}
        return self.apply(Cluster(cached, used, None if endpoints is None else lambda _: endpoints), now_s)

    def apply(self, cluster, now_s=0.0):
        intent = self.tracker.apply(self.intent, self.stored, {"group": ("gw-a", "gw-b")}, cluster, now_s)
        self.stored |= {pool.name: pool for pool in intent.pools}
        return self.stored["web"]

    def reasons(self):
        return {key: [reason for reason, _ in found] for key, found in self.tracker.refused.items() if found}


SHOP = service("shop", "10.79.0.1", local=True)
