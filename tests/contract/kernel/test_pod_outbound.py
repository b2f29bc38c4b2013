"""A node steers its outbound pod to the session address, past a CNI plugin that masquerades, or drops its packets."""

import socket
from contextlib import ExitStack
from dataclasses import replace

import pytest

from dataplane.conntrack import wire
from dataplane.conntrack.pods import copy_to_pod_zone
from dataplane.netlink.transport import NETLINK_NETFILTER, NetlinkSocket
from dataplane.nft.pod_outbound import PodGroup, pod_rules
from dataplane.nft.table import Nft
from orchestrator.agent.pod_routes import refusing
from orchestrator.agent.worker import MASK, TABLE, WorkerPods
from tests.contract.kernel.pod_on_node import PodOnNode, received
from tests.support.kernel.namespaces import inside, ip, need, socket_in

pytestmark = pytest.mark.root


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


async def test_only_outbound_traffic_is_steered_and_removal_leaves_nothing(site):
    def state():
        listings = (("-4", "rule"), ("-6", "rule"), ("route", "show", "table", "all", "proto", "77"))
        return [ip("-n", site.node, *each) for each in listings], inside(site.node, "nft", "list", "tables").stdout

    before, client = state(), site.bind(site.pod, site.address, 5000)
    assert site.arrivals(client) == {"home": site.masqueraded}
    assert await site.worker.apply([site.group]) == []
    assert site.arrivals(client) == {"owner": site.address}
    site.servers["owner"].sendto(b"!", (site.address, 5000))
    assert received(client, 5)

    internal, server = site.bind(site.home, site.internal, 8), site.bind(site.pod, site.address, 80)
    client.sendto(b"?", (site.internal, 8))
    assert received(internal, 5)[0] == site.masqueraded
    site.servers["home"].sendto(b"?", (site.address, 80))
    server.sendto(b"!", received(server, 5))
    assert received(site.servers["home"], 5)[0] == site.address

    await site.worker.apply([PodGroup(site.group.addresses, site.group.next_hop, (site.far,))])
    assert site.arrivals() == {"home": site.masqueraded}
    await site.worker.apply([site.group])
    await site.worker.apply([])
    assert site.arrivals(client) == {"home": site.masqueraded}
    assert state() == before


async def test_nothing_leaves_when_a_part_is_removed_and_the_next_pass_restores_it(site):
    version = "-4" if site.family == socket.AF_INET else "-6"
    await site.worker.apply([site.group])
    for command in (
        ("nft", "delete", "table", "inet", TABLE),
        ("ip", version, "rule", "flush", "protocol", "77"),
        ("ip", version, "route", "flush", "table", "21201"),
    ):
        assert inside(site.node, *command).returncode == 0
        assert site.arrivals() == {}, command
        await site.worker.apply([site.group])
        assert site.arrivals() == {"owner": site.address}, command


async def test_a_refused_ip_version_fails_at_once_and_keeps_replies_and_the_clusters_routes(site):
    assert await site.worker.apply(list(refusing([site.address], ()))) == []
    assert site.arrivals() == {}
    client = site.stack.enter_context(socket_in(site.pod, site.family, socket.SOCK_STREAM))
    client.settimeout(10)
    with pytest.raises(OSError, match=r"No route to host|unreachable"):
        client.connect((site.far, 7))
    server = site.bind(site.pod, site.address, 80)
    site.servers["home"].sendto(b"?", (site.address, 80))
    server.sendto(b"!", received(server, 5))
    assert received(site.servers["home"], 5)[0] == site.address
    inside(site.node, "nft", "delete", "table", "inet", TABLE)
    assert site.arrivals() == {}
    ip("-n", site.node, "route", "add", site.far, "via", site.group.next_hop)
    assert list(site.arrivals()) == ["owner"]


async def test_obstacles_are_named(site):
    inside(site.node, "sysctl", "net.ipv4.conf.all.rp_filter=1")
    assert ("strict rp_filter on lan0" in str(await site.worker.apply([site.group]))) == (site.family == socket.AF_INET)
    elsewhere = PodGroup(site.group.addresses, "10.99.0.1" if site.family == socket.AF_INET else "fd99::1")
    assert "on none of this node's subnets" in str(await site.worker.apply([elsewhere]))
    assert site.arrivals() == {}


async def test_nothing_leaves_a_former_owner_whose_route_has_changed_before_its_table(site):
    await site.worker.apply([site.group])
    await Nft(site.node, table=TABLE).apply(pod_rules([replace(site.group, held=True)], MASK, ()))
    assert site.arrivals() == {}


async def test_a_former_owner_passes_its_pods_flow_on_untranslated_whichever_end_sends_first(site):
    await site.worker.apply([site.group])
    await Nft(site.node, table=TABLE).apply(pod_rules([site.group], MASK, ()))
    pod, far, public = (socket.inet_pton(site.family, each) for each in (site.address, site.far, site.public))
    ports, status = ((5000).to_bytes(2), (7).to_bytes(2)), wire.SEEN_REPLY | wire.ASSURED
    replica = wire.Connection(wire.UDP, pod, ports[0], far, ports[1], far, ports[1], public, ports[0], 0, status, 60)
    netlink = NetlinkSocket(NETLINK_NETFILTER, site.node)
    netlink.batch([wire.create_request(replica)], wire.with_sequence)
    netlink.close()
    client = site.bind(site.pod, site.address, 5000)
    site.servers["owner"].sendto(b"!", (site.address, 5000))
    assert received(client) is None, "it must not arrive from another port"
    copy_to_pod_zone([site.group], site.node)
    site.servers["owner"].sendto(b"!", (site.address, 5000))
    assert received(client, 5)[:2] == (site.far, 7)
    assert site.arrivals(client) == {"owner": site.address}


async def test_a_worker_leaves_the_tables_of_a_node_agent_alone_and_leaks_nothing(site):
    on_node = ("-n", site.node, "-4" if site.family == socket.AF_INET else "-6")
    rule = ("priority", "10077", "fwmark", "0x1000000", "table", "21201", "protocol", "77")
    ip(*on_node, "rule", "add", *rule)
    ip(*on_node, "route", "add", "blackhole", "default", "table", "21201", "proto", "77")
    before = ip(*on_node, "route", "show", "table", "21201")
    (problem,) = await site.worker.apply([site.group])
    assert "21201" in problem and "tables.first" in problem
    assert ip(*on_node, "route", "show", "table", "21201") == before
    assert site.arrivals() == {}
    ip(*on_node, "rule", "del", *rule)
    assert await site.worker.apply([site.group]) == []
    assert site.arrivals() == {"owner": site.address}
