"""Real etcd members on loopback follow the roster from one server to five and back, and an agent follows them."""

import asyncio
import shutil
from contextlib import AsyncExitStack, aclosing, closing, suppress

import pytest

from orchestrator.process.clock import BootClock
from orchestrator.site.description import ControlHost
from orchestrator.site.etcd.settings import member_environment
from orchestrator.site.etcd.state import member_options
from orchestrator.site.servers.members import MemberReconciler
from orchestrator.site.servers.roster import Entry, StoredRoster
from orchestrator.site.servers.survey import Leader
from orchestrator.store import discovery
from orchestrator.store.connect import open_store
from orchestrator.store.etcd.client import EtcdStore, Tls
from orchestrator.store.known_members import KnownMembers
from orchestrator.store.port import StoreError
from tests.contract.site.members import WAIT_S, LoopbackSite
from tests.support.etcd.cluster import need_etcd

pytestmark = [pytest.mark.chaos, pytest.mark.timeout(600)]


class Servers(AsyncExitStack):
    """Plays the followers of all servers, without systemd."""

    def __init__(self, site):
        super().__init__()
        self.site, self.pki, self.stores = site, site.folder / "pki", {}
        self.reconciler = MemberReconciler(BootClock(), print)

    def start_empty(self, number):
        site, name = self.site, f"orch-{number}"
        site.stop(number)
        tls = Tls(*((self.pki / file).read_bytes() for file in ("ca.pem", "root.pem", "root.key")))
        self.stores[number] = store = EtcdStore([site.url(number)], BootClock(), tls)
        self.push_async_callback(store.close)
        etc, hosts = site.install(name), [ControlHost(name=f"orch-{n}", address=site.address(n)) for n in self.stores]
        shutil.rmtree(etc / "data", ignore_errors=True)
        (etc / "etcd.env").write_text(member_environment(name, hosts, etc, member_options(self.pki, name), wan=True))
        site.start(number)

    def edit(self, staying, roster):
        for entry in roster.servers:
            entry.leaving = int(entry.name[-1]) not in staying
        for n in (n for n in staying if not roster.find(f"orch-{n}")):
            roster.servers.append(Entry(f"orch-{n}", self.site.address(n), self.site.address(n), key=str(n)))

    async def settle(self, staying, voters):
        """Reconcile until these servers are the members, and return the leader's number."""
        async with asyncio.timeout(WAIT_S):
            while True:
                with suppress(StoreError):
                    if leader := await self.run_pass(staying, voters):
                        return leader
                await asyncio.sleep(0.5)

    async def run_pass(self, staying, voters):
        answers = await asyncio.gather(*(each.status() for each in self.stores.values()), return_exceptions=True)
        up = {n: each for n, each in zip(self.stores, answers, strict=True) if not isinstance(each, StoreError)}
        if (number := next((n for n, each in up.items() if each.leader_id == each.member_id), None)) is None:
            return None
        stored = StoredRoster(store := self.stores[number], b"key")
        roster = await stored.change(lambda roster: self.edit(staying, roster))
        leader = Leader(f"orch-{number}", store, stored, 0, roster, await store.cluster.members())
        for n in staying:
            if not leader.member(f"orch-{n}") and (self.site.folder / f"orch-{n}/data/member").exists():
                self.start_empty(n)
        await self.reconciler.run_pass(leader, {f"orch-{n}" for n in up})
        counts = sum(not each.learner for each in leader.members), sum(each.voter for each in roster.servers)
        is_complete = staying <= up.keys() and len(leader.members) == len(roster.servers) == len(staying)
        return number if is_complete and counts == (voters, voters) else None


@pytest.fixture
def site(tmp_path):
    need_etcd()
    with closing(LoopbackSite(tmp_path)) as made:
        made.describe(5)
        made.apply()
        yield made


async def test_servers_join_and_each_leader_leaves(site, monkeypatch):
    monkeypatch.setattr(discovery, "INTERVAL_S", 0.2)
    first = site.gateway().model_copy(update={"endpoints": (site.url(1),)})
    async with Servers(site) as servers, aclosing(open_store(first, BootClock())) as agent:
        following = asyncio.create_task(
            discovery.follow_members(agent, site.folder, BootClock(), lambda *_, **__: None, pace=None, own="")
        )
        for number, voters in enumerate((1, 1, 3, 3, 5), 1):
            servers.start_empty(number)
            leader = await servers.settle(set(servers.stores), voters)
        servers.start_empty(leader % 5 + 1)  # a voter loses its data
        leader = await servers.settle(set(servers.stores), 5)
        for voters in (3, 3, 1, 1):
            gone, leader = leader, await servers.settle(set(servers.stores) - {leader}, voters)
            site.stop(gone)
            del servers.stores[gone]
        async with asyncio.timeout(WAIT_S):
            while KnownMembers.read(site.folder).endpoints(first.endpoints) != (site.url(leader),):
                await asyncio.sleep(0.2)
        following.cancel()
        assert await agent.silent_members() == ()
        assert await discovery.voter_names(agent) == [f"etcd-orch-{leader}"]
