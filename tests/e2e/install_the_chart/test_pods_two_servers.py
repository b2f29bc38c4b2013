"""The chart on real nodes, with two servers from the packages and a DNS name. The tests run in order."""

import os
import re
import shlex
import time
from contextlib import closing

import pytest
import yaml
from bgplb_lab import addresses, cluster, kubectl
from bgplb_lab.conditions import Conditions
from bgplb_lab.pods import chart
from bgplb_lab.programs import DEPLOY
from bgplb_lab.topology import ProxyMode

from tests.support.lab.lifecycle import need_prerequisites, or_skip, running_lab
from tests.support.lab.rented_server import RentedServerLab, connect_ms
from tests.support.name_server import NAME, SECRET, Knot
from tests.support.repository.pages import read_page
from tests.support.sites.quick_start import join_command
from tests.support.waiting import until

pytestmark = [pytest.mark.alone, pytest.mark.root, pytest.mark.lab, pytest.mark.chaos, pytest.mark.timeout(900)]

VOTER, LEARNER = addresses.SITES
NETWORK = Conditions(rtt_ms=40, shared_nat=True)
HOME_ROUTER = "10.0.1.1"
"""It runs the name server, because the lab's way from the home to the internet leads through the first server."""
IN_POD = ("exec", f"--namespace={chart.NAMESPACE}", "orch-1", "--")
COUNT_CAS = """
from orchestrator.dns.providers.factory import DnsName, new_client
print(len(new_client(DnsName(name="example.net", provider="cloudflare", token="a"), None)._tls.get_ca_certs()))
"""


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    need_prerequisites()
    folder = tmp_path_factory.mktemp("pods")
    lab = RentedServerLab(f"podtwo{os.getpid()}", folder, ProxyMode.IPTABLES, NETWORK, servers=2)
    with (
        closing(lab.server),
        closing(lab.servers[LEARNER.name]),
        or_skip(),
        running_lab(lab),
        Knot(folder, HOME_ROUTER, lab.pid("nat-a")) as lab.knot,
    ):
        yield lab


def share_port_443(lab):
    script = read_page("docs/guides/shared-ports.md").section("Share the server's address").blocks("sh")[0]
    kubectl.apply(lab, script.split("END")[1].replace("[default]", f"[{cluster.NAMESPACE}]"))
    service = cluster.service(2, ())
    service["metadata"]["annotations"] = {"networking.example.net/eip-pool": "shared"}
    service["spec"] |= {"ipFamilyPolicy": "SingleStack", "ports": [{"port": 443, "targetPort": addresses.TCP_PORT}]}
    kubectl.apply(lab, cluster.serialise([service]))


def assert_listed_and_served(lab, *servers):
    wanted, began_s = {each.address for each in servers}, time.monotonic()
    try:
        until(lambda: lab.knot.addresses() == wanted, f"the records {wanted}", 150, 0.5)
    finally:
        print(f"{lab.knot.addresses()} after {time.monotonic() - began_s:.1f} s")
        print(kubectl.kubectl(lab, *IN_POD, "bgplb", "dns", "show"))
    for address in wanted:
        assert connect_ms(lab, "client", address, 443) >= NETWORK.rtt_ms  # so the answer came from the cluster


def test_the_printed_commands_add_a_server_and_the_name_lists_both(lab):
    share_port_443(lab)
    names = [{"name": f"{NAME}.", "server": HOME_ROUTER, "key": {"name": "bgplb", "secret": SECRET}}]
    create = ("create", "secret", "generic", "dns", f"--namespace={chart.NAMESPACE}", "--from-file=dns.yaml=/dev/stdin")
    kubectl.kubectl(lab, *create, given=yaml.safe_dump({"names": names}))
    join = join_command(lab.server.type("bgplb token create --role server"))
    printed = lab.servers[LEARNER.name].type(f"{join} --role server --open-firewall")
    print(printed)
    helm, patch = (shlex.split(each) for each in re.findall(r"^ +(?:helm|kubectl) (.*)", printed, re.MULTILINE))
    chart.helm(lab, *(word.replace("deploy/", f"{DEPLOY}/") for word in helm), "--set=notificationsSecret=dns")
    kubectl.kubectl(lab, *patch)
    chart.wait_for_rollout(lab, chart.NAMESPACE, chart.ORCHESTRATORS)
    assert_listed_and_served(lab, VOTER, LEARNER)
    lab.server.type("bgplb status --wait 100")


def test_the_pod_can_load_cloudflares_client_and_has_public_cas(lab):
    assert int(kubectl.kubectl(lab, *IN_POD, chart.PYTHON, "-c", COUNT_CAS)) > 50


@pytest.mark.parametrize(("lost", "survivor"), [(LEARNER, VOTER), (VOTER, LEARNER)], ids=["learner", "voter"])
def test_a_dead_servers_record_goes_and_returns_with_it(lab, lost, survivor):
    lab.cut_server(lost.name)
    assert_listed_and_served(lab, survivor)
    lab.boot_server(lost.name)
    assert_listed_and_served(lab, VOTER, LEARNER)
