"""The chart on real nodes behind one NAT, 40 ms from the server, with default-deny firewalls. Run in order.

The tests cover failovers, notifications, a restore of the server and a forward to a LAN host.
"""

import json
import re
import shlex

import pytest
import yaml
from bgplb_lab import addresses, cluster, configs, kubectl, observe
from bgplb_lab.checks import UNPLANNED_STATES
from bgplb_lab.conditions import Conditions
from bgplb_lab.demo import EDGE, wait_for_move
from bgplb_lab.errors import LabError
from bgplb_lab.faults import catalog as faults
from bgplb_lab.pods import chart, events
from bgplb_lab.probes import Prober
from bgplb_lab.programs import DEPLOY
from bgplb_lab.topology import ProxyMode

from tests.support import speed
from tests.support.lab.busy_connections import DOWNLOAD_SERVER, BusyConnections
from tests.support.lab.rented_server import SITE, RentedServerLab, connect_ms
from tests.support.notify.receivers import HttpReceiver, inside
from tests.support.repository.pages import read_page

pytestmark = [pytest.mark.alone, pytest.mark.root, pytest.mark.lab, pytest.mark.chaos]

NETWORK = Conditions(rtt_ms=40, shared_nat=True, firewalls=True)
MAX_OUTAGE_MS = 1200
"""BFD takes up to 900 ms with the profile of `bgplb init`, and the packets of one round trip are lost too."""
NEW_ADDRESS, SECRET = "203.0.113.99", "hunter2"
OLD_ADDRESS_GONE = f"""table ip provider {{
  chain old {{ type filter hook prerouting priority -300; iifname != lo ip daddr {SITE.address} drop; }}
}}"""


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with RentedServerLab.running("podsrv", tmp_path_factory.mktemp("pods"), ProxyMode.IPTABLES, NETWORK) as lab:
        yield lab


def wait_ok(lab):
    chart.wait_for_rollout(lab, chart.NAMESPACE, chart.ORCHESTRATORS)
    lab.wait_ok(120)


def test_clients_are_served_through_one_nat_and_default_deny_firewalls(lab):
    wait_ok(lab)
    for address in addresses.SERVICES:
        assert connect_ms(lab, "client", address, addresses.TCP_PORT) >= NETWORK.rtt_ms
    peers = lab.server.run("ss", "-Htn", "state", "established", "sport", "2379").splitlines()
    sources = {re.findall(r"\d+\.\d+\.\d+\.\d+", line)[-1] for line in peers}
    assert sources - {"127.0.0.1", SITE.address} == {SITE.underlay["a"][1]}
    nodes = (addresses.WORKER, *(addresses.GATEWAYS[name] for name in lab.topology.gateways))
    for source, address in (("client", SITE.address), *((kubectl.CONTROL_PLANE, node) for node in nodes)):
        with pytest.raises(LabError, match="timed out"):  # without a firewall, a closed port refuses
            connect_ms(lab, source, address, 9)


@pytest.mark.timed
@pytest.mark.parametrize("fault", ["link-cut", "power-cut"])
def test_the_standby_serves_after_the_loss_of_the_owners_node(lab, fault):
    owner, standby = events.wait_settled(lab)
    before = observe.wait_armed(lab, events.SETTLE_TIMEOUT_S, owner)
    try:
        with Prober(lab, interval_us=events.PROBE_INTERVAL_US) as prober:
            prober.wait_until(100)
            faults.inject(lab, fault, owner)
            kubectl.wait_reachable(lab, *addresses.SERVICES)
            wait_for_move(lab, owner, events.SETTLE_TIMEOUT_S)
            prober.wait_until(prober.current_seq() + 100)
        counts = prober.stop().counts
    finally:
        faults.heal_all(lab, print)
    after = observe.wait_settled(lab, events.SETTLE_TIMEOUT_S, standby)
    wait_ok(lab)
    assert observe.states_since(after, observe.last_seq(before)) == UNPLANNED_STATES
    assert counts.lost > 0
    speed.target(f"outage of a {fault} in ms", counts.outage_ms, MAX_OUTAGE_MS)


def test_orchestrator_pods_send_one_notification_per_pool_move_across_a_restart(lab):
    create, test = (
        shlex.split(line)[1:]
        for line in read_page("docs/guides/notifications.md").section("Kubernetes").blocks("sh")[0].splitlines()
    )
    with inside(lab.pid(EDGE), HttpReceiver, None, SITE.address) as web:
        lab.server.run("ufw", "allow", f"{web.port}/tcp")
        receivers = yaml.safe_dump({"receivers": [{"name": "hook", "url": f"{web.url}/{SECRET}"}]})
        kubectl.kubectl(lab, *create[:-1], f"{create[-1]}=/dev/stdin", given=receivers)
        chart.helm(
            lab, "upgrade", "bgplb", str(chart.CHART), "--reuse-values", "--set=notificationsSecret=notifications"
        )
        wait_ok(lab)
        assert kubectl.kubectl(lab, *test) == "hook: delivered\n"

        owner, standby = events.wait_settled(lab)
        lab.server.run("bgplb", "pool", "move", lab.topology.pool, "--to", standby, "--reason", "a test")

        def moves():
            return [(move["previous_owner"], move["owner"]) for each in web.events() for move in each["moves"]]

        lab.server.wait(lambda: (owner, standby) in moves(), "the message", events.SETTLE_TIMEOUT_S)
        kubectl.kubectl(lab, "rollout", "restart", f"--namespace={chart.NAMESPACE}", chart.ORCHESTRATORS)
        wait_ok(lab)
        assert moves().count((owner, standby)) == 1
    for name in ("orch-1", "orch-2", "orch-3"):
        assert SECRET not in kubectl.kubectl(lab, "logs", f"--namespace={chart.NAMESPACE}", name)


def test_commands_printed_by_restore_reconnect_the_cluster_to_the_servers_new_address(lab):
    wait_ok(lab)
    epoch = observe.pool(lab)["epoch"]
    lab.server.type("bgplb backup /root/site.tar.gz")
    lab.server.type(f"ip address add {NEW_ADDRESS}/32 dev lo")
    lab.run_on(EDGE, "nft", "-f", "-", stdin=OLD_ADDRESS_GONE)
    printed = lab.server.type(f"bgplb restore /root/site.tar.gz --force --address {NEW_ADDRESS}")
    print(printed)
    helm, patch = (shlex.split(each) for each in re.findall(r"^ +(?:helm|kubectl) (.*)", printed, re.MULTILINE))
    chart.helm(lab, *(word.replace("deploy/", f"{DEPLOY}/") for word in helm))
    kubectl.kubectl(lab, *patch)
    wait_ok(lab)
    assert kubectl.wait_reachable(lab, *addresses.SERVICES)
    assert observe.pool(lab)["epoch"] > epoch
    assert events.drain_owner(lab).lost == 0


def test_flushing_the_owners_ruleset_resets_no_forwarded_download(lab):
    """Comes last, because it also removes kube-proxy's rules."""
    address, port = "192.0.2.100", 8443
    lab.run_on("worker-1", "nft", f"insert rule inet filter input tcp dport {port} accept")
    lab.start("worker-1", DOWNLOAD_SERVER)
    forward = {"address": address, "protocol": "TCP", "port": port, "to": addresses.WORKER, "masquerade": True}
    spec = {"gatewayRef": "default", "addresses": [address], "forwards": [forward], "autoAssign": False}
    kubectl.apply(lab, cluster.serialise([{**configs.POOL, "metadata": {"name": "forward"}, "spec": spec}]))
    kubectl.kubectl(lab, "wait", "--for=condition=Ready", "--timeout=50s", "eippool/forward")
    wait_ok(lab)
    pools = json.loads(lab.server.run("bgplb", "status", "-o", "json"))["pools"]
    (owner,) = (pool["owner"] for pool in pools if pool["name"] == "forward")
    download = BusyConnections(lab, address, port)
    lab.run_on(owner, "nft", "flush", "ruleset")
    lab.server.wait(lambda: "bgplb" in lab.run_on(owner, "nft", "list", "tables"), "the return of bgplb's rules")
    assert download.survived()
