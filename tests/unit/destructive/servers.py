"""The servers a, b and c as seen from a, which is the fake host: their etcd members, and their open ports."""

from contextlib import contextmanager
from copy import deepcopy
from types import SimpleNamespace

from orchestrator.config.servers import ListedServer
from orchestrator.site.description import ControlHost, Join
from orchestrator.site.etcd.users import root_access
from orchestrator.site.join.records import Records
from orchestrator.site.local_network import accepts_connections, closes_connections
from orchestrator.site.server import PKI, SITE_FILE, site_text
from orchestrator.site.servers import local, survey
from orchestrator.site.servers.admission import users_of
from orchestrator.site.servers.roster import KEY, Entry, Roster, StoredRoster
from orchestrator.site.setup.tokens import server_registry
from orchestrator.store.etcd.cluster import ClusterMember
from orchestrator.store.port import Status, Unavailable
from tests.support.etcd.fake import FakeEtcd, FakeStore
from tests.unit.destructive.host import data_in, write

PUBLIC = {name: f"192.0.2.{n}" for n, name in enumerate("abcde", 1)}
ADDRESS = PUBLIC | {"a": "10.0.0.1"}
SITE_TEXT = site_text(ControlHost(name="a", address=ADDRESS["a"], endpoint=PUBLIC["a"]), Join(host="a"))


def entry(name, *, voter=True, **fields):
    return Entry(name, ADDRESS[name], PUBLIC[name], voter, key=f"key of {name}", **fields)


def member(name, *, learner=False, has_run=True):
    return ClusterMember(ord(name), name * has_run, (f"https://{PUBLIC[name]}:2380",), (), learner)


class Cluster(FakeEtcd):
    """An etcd cluster. Only the members in `up` answer."""

    def __init__(self, host, cluster_id, leader, names):
        super().__init__(host.clock, cluster_id)
        self.host, self.leader, self.up, self.listed = host, leader, set(names), [*map(member, names)]
        self._stored = StoredRoster(None, b"CA key")

    @property
    def roster(self):
        return self._stored._verified(self.items.get(KEY))

    def store_roster(self, *entries, revoked=(), cluster_id=1):
        self.commit([self._stored.put(Roster([*entries], set(revoked), cluster_id))])

    async def members(self):
        return self.listed

    async def add_learner(self, peer_url):
        self.host.record(f"etcd: add {peer_url}")

    async def promote(self, changed):
        self.host.record(f"etcd: promote {chr(changed.id)}")

    async def move_leader(self, changed):
        self.host.record(f"etcd: lead {chr(changed.id)}")

    async def remove(self, changed):
        self.host.record(f"etcd: remove {chr(changed.id)}")


class Client(FakeStore):
    """A connection to the member of one server, or to any."""

    def __init__(self, site, name=None):
        super().__init__(None)
        self._site, self._name = site, name

    async def _arrive(self):
        serving = (x for x in reversed(self._site.clusters) if x.up & {*(self._name or PUBLIC)})
        self.server = self.cluster = next(serving, None)
        if self.server is None:
            raise Unavailable("no leader")

    async def status(self):
        await self._arrive()
        version = self._site.versions.get(self._name, "3.5.16")
        return Status("", version, self.server.cluster_id, self._name, self.server.leader, self.server.revision, 0)

    async def aclose(self):
        await self.close()

    def _commit(self, ops):
        names = (f"{type(op).__name__} {getattr(op, 'key', None) or op.prefix}" for op in ops)
        self._site.host.record(f"etcd: {', '.join(names)}".replace("/bgplb/v1/", ""))
        return super()._commit(ops)


class Site:
    """`waiting` are the servers whose member has no data, and `listening` the others whose client port is open."""

    def __init__(self, host):
        self.host, self.env, self.events = host, host.env, host.events
        self.waiting, self.listening, self.versions, self.tokens = set(), set(), {}, {}
        self.users = {user: role for name in "abc" for user, role in users_of(name).items()}
        self.rebuilt_member_serves = True
        write(host.etc / SITE_FILE, SITE_TEXT)
        write(host.etc / PKI / "ca.key", "CA key")
        host.run_member(host.new, "ETCD_NAME=old", "ETCD_KEY_FILE=kept")
        self.set_servers(*map(entry, "abc"))
        names = {f"https://{address}:2379": name for name, address in ADDRESS.items()}
        host.patch(survey, "EtcdStore", lambda urls, *_, **__: Client(self, names[urls[0]]))
        host.replace(root_access, lambda env: {host.etc: self}[env.etc])
        host.replace(server_registry, lambda env: {host.etc: self}[env.etc])
        host.replace(closes_connections, self._probe(self.waiting))
        host.replace(accepts_connections, self._probe(self.listening, 2379))
        host.patch(local, "configure", self._configure)
        host.before("systemctl start bgplb-etcd", self._start_member)

    def set_servers(self, *entries):
        self.etcd = Cluster(self.host, 1, "a", [each.name for each in entries])
        self.etcd.store_roster(*entries)
        self.clusters = [self.etcd]
        self.list_servers(*entries)

    def list_servers(self, *entries):
        count = len(self.events)
        local.write_servers(self.env, [each.listed() for each in entries])
        del self.events[count:]

    def fork(self, name):
        """Give a server a cluster of its own with a copy of the keys, as a takeover does before its last step."""
        self.etcd.up.discard(name)
        self.clusters.append(fork := Cluster(self.host, 2, name, name))
        fork.items.update(self.etcd.items)
        fork.revision = self.etcd.revision
        return fork

    def _start_member(self):
        if self.rebuilt_member_serves and data_in(self.host.new.data_dir).startswith("restored"):
            self.fork("a")

    @staticmethod
    def _probe(names, *ports):
        async def probe(address, port, timeout_s):
            assert address in PUBLIC.values() and port in (ports or (2379, 2380)) and timeout_s >= 1
            return any(PUBLIC[name] == address for name in names)

        return probe

    async def _configure(self, env, servers, revoked=()):
        assert env is self.env and all(isinstance(each, ListedServer) for each in servers)
        names = (each.name if each.voter else f"({each.name})" for each in servers)
        self.host.record(" ".join(("configure", *names, *(f"without {each}" for each in revoked))))
        self.list_servers(*(Entry(**each.model_dump()) for each in servers))

    # It also stands in for root's access to etcd and for the join records.
    tls = None

    def store(self):
        return Client(self)

    async def roles_by_user(self):
        return self.users

    async def delete_users(self, users):
        self.host.record(f"etcd: delete users {' '.join(users)}")

    @contextmanager
    def locked(self):
        self.host.record("lock the records")
        yield Records(deepcopy(self.tokens))
        self.host.record("unlock the records")

    def save(self, records):
        self.tokens = records.tokens

    def read(self):
        return SimpleNamespace(tokens=self.tokens)
