"""Pool routes that share nexthop objects, checked with the kernel's own route lookup."""

import asyncio
import json

import pytest

from dataplane.errors import KernelRefused
from dataplane.host.sysctl import Sysctls
from dataplane.model import TABLE_MAIN
from dataplane.netlink.netlink import Netlink
from dataplane.netlink.removals import RemovalMonitor
from orchestrator.edge.routes import MIN_SHARED_ROUTES, PoolRoutes
from tests.support.kernel.namespaces import ip, need, wire
from tests.support.waiting import eventually

IPV4 = [f"198.18.0.{n}/32" for n in range(2 * MIN_SHARED_ROUTES)]
IPV6 = [f"2001:db8:{n + 1:x}::1/128" for n in range(2 * MIN_SHARED_ROUTES)]
ALL = {*IPV4, *IPV6}
SAMPLE = (IPV4[0], IPV4[-1], IPV6[0], IPV6[-1])


async def never():
    return False


@pytest.fixture(params=["1", "0"], ids=["compat mode", "no compat mode"])
async def netlink(namespace, request):
    need("ip")
    wire(namespace, "left", "right")
    made = Netlink(namespace)
    try:
        made.nexthops.read()
    except KernelRefused:
        pytest.skip("needs nexthop objects (Linux 5.3)")
    Sysctls(namespace).write("net.ipv4.nexthop_compat_mode", request.param)
    yield made
    await made.close()


@pytest.fixture
async def routes(netlink):
    made = PoolRoutes(netlink, TABLE_MAIN)
    await made.steer({"left": ALL}, 1280)
    await made.assign_nexthops([ALL], never)
    return made


def lookup(namespace, *prefixes):
    found = (json.loads(ip("-j", "-n", namespace, "route", "get", p.partition("/")[0]))[0] for p in prefixes)
    return [(route["dev"], route["metrics"][0]["mtu"]) for route in found]


async def devices(routes):
    return {prefix: route.device for prefix, route in (await routes.read()).items()}


async def test_routes_sharing_a_nexthop_object_switch_device_without_being_rewritten(
    namespace, netlink, routes, monkeypatch
):
    assert [nexthop.family for nexthop in netlink.nexthops.read()] == ["ipv6"]
    assert lookup(namespace, *SAMPLE) == [("left", 1280)] * 4
    assert await devices(routes) == dict.fromkeys(ALL, "left")
    monkeypatch.setattr(netlink, "change_routes", lambda ops: pytest.fail(f"{len(ops)} routes were written"))
    await routes.steer({"right": ALL}, 1280)
    assert lookup(namespace, *SAMPLE) == [("right", 1280)] * 4
    assert await devices(routes) == dict.fromkeys(ALL, "right")


@pytest.mark.parametrize("moving", [{IPV4[0], IPV6[0]}, ALL - {IPV4[-1], IPV6[-1]}], ids=["few", "most"])
async def test_only_the_named_prefixes_of_a_shared_nexthop_move(namespace, routes, moving):
    await routes.steer({"right": moving}, 1280)
    assert [device for device, _ in lookup(namespace, *SAMPLE)] == ["right", "left", "right", "left"]
    assert await devices(routes) == {prefix: "right" if prefix in moving else "left" for prefix in ALL}


async def test_restarted_agent_adopts_and_splits_nexthop_objects(netlink, routes):
    before, again = netlink.nexthops.read(), PoolRoutes(netlink, TABLE_MAIN)
    await again.assign_nexthops([ALL], never)
    assert netlink.nexthops.read() == before
    half = {*IPV4[:MIN_SHARED_ROUTES], *IPV6[:MIN_SHARED_ROUTES]}
    await again.assign_nexthops([half, ALL - half], never)
    found = await again.read()
    first, second = ({found[prefix].nexthop for prefix in part} for part in (half, ALL - half))
    assert len(first) == len(second) == 1 and not first & second and 0 not in first | second


async def test_nexthop_object_changes_family_with_its_routes(namespace, netlink, routes):
    await routes.remove(IPV6)
    await routes.assign_nexthops([set(IPV4)], never)
    await routes.steer({"right": set(IPV4)}, 1280)
    assert [nexthop.family for nexthop in netlink.nexthops.read()] == ["ipv4"]
    await routes.steer({"right": ALL}, 1280)
    await routes.assign_nexthops([ALL], never)
    assert [nexthop.family for nexthop in netlink.nexthops.read()] == ["ipv6"]
    assert lookup(namespace, *SAMPLE) == [("right", 1280)] * 4


async def test_ipv4_routes_survive_disabling_ipv6_on_the_interface(namespace, routes):
    Sysctls(namespace).write("net.ipv6.conf.left.disable_ipv6", "1")
    assert lookup(namespace, IPV4[0]) == [("left", 1280)]
    await routes.steer({"right": ALL}, 1280)
    assert lookup(namespace, *SAMPLE) == [("right", 1280)] * 4
    await routes.steer({"left": set(IPV4)}, 1280)
    assert lookup(namespace, IPV4[0], IPV6[0]) == [("left", 1280), ("right", 1280)]


async def test_cleanup_removes_our_nexthop_objects_and_keeps_foreign_ones(namespace, netlink, routes):
    ip("-n", namespace, "nexthop", "add", "id", "5", "dev", "left")
    await routes.remove([IPV4[0], IPV6[0]])
    await routes.assign_nexthops([], never)
    assert [each["id"] for each in json.loads(ip("-j", "-n", namespace, "nexthop"))] == [5]
    assert await devices(routes) == dict.fromkeys(ALL - {IPV4[0], IPV6[0]}, "left")


async def test_nexthop_sharing_can_be_interrupted_and_resumed(netlink):
    routes, answers = PoolRoutes(netlink, TABLE_MAIN), iter([False, True])
    await routes.steer({"left": ALL}, 1280)
    await routes.assign_nexthops([ALL], lambda: asyncio.sleep(0, next(answers)))
    assert routes.changed and not all(route.nexthop for route in (await routes.read()).values())
    await routes.steer({"right": ALL}, 1280)
    assert await devices(routes) == dict.fromkeys(ALL, "right")
    await routes.assign_nexthops([ALL], never)
    assert not routes.changed and all(route.nexthop for route in (await routes.read()).values())


async def test_deleted_nexthop_object_is_detected_and_its_routes_restored(namespace, netlink, routes):
    removals, seen = RemovalMonitor("bgplb-", namespace), []
    removals.start(seen.append)
    try:
        netlink.nexthops.delete(*netlink.nexthops.read())
        await eventually(lambda: seen, "the removal", 30)
    finally:
        removals.close()
    await routes.steer({"right": ALL}, 1280)
    assert await devices(routes) == dict.fromkeys(ALL, "right")
