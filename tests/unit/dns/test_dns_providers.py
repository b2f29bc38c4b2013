"""Cloudflare's client against a local server, and hooks as real programs. The keepers' time is simulated."""

import asyncio
import ssl
import tempfile
import threading
from pathlib import Path

import psutil
import pytest
import trustme
from bgplb_lab.control import wait_for
from typer.testing import CliRunner

from fsm.health.servers import ServerState
from orchestrator.cli.main import app
from orchestrator.client.environment import Environment
from orchestrator.dns.evidence import Server
from orchestrator.dns.providers import DnsError, cloudflare, hook, hosted
from orchestrator.dns.providers.factory import new_client
from orchestrator.dns.records import RecordKeeper
from orchestrator.dns.settings import MAX_NAMES, DnsName
from orchestrator.site import dns_names
from tests.support.name_server import NAME, SECRET, Knot
from tests.support.notify.cloudflare_api import LIMIT, READ_ONLY_TOKEN, TOKEN, CloudflareApi

pytestmark = pytest.mark.servers

A, B, FOREIGN = (f"203.0.113.{number}" for number in (1, 2, 99))
SERVERS = [Server("a", "g", A, (A,)), Server("b", "g", B, (B,))]
SETTINGS = DnsName(name=NAME, provider="cloudflare", token=TOKEN)
HOOKED = DnsName(name=NAME, hook="files", token=TOKEN)
HOOK = f"""#!/bin/sh -e
[ "$(cat)" = {TOKEN} ]
cd "$(dirname "$0")/zone"
echo "$(id -un) $* $(env | xargs)" >> log
mkdir -p "$2"; cd "$2"
case $1 in
list) for each in $(ls); do echo "$each 600"; done;;
add) touch "$4";;
delete) rm "$4";;
esac
"""


class Time:
    now_s = 0.0

    def now(self):
        return self.now_s

    async def run(self, keepers, after_s=1, servers=SERVERS, **states):
        self.now_s += after_s
        states = {each.name: ServerState(states.get(each.name, "up")) for each in servers}
        await asyncio.gather(*(each.reconcile() for each in keepers if each.observe(servers, states)))


@pytest.fixture
def time():
    return Time()


@pytest.fixture(autouse=True)
def api(monkeypatch, time):
    with CloudflareApi(now=time.now) as server:
        monkeypatch.setattr(cloudflare, "API", server.url)
        monkeypatch.setattr(hosted, "ACCOUNTS", {})
        yield server


@pytest.fixture
def keeper(time):
    return RecordKeeper(SETTINGS, (), time)


@pytest.fixture
def bgplb(tmp_path, api, monkeypatch):
    monkeypatch.delenv("BGPLB_CONFIG", raising=False)
    config = f"{{name: a, run_dir: {tmp_path}, etcd: {{endpoints: ['http://127.0.0.1:{api.port}']}}}}"
    (tmp_path / "orchestrator.yaml").write_text(config)

    def invoke(line, token=f"{TOKEN}\r\n"):
        line += " --key-file -" * line.startswith("set")
        done = CliRunner().invoke(
            app, f"dns {line}", input=token, obj=Environment(etc=tmp_path), catch_exceptions=False
        )
        assert TOKEN[:12] not in done.output
        return done

    return invoke


async def test_only_our_records_change_on_any_page_and_additions_come_first(api, keeper, time):
    foreign = [api.put(f"text {number}", type="TXT") for number in range(120)]
    foreign += [api.put(FOREIGN, comment="mine", ttl=120), api.put(A, name="mail.example.net")]
    api.put(A)
    await time.run([keeper], a="down")
    assert api.history == [{A, B, FOREIGN}, {B, FOREIGN}]
    assert all(api.records[each["id"]] == each for each in foreign) and not keeper.report()["error"]


async def test_duplicates_and_other_spellings_are_one_address(api, time):
    for content in (A, A, B, B, "2001:DB8:0::1", "2001:db8::0002"):
        api.put(content, ttl=1, comment="by hand")
    await new_client(SETTINGS, time).converge(lambda _: {B, "2001:db8::2"}, {A, B, "2001:db8::1", "2001:db8::2"})
    left = [(each["content"], each["ttl"], each["comment"]) for each in api.records.values()]
    assert left == [(B, 60, "by hand"), ("2001:db8::0002", 60, "by hand")]


async def test_a_proxied_name_stays_proxied(api, keeper, time):
    api.put(A, proxied=True, ttl=1)
    await time.run([keeper], a="down")
    await time.run([keeper], 30, a="down")
    assert [(each["content"], each["proxied"]) for each in api.records.values()] == [(B, True)]
    assert len(api.history) == 2 and keeper.ttl_s == 300


async def test_a_longer_ttl_counts_until_resolvers_have_dropped_it(api, keeper, time):
    assert keeper.ttl_s == 60
    api.put(A, ttl=3600)
    for after_s, ttl_s in ((0, 3600), (30, 3600), (3500, 3600), (100, 60)):
        await time.run([keeper], after_s, a="down")
        assert keeper.ttl_s == ttl_s


@pytest.mark.slow
async def test_the_ttl_of_a_record_removed_by_rfc_2136_counts_too(tmp_path, time):
    with Knot(tmp_path) as knot:
        knot.edit(f"set www 900 A {A}")
        settings = DnsName(name=NAME, server=knot.address, port=knot.port, key={"name": "bgplb", "secret": SECRET})
        keeper = RecordKeeper(settings, (), time)
        await time.run([keeper], a="down")
        assert knot.ttls() == {B: 30} and keeper.ttl_s == 900


async def test_servers_that_disagree_never_empty_the_name(api, time):
    api.put(A)
    api.put(B)
    both_have_read = threading.Barrier(2, lambda: setattr(api, "before_batch", lambda: None))
    api.before_batch = lambda: both_have_read.wait(30)
    work = (new_client(SETTINGS, time).converge(lambda _, own=own: {own}, {A, B}) for own in (A, B))
    await asyncio.gather(*work, return_exceptions=True)
    assert api.history and all(api.history)


async def test_neither_a_lost_race_nor_a_lost_answer_is_an_error(api, keeper, time):
    surprises = [lambda: api.put(A), lambda: setattr(api, "override", (502, "<html>"))]
    api.before_batch = lambda: surprises.pop(0)()
    await time.run([keeper])
    assert len(api.records) == 2 and not surprises and not keeper.report()["error"]


async def test_a_record_that_another_server_added_since_the_last_read_goes_at_once(api, keeper, time):
    await time.run([keeper], a="settling")
    api.put(A)
    await time.run([keeper], a="down")
    assert api.addresses() == {B}


async def test_a_flapping_home_line_costs_no_request(api, keeper, time):
    await time.run([keeper])
    api.requests.clear()
    for state in ("unknown", "settling", "up") * 5:
        await time.run([keeper], a=state, b=state)
    assert not api.requests


async def test_retry_after_silences_all_names(api, keeper, time):
    other = RecordKeeper(SETTINGS.model_copy(update={"name": "example.net"}), (), time)
    await time.run([keeper, other])
    api.requests.clear()
    api.blocked_until_s = time.now() + 100
    await time.run([keeper], a="down")
    for _ in range(9):
        await time.run([keeper, other], 10, a="down")
    assert len(api.requests) == 1 and keeper.warning().urgent and "rate limit" in other.warning().detail
    await time.run([keeper, other], 10, a="down")
    assert api.addresses() == api.addresses("example.net") == {B} and not keeper.warning()


@pytest.mark.slow
async def test_the_largest_site_stays_within_the_rate_limit(api, time):
    servers = [Server(x, "g", "", (f"203.0.113.{n}", f"2001:db8::{n}")) for n, x in enumerate("abcdefg", 1)]
    names = [SETTINGS.model_copy(update={"name": f"w{number}.example.net"}) for number in range(MAX_NAMES)]
    keepers = []
    for _ in servers:
        hosted.ACCOUNTS.clear()  # each server is a process
        keepers += [RecordKeeper(each, (), time) for each in names]
        await time.run(keepers, 0, servers)

    async def play(what, seconds, records, **states):
        used = []
        for _ in range(seconds // 10):
            await time.run(keepers, 10, servers, **states)
            assert len(api.records) == MAX_NAMES * records
            used.append(api.used())
        print(f"{what}: up to {max(used)} requests in five minutes")
        return max(used)

    await play("start", 300, 14)
    assert await play("idle", 370, 14) < LIMIT / 5
    await play("failover", 10, 12, a="down")
    await play("settling", 30, 12, a="settling")
    assert await play("return", 300, 14) < LIMIT * 0.8
    api.may_write = False
    assert await play("refused failover", 400, 14, a="down") < LIMIT


@pytest.mark.parametrize("answer", [(200, "<html>"), (200, '{"success": true}'), (302, ""), (500, TOKEN), (429, "")])
async def test_a_bad_answer_is_not_an_empty_name(api, keeper, time, answer):
    await time.run([keeper])
    api.override = answer
    await time.run([keeper], a="down")
    assert api.history == [{A, B}] and TOKEN not in keeper.report()["error"]


def test_the_token_goes_only_to_a_trusted_server(bgplb, monkeypatch, tmp_path):
    ca, tls = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    ca.issue_cert("127.0.0.1").configure_cert(tls)
    ca.cert_pem.write_to_path(tmp_path / "ca.pem")
    command = f"set {NAME} --provider cloudflare"
    with CloudflareApi(tls) as api:
        monkeypatch.setattr(cloudflare, "API", api.url)
        assert "not trusted" in bgplb(command).output and not api.requests
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
        assert bgplb(command).exit_code == 0 and dns_names.read(tmp_path) == (SETTINGS,)


def test_an_international_zone_is_found_on_a_later_page(api, bgplb, tmp_path):
    api.zones[0]["name"] = "bücher.example"
    api.zones[:0] = [{"id": str(n), "name": f"z{n}.example", "status": "active"} for n in range(60)]
    assert bgplb("set *.Bücher.example. --provider cloudflare --serves 80,443").exit_code == 0
    (saved,) = dns_names.read(tmp_path)
    assert (saved.name, saved.ports) == ("*.xn--bcher-kva.example", ("443/tcp", "80/tcp"))


@pytest.mark.parametrize(
    ("arguments", "token", "message"),
    [
        (f"{NAME} --provider cloudflare", "other", "rejects the token"),
        (f"{NAME} --provider cloudflare", READ_ONLY_TOKEN, "may edit"),
        (f"{NAME} --provider cloudflare", f"token = {TOKEN}", "--key-file: value hidden: must be an API token"),
        ("alias.example.net --provider cloudflare", TOKEN, "alias (CNAME)"),
        ("www.lab.example.net --provider cloudflare", TOKEN, "lab.example.net is delegated"),
        ("www.example.org --provider cloudflare", TOKEN, "example.org is not active"),
        ("www.example.com --provider cloudflare", TOKEN, "no zone"),
        (f"{NAME} --provider route53", TOKEN, "other providers need a hook"),
        (f"{NAME} --provider cloudflare --serves https", TOKEN, "--serves: value 'https': must be"),
        (f"{NAME} --provider cloudflare --hook a", TOKEN, "Give one of"),
        (f"{NAME} --hook ../files", TOKEN, "without a path"),
        (f"{NAME} --server 127.0.0.1:5353", "hmac-sha256:a:AAAA", "give its port with --port"),
    ],
)
def test_set_saves_nothing_that_cannot_work(api, bgplb, tmp_path, arguments, token, message):
    api.put(NAME, name="alias.example.net", type="CNAME")
    api.put("ns.example.org", name="lab.example.net", type="NS")
    api.zones.append({"id": "1", "name": "example.org", "status": "pending"})
    done = bgplb(f"set {arguments}", token)
    assert done.exit_code and message in done.output and not (tmp_path / "dns.yaml").exists()


def test_set_and_remove_keep_and_report_what_a_later_version_added(bgplb, tmp_path):
    file = tmp_path / "dns.yaml"
    file.write_text(f"{{schema: 1, views: [a], names: [{{name: {NAME}, hook: a, login: {TOKEN}}}]}}")
    for line in (f"set {NAME} --provider cloudflare", "set example.net --provider cloudflare", "remove example.net"):
        assert bgplb(line).exit_code == 0
        assert all(each in file.read_text() for each in ("schema: 1", "views:\n- a", f"login: {TOKEN}"))
    for line in ("show", "show -o json"):
        assert all(f"ignored: {field}" in bgplb(line).output for field in ("views", "login"))
    file.write_text("schema: 2")
    assert "upgrade" in bgplb(f"set {NAME} --provider cloudflare").output and file.read_text() == "schema: 2"


@pytest.fixture
def program(monkeypatch):
    """A hook that keeps each record as a file, beginning with A and B."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "zone" / NAME).mkdir(parents=True)
        for address in (A, B):
            (folder / "zone" / NAME / address).touch()
        (folder / "files").write_text(HOOK)
        for path, mode in ((".", 0o755), ("files", 0o755), ("zone", 0o777), (f"zone/{NAME}", 0o777)):
            (folder / path).chmod(mode)
        monkeypatch.setattr(hook, "FOLDER", folder)
        monkeypatch.setattr(hook, "UNIT_USER", "nobody")
        yield folder / "files"


def stored(program):
    return {each.name for each in program.parent.glob("zone/*/*")}


@pytest.mark.root
@pytest.mark.slow
async def test_a_hook_has_no_privileges_and_gets_the_token_only_as_input(program, time):
    (program.parent / "zone" / NAME / "2001:DB8:0::1").touch()
    keeper = RecordKeeper(HOOKED, ["2001:db8::1"], time)
    await time.run([keeper], a="down")
    assert stored(program) == {B} and keeper.ttl_s == 600
    log = (program.parent / "zone/log").read_text()
    assert f"nobody delete {NAME} A {A} 600" in log and TOKEN not in log and "PYTEST" not in log


@pytest.mark.root
@pytest.mark.slow
async def test_a_record_that_another_server_deletes_at_the_same_moment_is_restored(program, time):
    program.write_text(HOOK.replace('rm "$4"', f'rm "$4" {B}'))
    await time.run([RecordKeeper(HOOKED, (), time)], a="down")
    assert stored(program) == {B}


@pytest.mark.root
@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("", "", "now follows"),
        ("add)", "add) rm -f ./*;", "'add' must add one"),
        ('rm "$4"', "rm -f ./*", "'delete' must delete one"),
        ('cd "$2"', f"cd {NAME}", "must be unused"),
        ("add)", f"add) echo {TOKEN} >&2; exit 3;", "ended with code 3"),
        ("list)", f"list) echo {TOKEN};", "line 1 of the hook's list"),
        ("list)", "list) seq 1000000;", "prints more than"),
        ("list)", "list) exit 75;", "rate limit"),
        ("#!/bin/sh -e", "", "Exec format error"),
    ],
)
@pytest.mark.slow
def test_set_tries_a_hook_and_leaves_no_trace(program, bgplb, tmp_path, old, new, message):
    program.write_text(HOOK.replace(old, new))
    assert message in bgplb(f"set {NAME} --hook files").output
    assert stored(program) == {A, B} and (tmp_path / "dns.yaml").exists() == (not old)


@pytest.mark.root
@pytest.mark.parametrize("path", [".", "files"])
def test_a_hook_that_others_could_replace_is_not_run(program, bgplb, path):
    (program.parent / path).chmod(0o775)
    assert "must belong to root" in bgplb(f"set {NAME} --hook files").output
    assert not (program.parent / "zone/log").exists()


@pytest.mark.root
@pytest.mark.slow
async def test_a_hook_that_hangs_is_ended_with_its_children(program, time, monkeypatch):
    monkeypatch.setattr(hook, "TIMEOUT_S", 3)
    program.write_text(HOOK.replace("list)", "list) sleep 100 & echo $! > ../child; wait;"))
    with pytest.raises(DnsError, match="did not end within 3 s"):
        await new_client(HOOKED, time).read()
    child = int((program.parent / "zone/child").read_text())

    def has_ended():
        return all(x.pid != child or x.info["status"] == "zombie" for x in psutil.process_iter(["status"])) or None

    wait_for("the child to end", has_ended, 20)
