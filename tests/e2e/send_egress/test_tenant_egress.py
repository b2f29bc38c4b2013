"""From a tenant's `kubectl apply` to its packets, with the chart and the image (`egress_site.py`)."""

import json
import sys

import pytest
import yaml
from bgplb_lab import cluster, kubectl, observe, verify
from bgplb_lab.demo import OWNER
from bgplb_lab.egress import tenants
from bgplb_lab.egress.workload import run_workload
from bgplb_lab.faults import catalog as faults

from tests.e2e.send_egress.egress_site import MANUAL, TENANTS, EgressLab
from tests.support.vm.node_machine import START_TIMEOUT_S
from tests.support.waiting import until

pytestmark = [pytest.mark.root, pytest.mark.vm, pytest.mark.timeout(2 * START_TIMEOUT_S)]

POOL, NETWORK_GATEWAY, POLICY = yaml.safe_load_all(
    MANUAL.section("4. The public address and the permission").blocks("yaml")[0]
)
PUBLIC = {prefix.partition("/")[0] for prefix in POOL["spec"]["addresses"]}
SRV6 = f"ip6 daddr {NETWORK_GATEWAY['spec']['egressSID']} ip6 nexthdr {{ 4, 41 }} ip6 length 700-800"
"""The datagrams of `ASK` in the fabric. Their size tells them from the agents' probes."""
STANDBY, TIMEOUT_S = "gw-b", 180.0
ASK = f"""
import socket
for family, server in (socket.AF_INET, "{tenants.SERVER}"), (socket.AF_INET6, "{tenants.SERVER_IPV6}"):
    try:
        client = socket.socket(family, socket.SOCK_DGRAM)
        client.settimeout(3)
        client.connect((server, {tenants.PORT}))
        for request in bytes(700), b"who":
            client.send(request)
            reply = client.recv(1000)
        print(reply.decode())
    except OSError:
        pass
"""


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with EgressLab.running("nep", tmp_path_factory.mktemp("pods")) as lab:
        yield lab


def as_tenant(lab, *words, team="team-a", given=""):
    return kubectl.kubectl(lab, f"--as={team}-user", f"--namespace={team}", *words, given=given)


def apply_policy(lab, team, vpc):
    """The administrator gives a team its namespace and VPC, and its user applies the manual's policy."""
    kubectl.kubectl(lab, "create", "namespace", team)
    kubectl.kubectl(lab, "label", "namespace", team, f"vpc.networking.example.net/{vpc}=")
    kubectl.kubectl(lab, "create", "rolebinding", "user", "-n", team, "--clusterrole=edit", f"--user={team}-user")
    text = json.dumps(POLICY).replace("team-a", team).replace("vpc-1", vpc)
    as_tenant(lab, "apply", "--filename=-", team=team, given=text)
    wait_served(lab, OWNER, team)


def wait_served(lab, node, team="team-a"):
    wanted = {"state": "ActiveHealthy", "assignedGatewayNode": "egress-1", "servingGatewayNode": node}

    def status():
        return json.loads(as_tenant(lab, "get", "nep/internet", "--output=json", team=team)).get("status", {})

    until(lambda: wanted.items() <= status().items(), f"{team}'s policy to have {wanted}", TIMEOUT_S, 1)


def seen_as(lab, tenant):
    """Send over both IP versions. Returns the sources that the internet saw, and the SRv6 packets that it took."""
    with verify.count_packets(lab, tenants.ROUTER_NAME, SRV6) as counted:
        sources = set(lab.run_on(tenant.name, sys.executable, "-I", "-S", "-c", ASK).split())
    return sources, counted[0]


def test_a_tenants_policy_carries_its_packets_through_a_power_cut_until_it_is_deleted(lab):
    own, neighbour = TENANTS
    online, offline = (PUBLIC, 2), (set(), 0)
    kubectl.apply(lab, cluster.serialise([POOL, NETWORK_GATEWAY]))
    kubectl.kubectl(lab, "wait", "--for=condition=Ready", "--timeout=55s", "ngw/egress-1")
    lab.gather_pools(OWNER)
    assert seen_as(lab, own) == offline

    apply_policy(lab, "team-a", "vpc-1")
    assert (seen_as(lab, own), seen_as(lab, neighbour)) == (online, offline)
    apply_policy(lab, "team-b", "vpc-2")
    assert seen_as(lab, neighbour) == online

    with run_workload(lab, 5, 0.1, TENANTS) as finish:
        lab.wait_ok()
        wait_served(lab, OWNER)
        faults.inject(lab, "power-cut", OWNER)
        wait_served(lab, STANDBY)
        assert seen_as(lab, own) == online
        work = finish("power cut", STANDBY)
    print(work)
    assert (work.alive, set(work.seen)) == (20, PUBLIC) and work.lost > 0

    as_tenant(lab, "delete", "nep/internet")
    until(
        lambda: len(observe.query_orchestrator(lab, {"cmd": "dump", "history": 0})["policies"]) == 1,
        "the policy's end",
        TIMEOUT_S,
        1,
    )
    assert (seen_as(lab, own), seen_as(lab, neighbour)) == (offline, online)
