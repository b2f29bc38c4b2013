"""When a server backs itself up, when a gateway fetches or offers copies, and what the status says. Time is virtual."""

import asyncio
import os
from types import SimpleNamespace

import msgspec
import pytest

from fsm.keys import DesiredKey
from orchestrator.edge import backup_schedule
from orchestrator.edge.backup_schedule import CHECK_INTERVAL_S, DAY_S, HOUR_S, BackupSchedule
from orchestrator.gateway.backup_keeper import BackupKeeper
from orchestrator.process.backup_state import REVOKE_SERVICE, SAVE_SERVICE, LastSave, Notice, ServerFolders, ShelfIndex
from orchestrator.store.port import Change
from orchestrator.store.schema.records import encode


class Server:
    """Its backup service ends at once, with the fields in `outcome`."""

    def __init__(self, root):
        self.etc, self.now_s, self.starts = root / "etc/bgplb", 0.0, {SAVE_SERVICE: [], REVOKE_SERVICE: []}
        self.folders, self.outcome, self.is_fetched = ServerFolders.beside(self.etc), {}, True
        for folder in (self.etc / "join", self.etc / "manifests", self.folders.saved, self.folders.received):
            folder.mkdir(parents=True)
        self.schedule = BackupSchedule(SimpleNamespace(cert=self.etc / "edge.pem"), self, self.start)

    def now(self):
        return self.now_s

    async def start(self, unit):
        self.starts[unit].append(self.now_s)
        if unit == SAVE_SERVICE and self.outcome is not None:
            fields = {"is_set_up": True, "parcel": str(self.now_s), "size": 20_000, "gateways": 2} | self.outcome
            self.folders.outcome.write_bytes(msgspec.json.encode(LastSave(int(self.now_s * 1000), **fields)))
            if self.is_fetched:
                self.folders.receipt.write_text(str(self.now_s))

    def change(self, name="manifests/list.yaml"):
        (self.etc / name).touch()
        os.utime(self.etc / name, (self.now_s, self.now_s))

    async def run(self, seconds, each_check=lambda: None, step_s=CHECK_INTERVAL_S):
        """Return the times of the backups, from now."""
        began_s = self.now_s
        while self.now_s < began_s + seconds:
            self.now_s += step_s
            each_check()
            await self.schedule.check_once()
        return [each - began_s for each in self.starts[SAVE_SERVICE] if each > began_s]

    def problems(self):
        return [(each.subject, each.urgent) for each in self.schedule.warnings]


@pytest.fixture
async def server(tmp_path, monkeypatch):
    async def inline(function):
        return function()

    monkeypatch.setattr(backup_schedule.asyncio, "to_thread", inline)
    made = Server(tmp_path)
    assert await made.run(100) == [20]
    return made


async def test_an_idle_server_backs_up_daily(server):
    backups = await server.run(3 * DAY_S + HOUR_S, lambda: server.change("renewal.json"), step_s=600)
    assert (len(backups), server.problems()) == (3, [])


@pytest.mark.parametrize("name", ["manifests/web.yaml", "notifications.yaml", "join", None])
async def test_a_changed_file_or_a_move_is_backed_up_once_it_has_settled(server, name):
    server.change(name) if name else server.schedule.on_update(None, None)
    assert await server.run(600) == [20]


@pytest.mark.parametrize(("size", "most"), [(20_000, 14), (2_000_000, 2)])
async def test_a_stream_of_bans_makes_few_backups_and_its_end_is_saved_within_half_an_hour(server, size, most):
    server.outcome = {"size": size}
    assert 2 <= len(await server.run(HOUR_S, server.change)) <= most
    assert 0 < min(await server.run(1800), default=0) <= 1800


@pytest.mark.parametrize(
    ("fault", "problem"),
    [
        ({"outcome": {"error": "no space"}}, "overdue"),
        ({"outcome": None}, "overdue"),
        ({"is_fetched": False}, "unheld"),
    ],
)
async def test_a_fault_is_one_problem_after_an_hour_and_ends_by_itself(server, fault, problem):
    vars(server).update(fault)
    server.change()
    assert len(await server.run(HOUR_S)) < 15
    assert server.problems() == []
    await server.run(60)
    assert server.problems() == [(problem, True)]
    server.outcome, server.is_fetched = {}, True
    server.folders.receipt.write_text(server.folders.last_save().parcel)
    await server.run(1800)
    assert server.problems() == []


@pytest.mark.parametrize(
    ("outcome", "problems"), [({"is_set_up": False, "size": 0}, [("no-key", False)]), ({"gateways": 0}, [])]
)
async def test_a_site_without_a_key_or_without_gateways_stays_ok(server, outcome, problems):
    server.outcome, server.is_fetched = outcome, False
    server.change()
    await server.run(2 * HOUR_S, step_s=60)
    assert server.problems() == problems


async def test_a_returned_list_is_applied_at_once_and_is_a_problem_if_that_fails(server):
    (server.folders.received / "1.crl").touch()
    await server.run(140)
    assert server.starts[REVOKE_SERVICE] == [110, 170, 230]
    assert server.problems() == [("revocations", True)]


class Gateway:
    """Each wait of its keeper takes a moment of real time, and its full length on this clock."""

    def __init__(self, state_dir):
        self.now_s, self.has_store, self.error, self.jobs, self.is_calling = 0.0, True, "", [], False
        etcd = SimpleNamespace(endpoints=["https://[2001:db8::1]:2379"], ca="ca", cert="cert", key="key")
        self.shelf, config = state_dir / "backups", SimpleNamespace(state_dir=state_dir, etcd=etcd)
        self.shelf.mkdir()
        self.keeper = BackupKeeper(config, self, lambda: self.has_store, self.run_keeper, lambda *_, **__: None)

    def now(self):
        return self.now_s

    async def sleep(self, seconds):
        await asyncio.sleep(0)
        self.now_s += seconds

    async def run_keeper(self, job):
        self.jobs.append(job)
        if job.notices is None:
            self.is_calling = True
            try:
                await asyncio.Event().wait()
            finally:
                self.is_calling = False
        if not self.error:
            ShelfIndex(job.notices).save(self.shelf)
        return self.error

    def announce(self, parcel):
        notice = encode(Notice(parcel, "2001:db8::1", 7443))
        self.keeper.on_update(DesiredKey("node", "gw-a", "backup", "server"), Change("key", notice, 1, 1, 0))

    async def run(self, seconds):
        until_s = self.now_s + seconds
        while self.now_s < until_s:
            await asyncio.sleep(0)


@pytest.fixture
async def gateway(tmp_path, monkeypatch):
    made = Gateway(tmp_path)
    monkeypatch.setattr("orchestrator.tasks.periodic.wait_for_event", lambda event, seconds: made.sleep(seconds))
    task = asyncio.create_task(made.keeper.run())
    yield made
    task.cancel()


async def test_a_gateway_downloads_each_parcel_once_and_retries_ever_more_rarely(gateway):
    for parcel in ("1", "1", "2"):
        gateway.announce(parcel)
        await gateway.run(100)
    assert [job.notices["server"].parcel for job in gateway.jobs] == ["1", "2"]
    gateway.error = "no space"
    gateway.announce("3")
    await gateway.run(HOUR_S)
    assert 5 <= len(gateway.jobs) - 2 <= 10


async def test_a_gateway_calls_only_while_it_has_something_to_offer_and_no_server(gateway):
    for parcel in ("", "1"):
        if parcel:
            gateway.announce(parcel)
        await gateway.run(10)
        gateway.has_store = False
        await gateway.run(15)
        assert gateway.is_calling is bool(parcel)
        gateway.has_store = True
    await gateway.run(10)
    assert (gateway.is_calling, gateway.jobs[-1].hosts) == (False, ["2001:db8::1"])
