"""Servers that merge their files with secrets, and whose messages a test carries."""

import pytest
import yaml

from orchestrator.site.shared import secret_files
from tests.support.notify.authorities import new_ca

RECEIVERS, DNS = "notifications.yaml", "dns.yaml"
FIELDS = {RECEIVERS: "receivers", DNS: "names"}
CA_KEY = new_ca()[1]
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.many) for seed in range(1, 16))]


def entry(file, name, value):
    if file == DNS:
        return {"name": f"{name}.example.net", "server": f"{value}.example.net", "key": {"name": "k", "secret": "YWJj"}}
    return {"name": name, "url": f"https://{value}.example.net"}


class Server:
    """`module` is a release's `secret_files`. Entries are given and returned as words, by name."""

    def __init__(self, etc, module=secret_files, file=RECEIVERS):
        self.etc = etc
        self.file = etc / file
        (etc / "join").mkdir(parents=True)
        (etc / "servers.yaml").write_text("servers: [{name: a, address: 192.0.2.1, public: a}]")
        config = f"{{name: a, run_dir: {etc}, etcd: {{endpoints: ['http://192.0.2.1:2379']}}}}"
        (etc / "orchestrator.yaml").write_text(config)
        self.start(module)

    def start(self, module=secret_files):
        self.module = module
        self.inbox = module.Inbox(self.etc, CA_KEY)
        self.reports = []
        self.sharing = module.SecretSharing(self.etc, self.etc.name, self.inbox, None, None, self.reports.append)

    def run_pass(self):
        return self.sharing._merge()

    def message(self):
        return self.inbox.seal(self.sharing._versions)

    def receive(self, sealed):
        self.inbox.put(sealed)
        return self.run_pass()

    def entries(self, path=None):
        path = path or self.file
        document = yaml.load(path.read_text(), yaml.CSafeLoader) if path.exists() else None
        listed = document[FIELDS[self.file.name]] if document else ()
        values = {each["name"]: each.get("server") or each["url"].removeprefix("https://") for each in listed}
        return {name.split(".")[0]: value.split(".")[0] for name, value in values.items()}

    def edit(self, **changes):
        """None deletes an entry."""
        listed = [entry(self.file.name, name, value) for name, value in (self.entries() | changes).items() if value]
        if listed:
            self.file.write_text(yaml.safe_dump({FIELDS[self.file.name]: listed}))
        else:
            self.file.unlink(missing_ok=True)
        self.run_pass()

    def losers(self):
        """A deletion that has lost has no entries."""
        return [self.entries(path) for path in sorted(self.etc.glob("*.orig"))]

    def warnings(self):
        self.sharing._warn(set("abc"))
        return " ".join(each.detail for each in self.sharing._warnings)


def exchange(*servers):
    """Deliver each server's message, and another whenever it has news, until all are silent."""
    due = list(servers)
    for _ in range(40):
        if not due:
            return
        sender = due.pop(0)
        for server in servers:
            if server is not sender and server.receive(sender.message()) and server not in due:
                due.append(server)
    raise AssertionError("the servers keep sending")


def agreed(*servers):
    exchange(*servers)
    assert len({each.file.read_text() if each.file.exists() else "" for each in servers}) == 1
    return servers[0].entries()


def losers(*servers):
    return [loser for each in servers for loser in each.losers()]


def play(random, servers, *, own_names):
    """Edit, restart and partition at random, and check the outcome. With `own_names`, no edits conflict.

    Messages arrive late, twice or never. Every value is unique, so it shows what each editor has replaced.
    """
    written = set()
    replaced = set()
    in_flight = []
    cut_off = None
    for step in range(50):
        server, other = random.sample(servers, 2)
        action = random.choices(["edit", "send", "receive", "partition", "restart"], [6, 8, 3, 2, 1])[0]
        if action == "edit":
            name = random.choice("xy") + server.etc.name * own_names
            value = random.choice([f"v{step}", f"v{step}", None])
            replaced.add(server.entries().get(name))
            written.add(value)
            server.edit(**{name: value})
        elif action == "send" and cut_off not in (server, other):
            in_flight.append((other, server.message()))
            if random.random() < 0.7:
                other.receive(server.message())
        elif action == "receive" and in_flight:
            Server.receive(*random.choice(in_flight))
        elif action == "partition":
            cut_off = random.choice([None, *servers])
        elif action == "restart":
            server.start(server.module)
    in_force = set(agreed(*servers).values())
    kept = {value for loser in losers(*servers) for value in loser.values()}
    assert written - replaced - {None} <= in_force | kept, "a change was lost"
    return in_force & replaced
