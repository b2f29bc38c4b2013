"""A new outbound pod sends nothing by the node's route before its rules, and the node's other pods do not wait."""

from contextlib import ExitStack

import pytest
from msgspec.structs import replace

from dataplane.nft.pod_outbound import Hold
from orchestrator.agent.worker import WorkerPods
from orchestrator.kube.services.new_pods import node_pods
from orchestrator.kube.services.service import Served
from tests.contract.kernel.pod_on_node import PodOnNode, received
from tests.support.kernel.namespaces import inside, ip, need
from tests.support.kubernetes.outbound_objects import pod, service

WEB = {"app": "web"}


@pytest.fixture(params=[4, 6])
async def site(request, make_namespace):
    need("nft")
    with ExitStack() as stack:
        site = PodOnNode(make_namespace, stack, request.param)
        site.worker = WorkerPods(site.node)
        site.bind(site.pod, site.address, 0).sendto(b"?", (site.far, 7))
        assert received(site.servers["home"], 5)[0] == site.masqueraded
        yield site
        await site.worker.close()


async def follow(site, *pods, groups=()):
    steered = {address for group in groups for address in group.addresses}
    await site.worker.apply(list(groups), node_pods(pods, [service()]).hold(steered))


@pytest.mark.root
async def test_an_outbound_pod_is_held_from_before_the_agent_knows_it_until_it_is_steered(site):
    client, other = site.bind(site.pod, site.address, 5000), pod("web", "", labels=WEB)
    for pods in ((), (pod("mail", ""),), (pod("mail", ""), other), (pod("mail", site.address), other)):
        await follow(site, *pods)
        assert site.arrivals(client) == {}, pods
    internal, server = site.bind(site.home, site.internal, 8), site.bind(site.pod, site.address, 80)
    client.sendto(b"?", (site.internal, 8))
    assert received(internal, 5), "private destinations are not held"
    site.servers["home"].sendto(b"?", (site.address, 80))
    server.sendto(b"!", received(server, 5))
    assert received(site.servers["home"], 5), "nor are replies"
    await follow(site, pod("mail", site.address), groups=[site.group])
    assert site.arrivals(client) == {"owner": site.address}
    await site.worker.apply([])
    assert "bgplb" not in inside(site.node, "nft", "list", "tables").stdout


@pytest.mark.root
async def test_other_pods_and_other_containers_keep_their_route(site):
    for pods in ((pod("web", "", labels=WEB),), (pod("web", site.address, labels=WEB), pod("mail", ""))):
        await follow(site, *pods)
        assert site.arrivals() == {"home": site.masqueraded}, pods
    await follow(site)
    renamed = inside(site.node, "ip", "link", "set", "cni0", "name", "docker0")
    if renamed.returncode == 0:  # before Linux 6.2, it would have to be down
        assert site.arrivals() == {"home": site.masqueraded}


@pytest.mark.root
async def test_a_gateways_rules_release_the_pod(site):
    version = "-6" if ":" in site.address else "-4"
    assert await site.worker.steered_by_gateway() == set()
    ip(
        "-n",
        site.node,
        version,
        "rule",
        "add",
        "priority",
        "10107",
        "from",
        site.address,
        "blackhole",
        "protocol",
        "77",
    )
    assert await site.worker.steered_by_gateway() == {site.address}


def test_only_the_selected_pods_and_versions_of_an_accepted_service_wait():
    pods = pod("mail", "10.244.1.5 fd10::5"), pod("theirs", "10.244.1.6", namespace="other")
    assert node_pods(pods, [service(value="IPv6")]).hold(()).waiting == {"fd10::5"}
    assert node_pods([pod("agent", "", hostNetwork=True)], [service()]).hold(()) == Hold(known=frozenset())
    refused = replace(service(), served=Served("OutboundNotAllowed", "", ""))
    assert node_pods(pods, [service(value="false"), service(value="maybe"), service(selector={}), refused]) is None
