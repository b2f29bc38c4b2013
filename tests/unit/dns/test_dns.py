"""DNS records at a real name server, and server events. The site and the time are simulated."""

import asyncio
import shutil
from itertools import count

import dns.message
import dns.rcode
import dns.tsig
import pytest
from typer.testing import CliRunner

from fsm.health.gateway import Liveness
from fsm.health.servers import ServerState
from fsm.records import AgentRecord, EdgeGatewaySpec, EdgeSpec, NodeReport
from fsm.records.reports import EdgeView
from fsm.server.listing import Listing
from fsm.types import Heartbeat
from orchestrator.cli.dns import _read_key
from orchestrator.cli.main import app
from orchestrator.client.environment import Environment
from orchestrator.dns.evidence import LocalEdge, Server
from orchestrator.dns.records import RecordKeeper
from orchestrator.dns.rfc2136 import DnsError, NameServer
from orchestrator.dns.settings import DnsName, Key, as_text, parse_key
from orchestrator.dns.watch import ServerWatch
from orchestrator.notify.events import Event
from orchestrator.notify.jobs import Job, Result
from orchestrator.notify.receivers import Receiver
from orchestrator.notify.sender import run
from orchestrator.site import dns_names
from tests.support.cli.fakes import InstantClock
from tests.support.dns import private_dns
from tests.support.name_server import KEY_FILE, NAME, SECRET, Knot
from tests.support.notify.receivers import HttpReceiver

pytestmark = pytest.mark.servers

A, B, C, FOREIGN = (f"203.0.113.{number}" for number in (1, 2, 3, 99))
KEY = Key(name="bgplb", secret=SECRET)


@pytest.fixture
def knot(tmp_path):
    with Knot(tmp_path) as server:
        yield server


def settings(knot, **fields):
    return DnsName(**{"name": NAME, "server": knot.address, "port": knot.port, "key": KEY} | fields)


class DnsWatcher:
    """The clock, etcd's cache and the webhook of one orchestrator."""

    def __init__(self, folder, knot):
        self.folder, self.knot, self.now_s, self.ids = folder, knot, 0.0, count()
        self.edges, self.agents, self.tunnel_configs, self.reports = {"a": A, "b": B, "c": C}, {}, {}, {}
        self.has_etcd, self.heartbeat, self.events, self.webhook_error = True, Heartbeat.FRESH, [], ""
        self.configure()
        self.restart()

    def configure(self, **fields):
        (self.folder / "dns.yaml").touch(0o600)
        (self.folder / "dns.yaml").write_text(as_text([settings(self.knot, **fields)]))

    def restart(self):
        self.watch = ServerWatch(
            name="b",
            folder=self.folder,
            state_dir=self.folder,
            cache=lambda: self if self.has_etcd else None,
            registered=self.agents.values,
            local_edge=lambda: LocalEdge("b", "bgplb-"),
            receivers=lambda: [Receiver(name="hook", url="http://127.0.0.1/")],
            transport=self.post,
            clock=self,
            new_event=lambda: Event(str(next(self.ids)), "servers", "", "b", "", "", ""),
            host=None,
            direct=None,
        )

    def now(self):
        return self.now_s

    def groups(self):
        return {"g": EdgeGatewaySpec("g", tuple(EdgeSpec(*each, 1) for each in self.edges.items()), ("gw",), 2)}

    def liveness(self, *_):
        return Liveness(self.heartbeat)

    async def post(self, jobs, _timeout_s):
        self.events.append(jobs[0].message["event"])
        yield Result("hook", self.webhook_error)

    async def run(self, seconds=1, lost="", witness="gw"):
        view = EdgeView(tuple(self.edges.keys() - set(lost)), tuple(lost))
        self.reports = {("node", witness): NodeReport("i", True, edges=view)}
        for _ in range(seconds):
            self.now_s += 1
            self.report = await self.watch.report({"wait": True})

    def summaries(self):
        return [event["summary"] for event in self.events]


@pytest.fixture
async def site(tmp_path, knot):
    made = DnsWatcher(tmp_path, knot)
    await made.run(31)
    assert knot.addresses() == {A, B, C} and not made.events
    return made


async def test_a_dead_server_goes_at_once_and_returns_damped_beside_a_foreign_record(site, knot):
    knot.edit(f"set www 30 A {FOREIGN}")
    site.configure(addresses={"a": ["2001:db8::1"], "b": ["2001:db8::2"]})
    await site.run(2)
    everything, site.events = knot.addresses(), []
    await site.run(lost="a")
    assert knot.addresses() == {B, C, FOREIGN, "2001:db8::2"} and site.watch.succeeds("a")
    assert site.events[0]["down_servers"] == [{"name": "a", "group": "g", "addresses": [A, "2001:db8::1"]}]
    await site.run(30)
    assert A not in knot.addresses() and not site.watch.succeeds("a")
    await site.run()
    assert knot.addresses() == everything and len(everything) == 6
    assert site.summaries() == ["down: a; live: b, c", "up: a; live: a, b, c"]


async def test_stale_evidence_and_gateways_of_other_groups_remove_nothing(site, knot):
    await site.run(5, lost="a", witness="other")
    site.heartbeat = Heartbeat.STALE
    await site.run(5, lost="a")
    site.has_etcd, site.heartbeat = False, Heartbeat.FRESH
    await site.run(40, lost="a")
    assert knot.addresses() == {A, B, C} and not site.events


async def test_drift_is_repaired(site, knot):
    for records in ([A], [A, B, C]):
        knot.edit("unset www A", *(f"set www 3600 A {each}" for each in records))
        await site.run(30)
        assert knot.ttls() == {A: 30, B: 30, C: 30}


async def test_a_server_removed_during_a_restart_loses_its_record_once(site, knot):
    del site.edges["c"]
    site.restart()
    await site.run()
    assert knot.addresses() == {A, B} and site.summaries() == ["down: c; live: a, b"]
    knot.edit(f"set www 30 A {C}")
    await site.run(60)
    assert C in knot.addresses()


async def test_a_new_pod_that_removes_a_server_in_its_first_pass_removes_its_record(site, knot):
    (site.folder / "servers.json").unlink()
    site.restart()
    site.watch.learn_servers(site)
    del site.edges["c"]
    await site.run()
    assert knot.addresses() == {A, B} and site.summaries() == ["down: c; live: a, b"]


async def test_a_restore_at_another_address_removes_the_old_record(site, knot):
    assert not dns_names.after_move(site.folder, "vps.example.net")
    for file, text in dns_names.after_move(site.folder, A).items():
        file.write_text(text)
    (site.folder / "servers.json").unlink()
    site.edges = {"a": FOREIGN}
    site.restart()
    await site.run()
    assert knot.addresses() == {FOREIGN, B, C}


async def test_an_endpoints_host_name_is_resolved_and_its_failure_removes_nothing(site, knot):
    with private_dns() as resolver:
        resolver.records = {"c.example.net": [FOREIGN, "127.0.1.1"], knot.address: [knot.address]}
        site.edges["c"] = "c.example.net"
        while FOREIGN not in knot.addresses():
            await site.run()
        del resolver.records["c.example.net"]
        site.restart()
        await site.run(5)
    assert knot.addresses() == {A, B, FOREIGN} and not site.report["warnings"]


async def test_a_failing_update_is_urgent_once_the_records_are_wrong(site, knot):
    knot.stop()
    await site.run(40)
    assert [each.urgent for each in site.watch.warnings()] == [False]
    await site.run(lost="a")
    (warning,) = site.watch.warnings()
    assert warning.urgent and "no name server answers" in warning.detail and site.events
    knot.start()
    await site.run(10, lost="a")
    assert knot.addresses() == {B, C} and not site.watch.warnings()


async def test_a_webhook_is_retried_with_only_the_present_state(site):
    site.webhook_error = "timed out"
    await site.run(4, lost="a")
    assert [event["id"] for event in site.events] == ["0"] * 3 and "timed out" in site.watch.warnings()[0].detail
    await site.run(31)
    site.events, site.webhook_error = [], ""
    await site.run(60)
    assert site.summaries() == ["live: a, b, c"] and not site.watch.warnings()


async def test_the_records_of_an_ip_version_without_exposed_ports_are_removed(knot):
    knot.edit("set www 30 AAAA 2001:db8::1", "set www 30 AAAA 2001:db8::99")
    keeper = RecordKeeper(settings(knot), (), InstantClock())
    up = {"a": Listing(ServerState.UP)}
    keeper.observe([Server("a", "g", A, (A, "2001:db8::1"))], {}, {0: up, 4: up, 6: {}})
    await keeper.reconcile()
    assert knot.addresses() == {A, "2001:db8::99"} and "no port" in keeper.report()["records"][0]["reason"]


async def test_a_given_address_follows_its_server_though_its_ip_version_has_no_port(site, knot, monkeypatch):
    observer = site.watch._machines.observer
    only_ipv4 = tuple(each for each in observer.services("g") if each.version == 4)
    monkeypatch.setattr(observer, "services", lambda _: only_ipv4)
    site.configure(addresses={"a": ["2001:db8::1"], "b": ["2001:db8::2"]})
    await site.run(2)
    assert knot.addresses() == {A, B, C, "2001:db8::1", "2001:db8::2"}
    await site.run(lost="a")
    assert knot.addresses() == {B, C, "2001:db8::2"}


async def test_a_server_counts_as_listed_until_the_webhook_has_taken_its_removal(site):
    for site.webhook_error, listed_in in (("timed out", ("receiver hook",)), ("", ())):
        await site.run(5, lost="a")
        assert site.watch._machines.by_name["a"].record.listed_in == listed_in


def test_only_webhooks_get_server_events():
    document = {"title": "t", "message": "m", "type": "warning", "event": {"kind": "servers"}}
    with HttpReceiver() as web:
        for scheme in ("http", "json", "ntfy"):
            assert not run(Job("post", "r", f"{scheme}://127.0.0.1:{web.port}/topic", document)).error
        assert web.events() == [{"kind": "servers"}] * 2


BIND_KEY = f'key "{KEY.name}" {{ algorithm {KEY.algorithm}; secret "{SECRET}"; }};'


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_key_file_saved_on_windows_is_read(tmp_path, encoding):
    (file := tmp_path / "bgplb.key").write_text(BIND_KEY, encoding=encoding)
    assert _read_key(file) == KEY


@pytest.mark.parametrize("text", [BIND_KEY, f"names: [{SECRET}]", f"{SECRET}: 1", f'names: ["{SECRET}'])
async def test_a_bad_file_keeps_the_last_settings_and_shows_no_key(site, knot, text):
    (site.folder / "dns.yaml").write_text(text)
    await site.run(lost="a")
    assert knot.addresses() == {B, C}
    assert "dns.yaml" in site.watch.warnings()[0].detail and SECRET[:6] not in str(site.report)


async def test_an_orchestrator_says_that_it_lacks_the_settings_of_another(site):
    site.agents["orchestrator", "a"] = AgentRecord("a", "orchestrator", "", "", capabilities=site.watch.capabilities())
    assert not site.watch.warnings()
    site.configure(ttl_s=5)
    await site.run()
    assert "differ from those of a" in site.watch.warnings()[0].detail
    (site.folder / "dns.yaml").unlink()
    await site.run()
    assert "lacks the DNS settings and key of a" in site.watch.warnings()[0].detail


async def test_the_name_by_which_gateways_find_a_server_is_left_alone(site, knot):
    with private_dns():
        site.edges["a"] = NAME
        await site.run(lost="a")
    assert knot.addresses() == {A, B, C} and site.watch.warnings()[0].urgent


async def test_two_racing_updaters_cannot_remove_the_last_record(knot):
    clients = {address: NameServer(settings(knot)) for address in (A, B)}
    for _ in range(10):
        await clients[A].converge(lambda _: {A, B}, set())
        done = await asyncio.gather(*(client.swap({A, B}, set(), {each}) for each, client in clients.items()))
        assert sorted(done) == [False, True] and len(knot.addresses()) == 1


@pytest.mark.parametrize("wildcard", [f"A {FOREIGN}", f"A {A}", "CNAME ns"])
async def test_a_name_below_a_wildcard_gets_its_own_records(knot, wildcard):
    knot.edit(f"set * 30 {wildcard}")
    await NameServer(settings(knot)).converge(lambda present: present | {A}, {A})
    assert knot.addresses() == {A}


@pytest.mark.parametrize(
    "text", [KEY_FILE, f"# hmac-sha256:bgplb:{SECRET}\nkey:\n", f"HMAC-SHA256:bgplb.:{SECRET}\r\n"]
)
def test_key_formats(text):
    assert parse_key(text, "file") == KEY and SECRET not in repr(KEY)


@pytest.fixture
def bgplb(tmp_path, knot, monkeypatch):
    monkeypatch.delenv("BGPLB_CONFIG", raising=False)
    config = f"{{name: a, run_dir: {tmp_path}, etcd: {{endpoints: ['http://127.0.0.1:{knot.port}']}}}}"
    (tmp_path / "orchestrator.yaml").write_text(config)

    def invoke(line, key=KEY_FILE):
        line += f" --server {knot.address} --port {knot.port} --key-file -" * line.startswith("set")
        done = CliRunner().invoke(app, f"dns {line}", input=key, obj=Environment(etc=tmp_path), catch_exceptions=False)
        assert SECRET[4:] not in done.output
        return done

    return invoke


def test_set_notices_a_name_server_that_cannot_save_although_the_records_are_right(bgplb, knot):
    knot.edit(f"set www 30 A {A}")
    assert bgplb(f"set {NAME}").exit_code == 0 and knot.ttls() == {A: 30}
    knot.stop()
    shutil.rmtree(knot.folder / "journal")
    (knot.folder / "journal").symlink_to("missing/journal")
    (knot.folder / "example.net.zone").write_text(f"@ 30 SOA ns admin 9 60 60 600 30\n@ 30 NS ns\nwww 30 A {A}\n")
    knot.start()
    done = bgplb(f"set {NAME}")
    assert done.exit_code and "journal" in done.output


def test_set_show_and_remove(bgplb, tmp_path):
    names = ["WWW.example.net.", "*.example.net", "example.net"]
    assert [bgplb(f"set {name}").exit_code for name in (*names, NAME)] == [0] * 4
    assert len(dns_names.read(tmp_path)) == 3 and (tmp_path / "dns.yaml").stat().st_mode & 0o777 == 0o600
    assert "not running" in bgplb("show -o json").output and bgplb("show").exit_code == 1
    assert [bool(bgplb(f"remove {name}").exit_code) for name in (*names, NAME)] == [False] * 3 + [True]
    assert not (tmp_path / "dns.yaml").exists()


@pytest.mark.parametrize(
    ("arguments", "key", "message"),
    [
        (NAME, KEY_FILE.replace(SECRET[:4], "AAAA"), "rejects the key"),
        (NAME, KEY_FILE.replace("sha256", "md5"), "algorithm: value hidden: must be one of"),
        (NAME, SECRET, "must hold one key"),
        ("mail.example.net", KEY_FILE, "allow"),
        ("www.example.org", KEY_FILE, "zone"),
        ("www.lab.example.net", KEY_FILE, "lab.example.net. is delegated"),
        ("example..net", KEY_FILE, "NAME: value 'example..net': must be"),
        (f"{NAME} --address a=b", KEY_FILE, "--address: value 'b': must be an IPv4"),
        (NAME, KEY_FILE, "alias"),
    ],
)
def test_set_saves_nothing_that_cannot_work(bgplb, knot, tmp_path, arguments, key, message):
    knot.edit("set www 30 CNAME ns", "set lab 30 NS ns.example.org.")
    done = bgplb(f"set {arguments}", key)
    assert done.exit_code and message in done.output and not (tmp_path / "dns.yaml").exists()


@pytest.mark.parametrize(
    ("code", "secret", "message"),
    [
        ("NOTAUTH", "", "allow the key"),  # Knot 3.4's answer to a key that may not change the name
        ("NOERROR", "", "not signed"),
        ("NXRRSET", "", "not signed"),
        ("NOERROR", "AAAA", "BadSignature"),
    ],
)
async def test_an_answer_without_the_keys_signature_counts_only_as_a_refusal(code, secret, message):
    async def answer(reader, writer):
        wire = await reader.readexactly(int.from_bytes(await reader.readexactly(2)))
        response = dns.message.make_response(dns.message.from_wire(wire, dns.tsig.Key(KEY.name, SECRET)))
        response.flags |= dns.flags.AA
        if response.opcode() == dns.opcode.UPDATE:
            response.set_rcode(dns.rcode.from_text(code))
            response.tsig, response.want_tsig_sign = None, False
            if secret:
                response.use_tsig(dns.tsig.Key(KEY.name, secret))
        writer.write(response.to_wire(prepend_length=True))
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        address, port = server.sockets[0].getsockname()
        with pytest.raises(DnsError, match=message):
            await NameServer(DnsName(name=NAME, server=address, port=port, key=KEY)).check()
