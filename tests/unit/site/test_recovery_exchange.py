"""Gateways' keepers talk to a join endpoint, and to a restore that waits for them, over TLS on loopback."""

import asyncio
import socket
from contextlib import asynccontextmanager
from hashlib import sha256

import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.daemons.keeper_process import run_keeper
from orchestrator.process.backup_state import KeeperJob, LastSave, Notice, ServerFolders, ShelfIndex
from orchestrator.process.clock import BootClock
from orchestrator.site.environment import SetupEnv
from orchestrator.site.join.client import JoinClient
from orchestrator.site.join.endpoint import Endpoint, server_context
from orchestrator.site.join.protocol import Denied
from orchestrator.site.recovery import protocol
from orchestrator.site.recovery.depot import Depot
from orchestrator.site.recovery.gathering import ONE_ROUND_S, PATIENCE_S, Listener
from orchestrator.site.recovery.handing_over import serve_restore
from orchestrator.site.recovery.keeper import Shelf
from orchestrator.site.recovery.keys import RecoveryKey
from tests.unit.site.sample import (
    BACKUP,
    CA_KEY,
    CA_PEM,
    KEY,
    NOW,
    STRANGER,
    USERS,
    FastClock,
    copy_of,
    gateway,
    revoking,
)

WITHOUT_A = revoking(USERS["gw-a"])


@asynccontextmanager
async def serving(respond):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        endpoint = Endpoint(None, CA_PEM, server_context(CA_PEM, CA_KEY, NOW), BootClock(), more=respond)
        task = asyncio.create_task(endpoint.serve(listener, None))
        try:
            yield JoinClient(*listener.getsockname())
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)


@pytest.fixture
async def depot(tmp_path):
    """Yields the server's folders, and a function that saves a parcel and returns its notice."""
    folders = ServerFolders(tmp_path / "saved", tmp_path / "received")
    folders.saved.mkdir()
    folders.received.mkdir()

    def save(revocations, backup=b""):
        folders.parcel.write_bytes(data := protocol.encode(protocol.Parcel(revocations, backup)))
        folders.outcome.write_bytes(msgspec.json.encode(LastSave(parcel=sha256(data).hexdigest())))
        return Notice(sha256(data).hexdigest(), server.host, server.port)

    async with serving(Depot(folders, CA_PEM).respond) as server:
        yield folders, save


async def test_a_gateway_stores_the_announced_parcel_and_gives_a_receipt(depot, tmp_path):
    folders, save = depot
    outdated, notice = save(revoking()), save(WITHOUT_A, copy := copy_of())
    with pytest.raises(Denied, match="replaced"):
        await gateway(tmp_path, "gw-b").download({"other": outdated, "server": notice})
    shelf = Shelf(tmp_path / "gw-b/backups")
    assert ([path.read_bytes() for path in shelf.copies()], shelf.lists()) == ([copy], [WITHOUT_A])
    assert ShelfIndex.read(tmp_path / "gw-b/backups").received == {"server": notice}
    assert folders.is_held(notice.parcel)
    assert not folders.returned_lists()


async def test_a_gateway_that_cannot_store_the_copy_gives_no_receipt(depot, tmp_path):
    folders, save = depot
    notice = save(revoking(), copy_of()[:-1])
    with pytest.raises(ValueError, match="damaged"):
        await gateway(tmp_path, "gw-b").download({"server": notice})
    assert not folders.is_held(notice.parcel)


async def test_a_late_gateway_hands_its_list_to_a_restored_server_even_without_a_recovery_key(depot, tmp_path):
    folders, save = depot
    await gateway(tmp_path, "gw-b", [copy_of()], [WITHOUT_A]).download({"server": save(revoking())})
    assert [path.read_text() for path in folders.returned_lists()] == [WITHOUT_A]
    assert len(Shelf(tmp_path / "gw-b/backups").copies()) == 1


async def test_the_endpoint_keeps_no_foreign_or_known_list(depot):
    folders, save = depot
    notice = save(WITHOUT_A)
    server = JoinClient(notice.host, notice.port)
    await server.exchange("POST", protocol.LIST_PATH, WITHOUT_A.encode(), ca=CA_PEM.decode())
    for body in (revoking(USERS["gw-b"], authority=STRANGER).encode(), b"\xff"):
        with pytest.raises(Denied, match="not a revocation list of this site"):
            await server.exchange("POST", protocol.LIST_PATH, body, ca=CA_PEM.decode())
    assert not folders.returned_lists()


@pytest.mark.slow
async def test_the_agents_child_process_does_a_job_and_reports_its_error(depot, tmp_path):
    folders, save = depot
    gateway(tmp_path, "gw-b")
    paths = [str(tmp_path / "gw-b" / each) for each in ("backups", "ca.pem", "login.pem", "login.key")]
    outdated, notice = save(revoking()), save(revoking(), copy_of())
    assert await run_keeper(KeeperJob(*paths, [], {"server": outdated})) == "the server has replaced that backup"
    assert await run_keeper(KeeperJob(*paths, [], {"server": notice})) == ""
    assert folders.is_held(notice.parcel)


class Restore:
    """A listener whose clock moves only while it waits."""

    def __init__(self, **given):
        self.now_s, self.said = 0.0, []
        self.listener = Listener(self, self.said.append, "nonce", **given)

    def now(self):
        return self.now_s

    async def sleep(self, seconds):
        self.now_s += seconds

    async def called_by(self, *keepers):
        async with serving(self.listener.respond) as server:
            for keeper in keepers:
                assert await keeper.serve_restore(server)
                assert not await keeper.is_running(server)

    def minute(self):
        return (self.listener.best.backup.header.created - BACKUP.header.created).total_seconds() / 60


@pytest.mark.parametrize("order", [1, -1])
async def test_the_newest_good_copy_wins_whoever_calls_first(tmp_path, order):
    forged = copy_of(9, signer=(forger := Ed25519PrivateKey.generate())).replace(
        KEY.public_half(forger).endorsement, bytes(32)
    )[:-64]
    keepers = [
        gateway(tmp_path, "gw-a", [copy_of(1), forged + forger.sign(forged)]),
        gateway(tmp_path, "gw-b", [copy_of(2), copy_of(3)]),
    ]
    Shelf(tmp_path / "gw-b/backups").copies()[0].write_bytes(copy_of(3)[:-1])
    await (restore := Restore(key=KEY)).called_by(*keepers[::order])
    await restore.listener.wait(600)
    assert (restore.minute(), restore.now_s) == (2, 0)


async def test_a_removed_gateway_that_calls_first_does_not_decide(tmp_path):
    restore = Restore(key=KEY)
    await restore.called_by(gateway(tmp_path, "gw-a", [copy_of(1)], [revoking()]))
    with pytest.raises(BgplbError, match=r"gw-b must confirm that gw-a was not removed.*--from gw-a") as raised:
        await restore.listener.wait(600)
    assert raised.value.code == ExitCode.TIMED_OUT
    await restore.called_by(gateway(tmp_path, "gw-b", [copy_of(2)], [WITHOUT_A]))
    await restore.listener.wait(0)
    assert (restore.minute(), restore.listener.witnesses()) == (2, {"gw-b"})
    assert WITHOUT_A in restore.listener.lists


async def test_nobody_can_call_for_another_gateway_or_bring_a_foreign_list(tmp_path):
    restore, foreign = Restore(key=KEY), revoking(USERS["gw-b"], authority=STRANGER)
    impostor = gateway(tmp_path, "gw-b", authority=STRANGER)
    await restore.called_by(gateway(tmp_path, "gw-a", [copy_of()], [foreign]), impostor)
    assert (restore.listener.silent(), restore.listener.lists) == (["gw-b"], set())


@pytest.mark.parametrize("word", [{"trusted": "gw-a"}, {"is_confirmed": lambda: True}])
async def test_the_operator_can_vouch_for_the_only_gateway_that_is_left(tmp_path, word):
    await (restore := Restore(key=KEY)).called_by(gateway(tmp_path, "gw-a", [copy_of()]))
    await restore.listener.wait(600, **word)
    assert restore.now_s == ONE_ROUND_S


async def test_a_wrong_key_gets_one_error(tmp_path):
    await (restore := Restore(key=RecoveryKey.generate())).called_by(gateway(tmp_path, "gw-a", [copy_of()]))
    with pytest.raises(BgplbError, match=r"needs another recovery key.*nothing was changed") as raised:
        await restore.listener.wait(600)
    assert (raised.value.code, restore.now_s) == (ExitCode.BAD_INPUT, PATIENCE_S)


async def test_without_a_caller_it_times_out():
    with pytest.raises(BgplbError, match="no gateway has called"):
        await Restore(key=KEY).listener.wait(30)


@pytest.mark.parametrize(("callers", "waited_s"), [((), PATIENCE_S), (("gw-a",), PATIENCE_S), (("gw-b",), ONE_ROUND_S)])
async def test_a_restore_from_a_file_waits_for_revocations_but_needs_no_caller(tmp_path, callers, waited_s):
    lists = {"gw-a": revoking(), "gw-b": WITHOUT_A}
    restore = Restore(backup=BACKUP)
    await restore.called_by(*(gateway(tmp_path, name, [copy_of(5)], [lists[name]]) for name in callers))
    await restore.listener.wait(0)
    assert (restore.now_s, restore.minute(), restore.listener.lists) == (waited_s, 0, {lists[x] for x in callers})


async def test_join_at_a_new_address_serves_the_restore_and_returns_once_that_server_runs(tmp_path):
    async def respond(request):
        return None if restore.listener.witnesses() else await restore.listener.respond(request)

    gateway(tmp_path, "gw-a", [copy_of(4)], [revoking()])
    home, said, restore = tmp_path / "gw-a", [], Restore(key=KEY)
    (home / "login.key").chmod(0o600)
    login = {"ca": str(home / "ca.pem"), "cert": str(home / "login.pem"), "key": str(home / "login.key")}
    settings = {"name": "gw-a", "state_dir": str(home), "lan": {"address": "192.168.1.11"}}
    etcd = {"endpoints": ["https://203.0.113.10:2379"], **login}
    (home / "node-agent.yaml").write_bytes(msgspec.json.encode(settings | {"etcd": etcd}))
    env = SetupEnv(etc=home, clock=FastClock(), report=said.append, progress=said.append)
    async with serving(respond) as server:
        for _ in range(2):  # the second time, it meets a running server
            await serve_restore(env, server)
    assert (restore.minute(), restore.listener.witnesses(), len(said)) == (4, {"gw-a"}, 1)
