"""A server deletes single DNS records, and only while the ones that it relies on are still there."""

from unittest.mock import AsyncMock, call

import dns.name
import pytest

from orchestrator.dns.providers import cloudflare
from orchestrator.dns.providers.hook import Hook
from orchestrator.dns.providers.hosted import Record
from orchestrator.dns.rfc2136 import ATTEMPTS, DnsError, NameServer, Records
from orchestrator.dns.settings import DnsName, Key
from tests.support.name_server import SECRET, ZONE

NAME, A, B, FOREIGN = "www.example.net", "203.0.113.1", "2001:db8::2", "203.0.113.99"
OURS, DEAD = Record(A, "2", 60), Record(B, "3", 60)
KEEP_OURS = [{"name": NAME, "ttl": 60, "id": "2", "type": "A"}]


@pytest.fixture
def client(monkeypatch):
    monkeypatch.setattr(cloudflare, "_tls_context", str)
    client = cloudflare.Cloudflare(DnsName(name=NAME, provider="cloudflare", token="t" * 40), None)
    client._batch = AsyncMock()
    return client


async def test_cloudflare_deletes_in_the_batch_that_needs_our_own_record(client):
    await client._delete({DEAD}, {OURS})
    client._batch.assert_called_once_with(deletes=[{"id": "3"}], patches=KEEP_OURS)


async def test_of_duplicates_every_server_keeps_the_same_one_and_may_come_second(client):
    client._batch.side_effect = cloudflare._Refused("gone")
    await client._repair({Record(A, "1", 60), OURS})
    client._batch.assert_called_once_with(deletes=[{"id": "1"}], patches=KEEP_OURS)


@pytest.mark.parametrize(("ttl_s", "proxied", "repaired"), [(60, False, False), (300, True, False), (300, False, True)])
async def test_a_wrong_ttl_is_repaired_without_a_deletion(client, ttl_s, proxied, repaired):
    client._is_proxied = proxied
    await client._repair({Record(A, "2", ttl_s)})
    assert client._batch.mock_calls == [call(deletes=[], patches=KEEP_OURS)] * repaired


async def test_a_hook_is_told_each_record_as_it_listed_it():
    hook = Hook(DnsName(name=NAME, hook="files"), None)
    hook._run = AsyncMock()
    await hook._delete({Record(B, "2001:DB8:0::2", 600)}, {OURS})
    hook._run.assert_called_once_with("delete", "AAAA", "2001:DB8:0::2", "600")


@pytest.fixture
def primary():
    """`updates` has the prerequisites and changes of each RFC 2136 update, and `accepts` is the answer."""

    async def commit(update):
        primary.updates.append([str(each).partition(f"{NAME}. ")[2] for each in (*update.prerequisite, *update.update)])
        return primary.accepts

    primary = NameServer(DnsName(name=NAME, server="192.0.2.53", key=Key(name="bgplb", secret=SECRET), ttl_s=30))
    primary._zone, primary._commit, primary.updates, primary.accepts = dns.name.from_text(ZONE), commit, [], True
    primary.read, primary._is_unused = AsyncMock(), AsyncMock(return_value=False)
    return primary


async def test_an_update_deletes_one_record_on_condition_that_all_are_as_they_were_read(primary):
    primary.read.return_value = Records(found := frozenset({A, B}))
    assert await primary.converge(lambda present: present - {B}, {A}) == (found, {A})
    assert primary.updates == [[f"0 IN AAAA {B}", f"0 IN A {A}", f"0 NONE AAAA {B}"]]
    assert (primary._is_unused.called, primary.seen_ttls_s) == (False, set())


async def test_only_our_own_record_is_replaced_for_its_ttl(primary):
    primary.read.return_value = Records(found := frozenset({A, FOREIGN}), found)
    await primary.converge(set, set())
    await primary.converge(set, {A})
    await primary.swap(found, {A}, set(), 1)
    before = ["NONE AAAA", f"0 IN A {A}", f"0 IN A {FOREIGN}", f"0 NONE A {A}"]
    assert primary.updates == [[*before, f"{ttl_s} IN A {A}"] for ttl_s in (30, 31)]


async def test_a_wildcards_record_is_never_taken_for_the_names_own(primary):
    primary.read.return_value, primary._is_unused.return_value, primary.accepts = Records({FOREIGN}), True, False
    with pytest.raises(DnsError, match="keep changing"):
        await primary.converge(lambda present: {A}, {A})
    assert [sorted(each) for each in primary.updates[1:]] == [[f"30 IN A {A}", "NONE A", "NONE AAAA"]] * (ATTEMPTS - 1)
    primary._zone = None
    assert await primary.converge(set, {A}) == (set(), set())
