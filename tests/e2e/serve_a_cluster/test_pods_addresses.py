"""Recreated Services keep their addresses, with the chart on real nodes."""

import random

import pytest
from bgplb_lab import addresses, cluster, kubectl
from bgplb_lab.topology import ProxyMode

from tests.support.kubernetes.generated_services import POOL_SPECS, addresses_of, generate
from tests.support.lab.rented_server import RentedServerLab
from tests.support.waiting import until

pytestmark = [pytest.mark.alone, pytest.mark.root, pytest.mark.lab, pytest.mark.chaos]

TIMEOUT_S = 240
SELECTOR = "spec.type=LoadBalancer"


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with RentedServerLab.running("podaddr", tmp_path_factory.mktemp("pods"), ProxyMode.IPTABLES) as lab:
        yield lab


def apply(lab, services):
    """Apply the Services, and return their addresses once the pools record them as final."""

    def settled():
        statuses = [each.get("status", {}) for each in kubectl.get(lab, "eip", *POOL_SPECS)["items"]]
        assigned = sum(len(each.get("assigned", ())) for each in statuses)
        return assigned == len(services) and not any(each.get("released") for each in statuses)

    kubectl.kubectl(lab, "apply", "--server-side", "-f", "-", given=cluster.serialise(services), timeout_s=TIMEOUT_S)
    until(settled, "the addresses", TIMEOUT_S, 2.0)
    return addresses_of(kubectl.get(lab, "services", "--namespace=default", f"--field-selector={SELECTOR}")["items"])


@pytest.mark.timeout(900)
def test_a_hundred_generated_services_are_reapplied_with_the_same_addresses(lab):
    head = {"apiVersion": "networking.example.net/v1alpha1", "kind": "EIPPool"}
    pools = [
        head | {"metadata": {"name": name}, "spec": spec | {"gatewayRef": "default"}}
        for name, spec in POOL_SPECS.items()
    ]
    kubectl.apply(lab, cluster.serialise(pools))
    rng = random.Random(3)
    services = generate(rng, 100)
    before = apply(lab, services)
    assert len(before) == 100 and all(before.values())
    kubectl.kubectl(lab, "delete", f"--raw=/api/v1/namespaces/default/services?fieldSelector={SELECTOR}")
    rng.shuffle(services)
    assert apply(lab, services) == before
    kubectl.wait_reachable(lab, *addresses.SERVICES)
