"""An order of gateways, a backup backend and a name, from the chart on real nodes. The tests run in order."""

import json
import os
from contextlib import ExitStack, closing

import pytest
import yaml
from bgplb_lab import addresses, cluster, kubectl, observe
from bgplb_lab.faults import catalog
from bgplb_lab.pods import chart, events
from bgplb_lab.topology import ProxyMode, Service

from tests.support.lab.lifecycle import need_machine, or_skip, running_lab
from tests.support.lab.rented_server import RentedServerLab
from tests.support.notify.receivers import LoopbackDns, inside
from tests.support.sites.home_site import FETCH, GREET

pytestmark = [pytest.mark.alone, pytest.mark.root, pytest.mark.lab, pytest.mark.chaos, pytest.mark.timeout(900)]

PUBLIC, PORTS = "192.0.2.80", {"primary": 9001, "backup": 9002}


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    need_machine()
    lab = RentedServerLab(f"home{os.getpid()}", tmp_path_factory.mktemp("homes"), ProxyMode.IPTABLES)
    with closing(lab.server), or_skip(), running_lab(lab):
        lab.server.run("bgplb", "status", "--wait", "90")
        events.enable_session_addresses(lab)
        yield lab


def status(lab):
    return json.loads(lab.server.ask("bgplb", "status", "-o", "json").stdout)


def await_condition(lab, pool, kind):
    def is_published():
        found = kubectl.get(lab, f"--namespace={cluster.NAMESPACE}", f"eippool/{pool}")["status"]["conditions"]
        return any(f"{kind}: " in each["message"] for each in found)

    lab.server.wait(is_published, kind, 30)


def await_answer(lab, name):
    fetch = lab.programs.python, "-ISc", FETCH, PUBLIC, "80"
    lab.server.wait(lambda: lab.run_on("client", *fetch).startswith(name), f"an answer from the {name}", 60)


def test_a_pool_returns_to_its_first_node_without_loss(lab):
    backup, first = events.wait_settled(lab)

    def set_hold_down(seconds):
        events.patch(lab, "edgegateway/default", {"failover": {"failbackDelaySeconds": seconds}})

    def await_first():
        set_hold_down(5)
        observe.wait_settled(lab, 2 * events.SETTLE_TIMEOUT_S, first)

    events.patch(lab, f"eippool/{lab.topology.pool}", {"gateways": [first, backup]})
    await_first()
    set_hold_down(3600)
    catalog.inject(lab, "power-cut", first)
    await_condition(lab, lab.topology.pool, "OnBackup")
    catalog.heal(lab, "power-cut", first)
    lab.server.wait(lambda: observe.pool(lab)["standby"] == first, "the first node", 2 * events.SETTLE_TIMEOUT_S)
    assert observe.pool(lab)["owner"] == backup
    cost = events.measure(lab, await_first)
    assert (cost.lost, cost.broken) == (0, 0), cost


def test_gateway_pods_resolve_a_name_and_switch_to_its_backup(lab):
    for name, port in PORTS.items():
        lab.start("worker-1", Service(name, (lab.programs.python, "-ISc", GREET, name, str(port))))
    forward = {"address": PUBLIC, "protocol": "TCP", "port": 80, "to": "nas.lan", "toPort": PORTS["primary"]}
    forward |= {"masquerade": True, "backup": {"to": addresses.WORKER, "toPort": PORTS["backup"]}}
    pool = yaml.safe_load(lab.topology.manifests[f"{lab.topology.pool}.yaml"])
    pool["metadata"] = {"name": "nas", "namespace": cluster.NAMESPACE}
    pool["spec"] = {"gatewayRef": "default", "addresses": [PUBLIC], "forwards": [forward]}
    with ExitStack() as stack:
        for node in lab.topology.gateways:  # a kubelet without a resolv.conf gives its pods the node's loopback
            stack.enter_context(inside(lab.pid(node), LoopbackDns)).answer = addresses.WORKER
        kubectl.apply(lab, json.dumps(pool))
        await_answer(lab, "primary")
        lab.command("worker-1", {"cmd": "kill", "name": "primary", "hold": True})
        await_answer(lab, "backup")
        await_condition(lab, "nas", "OnBackupBackend")
        lab.command("worker-1", {"cmd": "start", "name": "primary"})
        await_answer(lab, "primary")
        lab.server.run("bgplb", "status", "--wait", "60")


def test_new_gateway_pods_have_the_last_address_while_dns_is_down(lab):
    kubectl.kubectl(lab, "rollout", "restart", f"--namespace={chart.NODE_NAMESPACE}", chart.GATEWAYS)
    chart.wait_for_rollout(lab, chart.NODE_NAMESPACE, chart.GATEWAYS)
    lab.server.run("bgplb", "status", "--wait", "90")
    await_answer(lab, "primary")
    (name,) = next(each["names"] for each in status(lab)["pools"] if each["name"] == "nas")
    assert name["gateways"] == dict.fromkeys(lab.topology.gateways, addresses.WORKER)
