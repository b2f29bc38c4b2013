"""A channel with an outdated certificate, or to a removed member, closes without disturbing the calls on it."""

import asyncio
from contextlib import aclosing
from datetime import UTC, datetime, timedelta

import pytest
from grpc import ChannelConnectivity

from orchestrator.process.clock import BootClock
from orchestrator.store.connect import open_store
from orchestrator.store.stubs import etcd_pb2 as pb
from tests.contract.auth.conftest import guarded
from tests.contract.auth.renewing import LIMIT_S, USER, wait_until_writable, works
from tests.support.etcd.guarded import section_of

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def etcd(tmp_path_factory):
    yield from guarded(tmp_path_factory.mktemp("etcd"), "packaged", "certificate")


def store_with_two_endpoints(etcd):
    (url,) = etcd.cluster.endpoints
    section = etcd.section(USER) | {"endpoints": [url, url.replace("127.0.0.1", "localhost")]}
    return aclosing(open_store(section_of(section), BootClock()))


async def wait_closed(*channels):
    async with asyncio.timeout(LIMIT_S):
        while any(each.get_state() is not ChannelConnectivity.SHUTDOWN for each in channels):
            await asyncio.sleep(0.05)


async def test_no_channel_keeps_trying_an_expired_certificate(etcd):
    etcd.issue_certificate(USER, datetime.now(UTC) - timedelta(days=1))
    async with store_with_two_endpoints(etcd) as store:
        expired = [each.channel for each in store._members._members]
        assert not await works(store)
        etcd.issue_certificate(USER)
        await wait_until_writable(store)
        await wait_closed(*expired)


async def test_a_dropped_members_channel_closes_after_its_last_call(etcd):
    async with store_with_two_endpoints(etcd) as store:
        await wait_until_writable(store)
        member = store._members.current
        channel, stream = member.channel, member.lease.LeaseKeepAlive()
        store._members.drop(member.endpoint)
        await wait_until_writable(store)
        await stream.write(pb.LeaseKeepAliveRequest(ID=7))
        assert (await stream.read()).ID == 7
        stream.cancel()
        await wait_closed(channel)
