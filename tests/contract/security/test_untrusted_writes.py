"""Two compromised agents and an operator write arbitrary records while the leader moves other pools.

Each has its own user in a real etcd with access control. An honest edge, its two gateways and their pools must not be
affected. `BGPLB_FUZZ_S` sets the duration in seconds (600 for `make fuzz`). `BGPLB_FUZZ_SEED` sets Hypothesis's first
seed, which each round increments.
"""

import asyncio
import json
import os
import statistics
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from typing import Any

import hypothesis
import pytest
from hypothesis import HealthCheck, Phase, given, settings

from orchestrator.store.etcd.client import EtcdStore
from orchestrator.store.port import Put, StoreError
from tests.contract.security.claims import Principal, UntrustedWrite, claims
from tests.support.daemons.fake_agents import KEYS, FakeAgents
from tests.support.daemons.orchestrators import (
    Manifest,
    OrchestratorProcesses,
    edge_gateway,
    manifest,
    write_manifests,
)
from tests.support.etcd.guarded import PRINCIPAL_FLAGS, SecuredEtcd
from tests.support.waiting import eventually

SECONDS = float(os.environ.get("BGPLB_FUZZ_S", "10"))
SEED = int(os.environ.get("BGPLB_FUZZ_SEED", "1"))
GATEWAYS = ("gw-1", "gw-2")
POOLS = tuple(f"web-{n}" for n in range(20))
ORCHESTRATORS = ("orch-1", "orch-2")
COMPROMISED = (Principal("node", "gw-a"), Principal("edge", "edge-2"), Principal("operator", "alice"))
"""A standby of the honest group, an edge in its own group, and an operator."""
QUIET_MOVES = 5
WITHIN_S = 60.0
"""The timeout of each wait."""
WRITES_PER_ROUND = 200
PAUSE_S = 0.01
"""The pause between two writes of one principal."""
MAX_SLOWDOWN = 4.0
"""The factor by which a move may slow down during the writes, which compete for the CPU."""

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.timeout(SECONDS + 400)]


def manifests() -> list[Manifest]:
    """Two groups: an honest one with a compromised standby, and one that belongs to the attackers."""

    def pool(name: str, of: str, address: str) -> Manifest:
        return manifest("EIPPool", name, aggregate="198.18.0.0/15", addresses=[address], gatewayRef=of)

    groups = edge_gateway("honest", 1, (*GATEWAYS, "gw-a")), edge_gateway("theirs", 2, ("gw-b",))
    honest = (pool(name, "honest", f"198.18.0.{n}/32") for n, name in enumerate(POOLS))
    return [*groups, *honest, pool("theirs", "theirs", "198.18.1.0/32")]


class HonestSite:
    """etcd, two orchestrators and the honest agents, on a loop in a thread of its own."""

    def __init__(self, folder: Path) -> None:
        self.stores: dict[str, EtcdStore] = {}
        self.loop = asyncio.new_event_loop()
        threading.Thread(target=self.loop.run_forever, name="honest agents", daemon=True).start()
        self.guarded = SecuredEtcd(folder, "password")
        intent = write_manifests(folder, manifests())
        self.orchestrators = OrchestratorProcesses(folder, self.guarded.section, manifests=intent)

    def begin(self) -> None:
        """Start everything, and wait until every pool has an owner."""
        self.guarded.cluster.start_all()
        self.guarded.bootstrap(*PRINCIPAL_FLAGS, "--enable")
        self.start()
        self.fake_agents = self.do(self._make_fake_agents())
        self._living = asyncio.run_coroutine_threadsafe(self.fake_agents.run(), self.loop)
        self.do(self.settled())

    def start(self) -> None:
        """Start both orchestrators."""
        for name in ORCHESTRATORS:
            self.orchestrators.start(name)

    def do[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the background loop and return its result."""
        return asyncio.run_coroutine_threadsafe(work, self.loop).result(3 * WITHIN_S)

    async def _make_fake_agents(self) -> FakeAgents:
        for author in COMPROMISED:  # a log-in takes etcd a second of work
            await self.store(author.user).get(KEYS.request("none") if author.role == "operator" else KEYS.meta)
        return FakeAgents(self.store("root"), GATEWAYS)

    def store(self, user: str) -> EtcdStore:
        if user not in self.stores:
            self.stores[user] = self.guarded.patient_store(user)
        return self.stores[user]

    async def write(self, claim: UntrustedWrite) -> str:
        """Write with the principal's own permissions. Returns etcd's error if it rejects the write."""
        store = self.store(claim.principal.user)
        try:
            await (store.delete(claim.key) if claim.value is None else store.put(claim.key, claim.value))
        except StoreError as error:
            return str(error)
        return ""

    async def time_failover(self) -> float:
        """Cut the owner's power; return the seconds until the edge is commanded to route all pools to the other.

        Then the power comes back, and the pools are left alone for a while: none of them may move.
        """
        (owner,) = set(self.fake_agents.owners().values())
        heir = next(gateway for gateway in GATEWAYS if gateway != owner)
        await self.fake_agents.cut(str(owner))
        began = time.monotonic()
        await self._until(lambda: set(self.fake_agents.owners().values()) == {heir}, f"all pools are sent to {heir}")
        took = time.monotonic() - began
        await asyncio.sleep(0.3)
        await self.fake_agents.cut()
        await asyncio.sleep(0.7)
        assert set(self.fake_agents.owners().values()) == {heir}, f"a pool moved by itself: {self.fake_agents.owners()}"
        return took

    async def time_failovers_during(self, said: list[UntrustedWrite]) -> list[float]:
        """Measure moves during these writes, each principal writing at its own pace."""

        async def write(author: Principal) -> None:
            for claim in said:
                if claim.principal == author:
                    await self.write(claim)
                    await asyncio.sleep(PAUSE_S)

        writing = asyncio.gather(*map(write, COMPROMISED))
        took = [await self.time_failover()]
        while not writing.done():
            took.append(await self.time_failover())
        await writing
        self.check()
        return took

    async def settled(self) -> None:
        """Wait until every pool has an owner, and then gather them on one gateway."""
        await self._until(lambda: set(self.fake_agents.owners()) == set(POOLS), "every pool has an owner")
        await asyncio.sleep(1.0)
        await self.fake_agents.cut("gw-2")
        await self._until(lambda: set(self.fake_agents.owners().values()) == {"gw-1"}, "all pools are on gw-1")
        await self.fake_agents.cut()
        await asyncio.sleep(1.0)

    async def _until(self, holds: Callable[[], object], what: str) -> None:
        def explain() -> str:
            return "\n".join([str(self.fake_agents.owners()), *map(self.orchestrators.errors, ORCHESTRATORS)])

        await eventually(lambda: holds() or self.check(), what, WITHIN_S, 0.002, explain=explain)

    def check(self) -> None:
        """Check that nothing has exited."""
        self.orchestrators.check()
        assert not self._living.done(), self._living.exception()

    def close(self) -> None:
        self.orchestrators.close()
        for task in asyncio.all_tasks(self.loop):
            self.loop.call_soon_threadsafe(task.cancel)
        for store in self.stores.values():
            self.do(store.close())
        self.loop.call_soon_threadsafe(self.loop.stop)
        self.guarded.cluster.close()


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[HonestSite]:
    made = HonestSite(tmp_path_factory.mktemp("intake"))
    try:
        made.begin()
        yield made
    finally:
        made.close()


def pregenerate_writes(seed: int) -> list[UntrustedWrite]:
    """Generate the writes in advance, so that generation does not compete for CPU during the test."""
    found: list[UntrustedWrite] = []

    @settings(
        max_examples=WRITES_PER_ROUND, deadline=None, database=None, phases=(Phase.generate,),
        suppress_health_check=list(HealthCheck),
    )  # fmt: skip
    @given(claims(COMPROMISED, (*POOLS[:3], *GATEWAYS, "gw-a", "theirs")))
    def collect(claim: UntrustedWrite) -> None:
        found.append(claim)

    hypothesis.seed(seed)(collect)()
    return found


@pytest.mark.parametrize("timed", [False, pytest.param(True, marks=pytest.mark.benchmark)], ids=["untimed", "timed"])
def test_compromised_agents_and_operator_do_not_disrupt_other_pools(site: HonestSite, timed: bool) -> None:
    """Every failover completes, no pool moves by itself, and no daemon exits: `time_failovers_during` asserts that.

    Durations are compared only on an idle machine. A move takes 25 ms, and another test's disk writes can stall etcd
    for twenty times as long.
    """
    quiet = [site.do(site.time_failover()) for _ in range(QUIET_MOVES)]
    busy: list[float] = []
    written, rounds, end = 0, 0, time.monotonic() + SECONDS
    while time.monotonic() < end or len(busy) < QUIET_MOVES:
        rounds += 1
        quiet += [site.do(site.time_failover())]  # measured in each round, because the host's load changes
        said = pregenerate_writes(SEED + rounds)
        written += len(said)
        try:
            busy += site.do(site.time_failovers_during(said))
        except BaseException as error:
            error.add_note(f"round {SEED + rounds} wrote:\n" + "\n".join(map(str, said)))
            raise
    before, during = statistics.median(quiet), statistics.median(busy)
    print(f"{written} claims in {rounds} rounds; {len(busy)} moves of {len(POOLS)} pools meanwhile")
    print(
        f"a move took {before * 1000:.0f} ms quiet, {during * 1000:.0f} ms meanwhile, {max(busy) * 1000:.0f} at worst"
    )
    if timed:
        assert during < MAX_SLOWDOWN * before


def test_agent_flooding_its_prefix_does_not_block_a_new_leader(site: HonestSite) -> None:
    """A new leader first reads all keys, including thousands of junk keys with 40 MB of values."""
    evil = COMPROMISED[0]
    below = f"{KEYS.observed_prefix(evil.role, evil.name)}pool/"

    async def fill() -> None:
        for number in range(30):
            refused = await site.write(
                UntrustedWrite(evil, f"{below}large-{number}", b'{"x":"%s"}' % (b"x" * 1_400_000))
            )
            assert not refused
        for number in range(0, 5000, 100):
            puts = [Put(f"{below}many-{number + more}", b"{}") for more in range(100)]
            assert (await site.store(evil.user).txn([], puts)).succeeded

    site.do(fill())
    site.orchestrators.close()
    site.start()
    site.do(site.time_failover())
    site.check()


def test_status_reports_rejected_records_and_shows_the_rest(site: HonestSite) -> None:
    bad = UntrustedWrite(
        COMPROMISED[0],
        KEYS.agent(COMPROMISED[0].role, COMPROMISED[0].name),
        b'{"x":' + b"[" * 2000 + b"]" * 2000 + b"}",
    )
    assert not site.do(site.write(bad))
    shown = site.guarded.bgplb("status", "-o", "json", config=site.guarded.config("bgplb-operator-alice", "cli"))
    assert shown.returncode in (0, 1) and not shown.stderr, "whatever it thinks of that"
    found = json.loads(shown.stdout)
    assert {pool["name"] for pool in found["pools"]} >= set(POOLS)
    assert any(problem.startswith(bad.key) for problem in found["problems"]), found["problems"]
    assert len(shown.stdout) < 100_000
    assert [line for line in shown.stdout.splitlines() if not line.isprintable()] == []
