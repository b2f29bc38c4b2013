"""Three servers' configuration directories share their files through a real etcd with access control."""

import asyncio
import json
import os
import shutil
import subprocess
import sys
import zlib
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import yaml

from orchestrator.client.environment import Environment
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.expose.folder import locked
from orchestrator.manifests import shared
from orchestrator.manifests.folder import read_files, read_folder
from orchestrator.pki.keys import new_key
from orchestrator.process.clock import BootClock
from orchestrator.site.join.access import KEYS
from orchestrator.site.join.admission import Admission
from orchestrator.site.join.protocol import Denied, JoinRequest, Token, make_csr
from orchestrator.site.join.registry import Registry
from orchestrator.site.setup.tokens import create_token, revoke_token
from orchestrator.site.shared import history, replicator, service
from orchestrator.site.shared.conflicts import COPIES, lost_deletion
from orchestrator.site.shared.daemon import SyncDaemon
from orchestrator.site.shared.transaction import read_ca_key
from orchestrator.store.etcd.client import EtcdStore
from orchestrator.store.port import Indeterminate, Put, Store
from tests.contract.auth.joining import server_files
from tests.support.etcd.cluster import EtcdCluster, running
from tests.support.etcd.joinable_site import invoke
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

__all__ = ["server_files"]

SECRET = "apiVersion: v1\nkind: Secret\nmetadata: {name: db}\nstringData: {password: hunter2}\n"


def pool(name: str, host: int) -> str:
    spec = {"aggregate": "192.0.2.0/24", "addresses": [f"192.0.2.{host}/32"], "gatewayRef": "default"}
    head = {"apiVersion": "networking.example.net/v1alpha1", "kind": "EIPPool"}
    return yaml.safe_dump({**head, "metadata": {"name": name}, "spec": spec})


class Server:
    """A configuration directory, whose service runs only when a test calls `sync`."""

    def __init__(self, etc: Path) -> None:
        self.etc, self.env, self.manifests, self.key = etc, Environment(etc=etc), etc / "manifests", read_ca_key(etc)

    def etcd(self, action: Callable[[Store], Awaitable[Any]]) -> Any:
        async def run() -> Any:
            store = replicator.connect(self.env, self.key)
            try:
                return await action(store)
            finally:
                await store.close()

        return asyncio.run(run())

    def sync(self) -> str:
        """Exchange the files once, and return the problems."""

        async def exchange(store: Store) -> str:
            await (files := replicator.Replicator(self.etc, store, self.key)).exchange()
            return "\n".join(files.problems.values())

        return self.etcd(exchange)

    def value(self) -> bytes:
        return self.etcd(lambda store: store.get(KEYS.shared_files)).value

    def set_value(self, value: bytes | None) -> None:
        self.etcd(lambda store: store.put(KEYS.shared_files, value) if value else store.delete(KEYS.shared_files))

    def edit(self, name: str, host: int) -> None:
        (self.manifests / f"{name}.yaml").write_text(pool(name, host))

    def pools(self) -> dict[str, int]:
        return {each.name: int(each.addresses[0][8:-3]) for each in read_folder(self.manifests).pools}

    def conflicts(self) -> list[str]:
        return [path.read_text() for path in sorted(self.manifests.glob(COPIES))]

    def files(self) -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in self.etc.rglob("*") if path.is_file()}

    def token(self, uses: int = 0) -> Token:
        return create_token(self.env, timedelta(hours=1), uses, "")

    def join(self, name: str, token: Token | None, key: bytes = b"") -> str:
        """Return "joined", or why the gateway was denied."""
        ca, proof = (self.etc / "ca.pem").read_bytes(), (token.id, token.secret) if token else ("", "")
        admission = Admission(self.etc, ca, self.key, BootClock(), lambda: datetime.now(UTC))
        try:
            asyncio.run(admission.process(JoinRequest(make_csr(name, key or new_key()), *proof)))
        except Denied as error:
            return str(error)
        return "joined"

    def expose(self, port: int, host: int = 20) -> str:
        return f"expose add {port}/tcp --to 192.168.1.{host} --wait 0 --manifests {self.manifests}"


Servers = tuple[Server, Server, Server]


@pytest.fixture
def servers(server_files: tuple[Path, EtcdCluster], tmp_path: Path) -> Servers:
    a, b, c = (Server(shutil.copytree(server_files[0], tmp_path / name)) for name in "abc")
    a.set_value(None)
    a.edit("web", 1)
    a.token()
    asyncio.run(service.enable(a.env))
    for each in (b, c):
        (each.manifests / "gateways.yaml").unlink()
        asyncio.run(service.enable(each.env, seed=False))
    return a, b, c


def settle(*servers: Server) -> dict[str, int]:
    assert not any(each.sync() for each in servers * 2)
    for each in servers:
        assert read_files(each.manifests) == shared.unpack(each.value()).folder("manifests")
    return servers[0].pools()


def test_edits_and_deletions_on_any_server_reach_all_and_then_nothing_is_written(servers: Servers) -> None:
    a, b, c = servers
    a.edit("mail", 2)
    b.edit("dns", 3)
    (c.manifests / "web.yaml").unlink()
    assert settle(*servers) == {"mail": 2, "dns": 3}
    before = a.etcd(lambda store: store.status()).revision
    settle(*servers)
    assert a.etcd(lambda store: store.status()).revision == before
    assert not any(each.conflicts() for each in servers)


@pytest.mark.parametrize("state", ["away", "old copy", "old copy without hidden files", "emptied", "wiped"])
def test_a_server_with_outdated_files_reverts_nothing(servers: Servers, state: str, tmp_path: Path) -> None:
    a, b, _ = servers
    a.edit("gone", 9)
    token = a.token()
    settle(a, b)
    old = shutil.copytree(b.etc, tmp_path / "old")
    a.edit("web", 2)
    a.edit("new", 3)
    (a.manifests / "gone.yaml").unlink()
    revoke_token(a.env, token.id)
    if state != "away":
        b.sync()
        for name in ("manifests", "join"):
            for path in (b.etc / name).glob("[!.]*" if state == "emptied" else "*"):
                path.unlink()
            if "copy" in state:
                ignore = shutil.ignore_patterns(".*") if "hidden" in state else None
                shutil.copytree(old / name, b.etc / name, dirs_exist_ok=True, ignore=ignore)
    assert settle(b, a) == {"web": 2, "new": 3}
    assert b.conflicts() == ([pool("gone", 9), pool("web", 1)] if "hidden" in state else [])
    assert "is revoked" in b.join("late", token)


def test_concurrent_commands_get_different_addresses_and_one_pool_for_a_port(servers: Servers) -> None:
    from orchestrator.site.etcd.settings import CLIENT_PORT

    script = (
        f"import orchestrator.site.etcd.settings as s; s.CLIENT_PORT = {CLIENT_PORT}\n"
        "import sys, pathlib; from tests.support.etcd.joinable_site import invoke\n"
        "print(flush=True)\n"
        "for line in sys.stdin: print(invoke(pathlib.Path(sys.argv[1]), line)[0])"
    )
    pipes: dict[str, Any] = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    hosts = [subprocess.Popen([sys.executable, "-c", script, each.etc], text=True, **pipes) for each in servers]
    for host in hosts:
        host.stdout.readline()
    lines = ["\n".join(map(each.expose, (8000 + n, 8010 + n, 443))) for n, each in enumerate(servers)]
    with ThreadPoolExecutor() as threads:
        results = list(threads.map(lambda host, text: host.communicate(text, 120), hosts, lines))
    assert results == [("0\n0\n0\n", "")] * 3
    assert servers[0].sync() == ""
    exposures = [each for each in read_folder(servers[0].manifests).pools if each.port_mappings]
    assert len({each.addresses for each in exposures}) == len(exposures) == 7


def test_a_single_use_token_admits_one_gateway_which_renews_on_any_server(servers: Servers) -> None:
    token, keys = servers[0].token(uses=1), [new_key() for _ in servers]
    with ThreadPoolExecutor() as threads:
        results = list(threads.map(lambda n: servers[n].join(f"gw-{n}", token, keys[n]), range(3)))
    assert sum("is used up" in each for each in results) == 2
    winner = results.index("joined")
    for each in servers:
        assert each.join(f"gw-{winner}", None, keys[winner]) == "joined"
        assert read_folder(each.manifests).edge_gateways[0].gateways == (f"gw-{winner}",)
    assert token.secret.encode() not in zlib.decompress(servers[0].value()[shared.SIGNATURE_BYTES :])


def test_a_request_without_a_known_key_or_token_takes_no_lock(servers: Servers) -> None:
    a, before = servers[0], servers[0].etcd(lambda store: store.status()).revision
    assert "does not know gw-x" in a.join("gw-x", None)
    assert "the token is wrong" in a.join("gw-x", Token("0" * 8, "0" * 32, ""))
    assert a.etcd(lambda store: store.status()).revision == before


def test_a_command_that_has_lost_its_lock_is_undone(servers: Servers) -> None:
    a, b, _ = servers
    with pytest.raises(BgplbError, match="the change was undone"), locked(a.manifests):
        a.edit("slow", 5)
        b.edit("quick", 5)
        b.sync()
    assert settle(a, b) == {"web": 1, "quick": 5}


@pytest.mark.parametrize("applied", [False, True])
def test_a_write_without_a_reply_takes_effect_once(
    servers: Servers, applied: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    txn, failed = EtcdStore.txn, set()

    async def lossy(store: EtcdStore, guards: Any, ops: list[Put]) -> Any:
        if ops[0].key in failed:
            return await txn(store, guards, ops)
        failed.add(ops[0].key)
        if applied:
            await txn(store, guards, ops)
        raise Indeterminate("no reply")

    monkeypatch.setattr(EtcdStore, "txn", lossy)
    with locked(servers[0].manifests):
        servers[0].edit("web", 2)
    assert settle(*servers[1:]) == {"web": 2}


def test_conflicting_edits_keep_both_versions(servers: Servers) -> None:
    a, b, c = servers
    a.edit("web", 2)
    b.edit("web", 3)
    (c.manifests / "web.yaml").unlink()
    assert settle(*servers) == {"web": 2}
    assert [each.conflicts() for each in servers] == [[], [pool("web", 3)], [lost_deletion("manifests/web.yaml")]]
    next(c.manifests.glob(COPIES)).unlink()
    (a.manifests / "web.yaml").unlink()
    c.edit("web", 4)
    assert settle(*servers) == {}
    assert c.conflicts() == [pool("web", 4)]


BAD_EDITS = {
    "syntax": ({"web.yaml": "kind: ["}, "web.yaml:"),
    "taken meanwhile": ({"mine.yaml": pool("mine", 7)}, "192.0.2.7"),
    "emptied": ({"web.yaml": ""}, "restore the manifest of EIPPool/web"),
    "moved": ({"web.yaml": None, "web.txt": pool("web", 1)}, "web.txt: skipped"),
    "secret": ({"web.yaml": f"{pool('web', 1)}---\n{SECRET}"}, "Secret is not a bgplb object"),
    "name": ({"my pool.yaml": pool("mine", 8)}, "my pool.yaml: the name must"),
    "size": ({"web.yaml": f"{pool('web', 1)}# {os.urandom(1 << 20).hex()}\n"}, "too large"),
    "registry": ({"../join/registry.json": '{"tokens": 1}'}, "registry.json: damaged"),
    "key": ({"../join/key.pem": new_key().decode()}, "holds a private key"),
}


@pytest.mark.parametrize("case", BAD_EDITS)
def test_a_bad_edit_stays_local_and_the_server_still_follows(servers: Servers, case: str) -> None:
    (a, b, _), (edits, problem) = servers, BAD_EDITS[case]
    for name, text in edits.items():
        (b.manifests / name).unlink() if text is None else (b.manifests / name).write_text(text)
    a.edit("theirs", 7)
    a.sync()
    before = a.value()
    assert problem in b.sync()
    assert a.value() == before and (b.manifests / "theirs.yaml").exists()
    assert all((b.manifests / name).read_text() == text for name, text in edits.items() if text is not None)
    if case not in ("registry", "key"):
        files = b.files()
        code, output = invoke(b.etc, b.expose(443))
        assert (code, b.files()) == (ExitCode.BAD_INPUT, files) and problem in output
        assert b.token().id.encode() in shared.unpack(a.value()).folder("join")["registry.json"]


def test_skipped_files_stay_on_their_server(servers: Servers) -> None:
    a, b, _ = servers
    private = {"db.yaml": SECRET, "login.json": '{"password": "hunter2"}', ".env": "hunter2", "note.yaml": "# hunter2"}
    for name, text in private.items():
        (a.manifests / name).write_text(text)
    a.edit("web", 2)
    assert (a.sync(), b.sync(), a.sync(), b.pools()) == ("", "", "", {"web": 2})
    assert b"hunter2" not in zlib.decompress(a.value()[shared.SIGNATURE_BYTES :])
    assert {name: (a.manifests / name).read_text() for name in private} == private


def test_without_a_quorum_commands_change_nothing(servers: Servers, monkeypatch: pytest.MonkeyPatch) -> None:
    a, b, _ = servers
    with running(3) as cluster:
        monkeypatch.setattr(replicator, "connect", lambda env, _: EtcdStore(cluster.endpoints, env.clock))
        leader = cluster.leader()
        cluster.kill((leader + 1) % 3)
        before = read_files(a.manifests)
        with pytest.raises(BgplbError, match="the change was undone"), locked(a.manifests):
            a.edit("web", 2)
            cluster.kill(leader)
        assert read_files(a.manifests) == before
        files = a.files()
        for line in (a.expose(443), "token create"):
            code, output = invoke(a.etc, line)
            assert (code, output.count("\n"), a.files()) == (ExitCode.UNREACHABLE, 1, files), output
            assert "nothing was changed, because etcd has no quorum" in output
        for line in (f"expose list --manifests {a.manifests}", f"{a.expose(443)} --dry-run", "token list"):
            assert invoke(a.etc, line)[0] == 0
        with (registry := Registry(a.etc / "join")).locked(offline=True) as records:
            records.revoked.append("0123")
            registry.save(records)
    monkeypatch.undo()
    token = b.token()
    settle(a, b)
    records = Registry(b.etc / "join").read()
    assert records.revoked == ["0123"] and token.id in records.tokens


@pytest.mark.parametrize("value", ["older", "missing", "garbage", "another key"])
def test_a_value_that_is_outdated_or_not_signed_is_replaced(servers: Servers, value: str) -> None:
    a, b, _ = servers
    token, older = a.token(), a.value()
    revoke_token(b.env, token.id)
    good = a.value()
    contents = {path: file.data for path, file in shared.unpack(older).files.items()}
    foreign = replicator.Signer(new_key()).sign(history.changed(shared.unpack(good), contents))
    a.set_value({"older": older, "missing": None, "garbage": b"x" * 99, "another key": foreign}[value])
    assert "is revoked" in b.join("late", token)
    b.sync()
    assert a.value() == good


@pytest.mark.parametrize("path", ["manifests/../cli.yaml", "site/site.yaml", "manifests/.a.yaml", "join/a.json\n"])
def test_a_signed_value_cannot_name_other_files(servers: Servers, path: str) -> None:
    a, files = servers[0], servers[0].files()
    a.set_value(replicator.Signer(a.key).sign(history.changed(shared.unpack(a.value()), {path: b"x"})))
    assert "must be a plain file name" in invoke(a.etc, "token create")[1]
    assert a.files() == files


def test_changes_before_and_after_a_restore_of_etcd_are_merged(servers: Servers) -> None:
    a, b, c = servers
    a.edit("old-a", 10)
    a.edit("old-b", 11)
    tokens = a.token(), a.token()
    settle(*servers)
    backup = a.value()
    for number, (server, name) in enumerate(((a, "a"), (b, "b"))):
        server.set_value(backup)
        server.edit("web", 2 + number)
        server.edit(f"new-{name}", 20 + number)
        (server.manifests / f"old-{name}.yaml").unlink()
        revoke_token(server.env, tokens[number].id)
    assert settle(*servers) == {"web": 3, "new-a": 20, "new-b": 21}
    assert a.conflicts() == [pool("web", 2)]
    assert all("is revoked" in c.join("late", token) for token in tokens)


@pytest.mark.quick
def test_a_server_may_miss_more_changes_than_a_snapshot_lists() -> None:
    old = new = history.changed(shared.Snapshot(), {"manifests/gone.yaml": b""})
    for number in range(history.MAX_HISTORY + 1):
        new = history.changed(new, {"manifests/web.yaml": b"%d" % number})
    assert history.merged(old, new) == history.merged(new, old) == (new, {})


def test_the_last_server_works_from_its_folder_and_can_share_again(servers: Servers) -> None:
    a, b, _ = servers
    b.edit("web", 2)
    b.sync()
    asyncio.run(service.disable(a.env))
    with locked(a.manifests):
        a.edit("mail", 3)
    assert a.etcd(lambda store: store.get(KEYS.shared_files)) is None
    asyncio.run(service.enable(a.env))
    assert settle(b, a) == {"web": 2, "mail": 3}


@contextmanager
def daemons(*servers: Server) -> Iterator[Callable[[Callable[[], object]], None]]:
    """Yield a function that runs the servers' services until a condition holds."""

    def holds(condition: Callable[[], object]) -> object:
        assert not any(task.done() for task in tasks)
        with suppress(FileNotFoundError):
            return condition()

    with asyncio.Runner() as runner:
        tasks = [runner.get_loop().create_task(SyncDaemon(x.env, x.key, x.etc / "warnings").run()) for x in servers]
        yield lambda condition: runner.run(eventually(lambda: holds(condition), within_s=60, interval_s=0.05))


def test_the_service_shares_edits_and_warns_until_a_conflict_or_error_is_resolved(servers: Servers) -> None:
    a, b, _ = servers

    def warnings() -> str:
        return " ".join(each["detail"] for each in json.loads((b.etc / "warnings").read_text()))

    a.edit("web", 2)
    a.sync()
    b.edit("web", 3)
    with daemons(a, b) as run_until:
        run_until(lambda: "are kept in web.yaml.conflict-" in warnings())
        next(b.manifests.glob(COPIES)).rename(b.manifests / "web.yaml")
        run_until(lambda: a.pools() == {"web": 3} and not warnings())
        b.edit("mail", 3)
        run_until(lambda: "are not applied" in warnings())
        (a.manifests / "web.yaml").unlink()
        run_until(lambda: a.pools() == {"mail": 3} and not warnings())
