"""The test client of `bgplb verify failover` is served exactly when a client on the uplink is."""

import asyncio
import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from dataplane.host.namespace import in_namespace
from dataplane.probe.uplink_client import uplink_client
from tests.contract.kernel.forward_path import SERVICES, forward_path

pytestmark = [pytest.mark.slow, pytest.mark.root]


async def attempt(site, version, executor=None):
    """Connect once from a test client on the edge. Returns (connections made, interface of arrival)."""

    def connect():
        with in_namespace(site.hosts["edge"]), uplink_client(version) as client:
            site.hosts["test"] = client.namespace
            return site.connect([SERVICES[version == 6]], host="test"), client.uplink

    return await asyncio.get_running_loop().run_in_executor(executor, connect)


@pytest.mark.parametrize("version", [4, 6])
async def test_uplink_firewall_rules_apply_to_the_verify_client(make_namespace, version):
    async with forward_path(make_namespace) as site:
        state = "ls /sys/class/net; ip route; ip -6 route; tc qdisc"
        before = site.run("edge", state)
        site.filter("edge", 'policy drop; ct state established accept; iifname "eth0" accept')
        found = await attempt(site, version)
        if not found[1] and "not" in site.run("edge", "tc action add mirred ingress redirect dev lo || echo not"):
            pytest.skip("needs the tc action mirred")
        assert found == (1, "eth0")
        site.filter("edge", 'iifname "eth0" tcp dport 443 drop', "prerouting")
        assert await attempt(site, version) == (0, "eth0")
        assert site.run("edge", state) == before


async def test_edges_forward_chain_applies_to_the_verify_client_under_strict_rp_filter(make_namespace):
    async with forward_path(make_namespace) as site:
        site.run("edge", "sysctl -q net.ipv4.conf.all.rp_filter=1")
        assert await attempt(site, 4) == (1, "")
        site.filter("edge", "policy drop")
        assert await attempt(site, 4) == (0, "")


async def test_the_first_reply_to_a_new_verify_client_is_not_dropped(make_namespace):
    async with forward_path(make_namespace) as site:
        site.run("edge", "sysctl -q net.ipv4.conf.all.rp_filter=1")
        with ThreadPoolExecutor(1) as thread:
            if thread.submit(os.sched_setscheduler, 0, os.SCHED_FIFO, os.sched_param(1)).exception():
                pytest.skip("needs real-time priority, to outrun the kernel's link worker")
            assert [await attempt(site, 4, thread) for _ in range(30)] == [(1, "")] * 30
