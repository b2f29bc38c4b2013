"""Which requests of a server are admitted, and so get the CA key, once a token has been used."""

from datetime import UTC, datetime, timedelta
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from orchestrator.pki.keys import build_csr, new_key
from orchestrator.site.join.protocol import SERVER, Denied, JoinRequest, Token
from orchestrator.site.join.records import Records
from orchestrator.site.servers.admission import admit_server, users_of
from orchestrator.site.servers.roster import Entry, Roster, StoredRoster
from tests.support.etcd.clocks import VirtualClock
from tests.support.etcd.fake import FakeEtcd, FakeStore

NOW, TTL, CA_KEY = datetime(2030, 1, 1, tzinfo=UTC), timedelta(hours=1), new_key()
TOKEN = Token("a" * 8, "b" * 32, "c" * 64)
HOST = {"name": "new", "address": "192.0.2.9"}
REQUEST = JoinRequest(build_csr(SERVER, new_key()).decode(), TOKEN.id, TOKEN.secret, server=HOST)


class AdmittingServer:
    def __init__(self, store):
        self.records = Records()
        self.records.add_token(TOKEN, NOW, TTL, uses=1, name="new", server=True)
        self.access = AsyncMock(store=lambda: store)

    async def admit(self, now=NOW, **changes):
        return await admit_server(replace(REQUEST, **changes), self.records, (), self.access, CA_KEY, now)


@pytest.fixture
async def site():
    store = FakeStore(FakeEtcd(VirtualClock()))
    store.aclose = AsyncMock()
    roster = Roster([Entry("first", "192.0.2.1", "192.0.2.1")], revoked={"1f"})
    await store.txn((), [StoredRoster(store, CA_KEY).put(roster)])
    yield AdmittingServer(store)
    await store.server.close()


async def test_a_dry_run_a_join_and_its_repeat_add_one_server_and_use_the_token_once(site):
    for dry_run in (True, False, False):
        roster = await site.admit(dry_run=dry_run)
        assert [(each.name, each.revocations) for each in roster.servers[1:]] == [("new", 1)]
        assert site.records.tokens[TOKEN.id].used_by == ([] if dry_run else ["new"])
    site.access.add_users.assert_awaited_with(users_of("new"))


async def test_a_used_token_admits_no_other_key_or_address_and_still_expires(site):
    await site.admit()
    for change in ({"csr": build_csr(SERVER, new_key()).decode()}, {"server": HOST | {"address": "192.0.2.10"}}):
        with pytest.raises(Denied, match="used up"):
            await site.admit(**change)
    with pytest.raises(Denied, match="expired"):
        await site.admit(now=NOW + TTL)


@pytest.mark.parametrize(("server", "used_by"), [(False, "new"), (True, "other")])
async def test_the_used_token_of_a_gateway_or_of_another_server_repeats_no_join(site, server, used_by):
    await site.admit()
    site.records.add_token(TOKEN, NOW, TTL, uses=1, server=server)
    site.records.tokens[TOKEN.id].used_by.append(used_by)
    with pytest.raises(Denied):
        await site.admit()


async def test_an_etcd_that_the_cluster_would_refuse_spends_no_token(site, monkeypatch):
    monkeypatch.setattr("orchestrator.site.etcd.versions.running", running := AsyncMock(return_value=[(3, 5, 36)]))
    with pytest.raises(Denied, match=r"not 3\.4\.23"):
        await site.admit(etcd="3.4.23")
    running.assert_awaited_once_with(site.access.endpoints, site.access.clock, site.access.tls)
    assert site.records.tokens[TOKEN.id].used_by == []
    assert (await site.admit(etcd="3.5.16")).find("new")
