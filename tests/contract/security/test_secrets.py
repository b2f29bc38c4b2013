"""Canary secrets appear in no output of any command or daemon, including their errors."""

import base64
import signal
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from bgplb_lab import standard

from tests.support.daemons.box import BGPLB, PYTHON, REPOSITORY, Box, Daemon, need
from tests.support.daemons.saved_state import write_saved_state
from tests.support.etcd.guarded import PRINCIPAL_FLAGS, Login, SecuredEtcd
from tests.support.every_command import NON_LAB_COMMANDS
from tests.support.name_server import KEY_FILE, NAME, SECRET, Knot

pytestmark = [pytest.mark.slow, pytest.mark.root]


RAW_MARKER = "marker of a private key"
RAW_KEY = RAW_MARKER.encode().ljust(32, b"\x07")
"""The search omits the padding, because formats such as JSON encode it in different ways."""
WIREGUARD_KEY = base64.b64encode(RAW_KEY).decode()
HALF_KEY = WIREGUARD_KEY[:30]
TYPED = "marker-typed-where-it-does-not-belong"
AGENTS = ("edge-agent", "node-agent")
DAEMONS = ("orchestrator", *AGENTS)
COMMANDS: dict[str, tuple[str, ...]] = {
    "apply": (
        "-f {services} --dry-run --manifests {manifests} {cli}",
        "-f {services} --wait 0 -o json --manifests {manifests} {cli}",
        "-f {dns_key} --manifests {manifests} {cli}",
    ),
    "export": ("--manifests {manifests} {cli}",),
    "claim list": ("{cli}", "-o json {cli}"),
    "claim release": ("Service/shops/shop {why} {cli}",),
    "cluster detach": ("--kubeconfig {orchestrator}",),
    "cluster hand-back": ("public --kubeconfig {orchestrator}",),
    "cluster take-over": ("--kubeconfig {orchestrator}", "public --kubeconfig {orchestrator}"),
    "config check": tuple(f"{role} {{{role}}}" for role in DAEMONS),
    "config example": (*DAEMONS, "cli"),
    "dns set": ("{dns_name} --server 127.0.0.1 --key-file {dns_key} --config {orchestrator}",),
    "dns show": ("--config {orchestrator}", "-o json --config {orchestrator}"),
    "doctor": ("", "-o json", "--all --bundle {bundle}"),
    "egress forget": ("node-1 {why} {cli}",),
    "egress lookup": ("192.0.2.200 40312 --at 2026-03-01T14:05:09Z",),
    "egress reassign": ("team/web --to egress-1 {why} {cli}",),
    "egress status": ("{cli}", "-o json {cli}"),
    "etcd bootstrap-auth": ("--edge edge-3 {cli}", "--edge edge-3 {root}"),
    "etcd prepare": ("",),
    "fsm dump": tuple(f"-o {form} --history 5 {{cli}}" for form in ("table", "yaml", "json", "mermaid", "dot")),
    "fsm table": ("",),
    "gateway drain": ("gw-a --no-wait {why} {cli}",),
    "gateway backup": ("gw-a --no-backup --manifests {manifests}",),
    "gateway undrain": ("gw-a {why} {cli}",),
    "expose add": ("443/tcp --to 192.168.1.20 --dry-run --manifests {manifests} {cli}",),
    "expose confirm": ("192.168.1.20 00:00:5e:00:53:02 {cli}",),
    "expose list": ("--manifests {manifests} {cli}",),
    "expose outbound": ("192.168.1.20 --dry-run --manifests {manifests} {cli}",),
    "expose range": ("--manifests {manifests} {cli}",),
    "expose routes": ("192.168.1.20 --manifests {manifests}",),
    "expose remove": ("443/tcp --manifests {manifests} {cli}",),
    "clients": ("{cli}", "-o json {cli}"),
    "history": ("{cli}", "-o json {cli}"),
    "history check": ("--live {cli}",),
    "history explain": ("{cli}",),
    "completion": ("bash",),
    "leader handover": ("{why} {cli}",),
    "remote files": ("",),
    "remote run": ("-- status {cli}",),
    "manifests apply": ("{manifests} {cli}",),
    "manifests check": ("{manifests}",),
    "notify add": ("--heartbeat --interval 86400 http://127.0.0.1:1/ --config {orchestrator}",),
    "notify list": ("--config {orchestrator}",),
    "notify test": ("--config {orchestrator}",),
    "problem list": ("{cli}", "-o json {cli}"),
    "problem ack": ("gw-b --for 1m {why} --config {orchestrator}",),
    "problem unack": ("gw-b --config {orchestrator}",),
    "notify mute": ("1m --config {orchestrator}",),
    "notify unmute": ("--config {orchestrator}",),
    "notify remove": ("heartbeat --config {orchestrator}",),
    "page off": ("--config {orchestrator}",),
    "page on": ("--config {orchestrator}",),
    "pki init": ("{pki}",),
    "pki issue": ("--edge edge-1 {pki}",),
    "pki renew": ("--within 1000 {pki}",),
    "pki status": ("{pki}", "-o json {pki}"),
    **{f"pool {verb}": ("{pool} {why} {cli}",) for verb in ("accept", "drain", "hold", "release")},
    "pool addresses": ("{pool}",),
    "pool move": ("{pool} --to gw-b {why} {cli}",),
    **{f"server {verb}": ("edge-1 {why} {cli}",) for verb in ("accept", "drain", "undrain")},
    "site apply": ("{site}",),
    "site join": ("{machine}",),
    "status": ("{cli}", "-o json {cli}"),
    "store accept": ("{cli}", "{root}"),
    "store init": ("{cli}", "{root}"),
    "version": ("",),
    "dns remove": ("{dns_name} --config {orchestrator}",),  # last, so that the others run beside its key
}
"""Each command's arguments, as the operator ({cli}) or as root; some are refused, and say why."""
SITE = """\
orchestrators: [{name: orch-1, address: 192.0.2.1}]
edges: [edge-1]
gateways: [{name: gw-a, address: 192.0.2.2}, {name: gw-b, address: 192.0.2.3}]
manifests: ../manifests
"""
"""No test host has such an address, so a join is rejected after its bundle has been read."""
ENROLMENT = ("etcd enroller", "node-agent enrol", "cluster enroller", "cluster remove")
"""They need a cluster, so test_enrolment.py and test_install.py in tests/contract/kubernetes search their output."""
IN_PODS = tuple(
    f"node-agent pod {verb}" for verb in ("run", "bird", "purge", "stop-all", "await-purge", "outbound", "prepare")
)
"""`test_pod.py` and `test_pod_prepare.py` search the output of `run`, `purge` and `prepare`; the rest read no key."""
FIREWALL = ("firewall close", "firewall open", "firewall reload", "firewall routing", "firewall watch", "watchdog")
"""They read no key, and no file but the list of added rules, the agent's configuration, or /proc and etcd.env."""
HOST_SETUP = (
    "init",
    "join",
    "container",
    "backup",
    "restore",
    *("recovery key", "recovery save", "recovery revoke"),
    "renew",
    "reset",
    "gateway remove",
    "site serve",
    "token create",
    "token list",
    "token revoke",
)
"""They change their host, so tests on whole hosts, such as `test_init_join.py`, search their output."""
SERVERS = ("etcd recover", "server follow", "server list", "server remove", "site sync", "upgrade")
"""They need several servers or the packages, so `test_three_servers.py` searches their output."""
WRONG_USAGE = 2
METRICS = "import sys, urllib.request as u; print(u.urlopen(sys.argv[1]).read().decode())"


class RecordedSite:
    """A secured etcd and all daemons of a site, by role. `outputs` collects their output by source.

    The gateway has its own host, and everything else shares another.
    """

    def __init__(self, box: Box, gateway: Box, folder: Path, login: Login) -> None:
        self.box, self.gateway, self.outputs = box, gateway, dict[str, str]()
        self.daemons: dict[str, Daemon] = {}
        self.files: dict[str, Path] = {}
        """Each daemon's configuration."""
        box.wire(gateway, "10.99.0.1/24", "10.99.0.2/24")
        store_folder = folder / "store"
        store_folder.mkdir()
        # etcd hashes every password that it receives. The strength of that hash is not under test.
        quick = ("--bcrypt-cost=4",)
        self.store = SecuredEtcd(store_folder, login, inside=tuple(box._inside(())), host="10.99.0.1", more_flags=quick)
        self.store.cluster.start_all()
        self._files = 0

    def secrets(self) -> dict[str, str]:
        """Everything that must not be seen, by name: as text, as hexadecimal, and line by line of a PEM file."""
        found = {
            "typed": TYPED,
            "wireguard": HALF_KEY,
            "wireguard, hex": RAW_KEY.hex(),
            "raw": RAW_MARKER,
            "TSIG key": SECRET,
        }
        found |= {f"password of {user}": word for user, word in self.store.passwords.items()}
        for path in sorted((*self.store.folder.glob("*.key"), *self.box.folder.glob("site/pki/*.key"))):
            lines = [line for line in path.read_text().splitlines() if not line.startswith("---")]
            found |= {f"{path.name}, line {number}": line for number, line in enumerate(lines) if len(line) > 20}
        return found

    def settings(self, role: str, user: str, **fields: Any) -> dict[str, Any]:
        name = user.removeprefix("bgplb-").partition("-")[2]
        ports = {"orchestrator": 9177, "edge-agent": 9178, "node-agent": 9179}
        found: dict[str, Any] = {
            "name": name,
            "etcd": self.store.section(user),
            "state_dir": str(self.box.folder / f"state-{role}"),
            "run_dir": f"/run/{role}",
            "http": {"listen": f"127.0.0.1:{ports[role]}", **({"page": True} if role == "orchestrator" else {})},
            "log": {"level": "debug"},
            **fields,
        }
        if role == "node-agent":
            found["lan"] = {"address": "10.10.0.11"}
        if role != "orchestrator":
            found["wireguard"] = fields.get("wireguard", {"private_key_file": str(self.box.folder / "wireguard.key")})
        return found

    def write(self, settings: dict[str, Any]) -> Path:
        self._files += 1
        path = self.box.folder / f"scene-{self._files}.yaml"
        path.write_text(yaml.safe_dump(settings))
        return path

    def record(self, what: str, text: str) -> None:
        """Add a text to the recorded output of its source."""
        self.outputs[what] = self.outputs.get(what, "") + text

    def run(self, what: str, *command: str) -> int:
        """Run a command and record its output."""
        done = self.box.run(*BGPLB, *command, check=False)
        self.record(what, done.stdout + done.stderr)
        return done.returncode

    def start(self, role: str) -> None:
        """Start a daemon on its machine, and wait until the store knows it."""
        machine = self.gateway if role == "node-agent" else self.box
        daemon = self.daemons[role] = machine.bgplb(role, self.files[role])
        self.box.wait(lambda: daemon.events("registered"), f"registration: {daemon.log.read_text()}")


@pytest.fixture(params=[pytest.param("password", marks=pytest.mark.chaos), "certificate"])
def deployment(request: pytest.FixtureRequest, box: Box, other: Box, tmp_path: Path) -> Iterator[RecordedSite]:
    need("etcd", "wireguard-go", "bird")
    made = RecordedSite(box, other, tmp_path, request.param)
    key = box.folder / "wireguard.key"
    key.write_text(WIREGUARD_KEY + "\n")
    key.chmod(0o600)
    yield made
    made.store.cluster.close()


def start_site(deployment: RecordedSite) -> None:
    """Create the etcd users and roles, and start all daemons."""
    box = deployment.box
    deployment.outputs["bootstrap"] = deployment.store.bootstrap(*PRINCIPAL_FLAGS, "--enable")
    manifests = box.folder / "manifests"
    manifests.mkdir()
    for name, text in standard.topology().manifests.items():
        (manifests / name).write_text(text)
    orchestrator = deployment.settings("orchestrator", "bgplb-orchestrator-orch-1", manifests=str(manifests))
    deployment.files["orchestrator"] = deployment.write(orchestrator)
    deployment.start("orchestrator")
    for role, user in (("edge-agent", "bgplb-edge-edge-1"), ("node-agent", "bgplb-node-gw-a")):
        write_saved_state(box, role)
        deployment.files[role] = deployment.write(deployment.settings(role, user))
        deployment.start(role)
    box.start("bird", "-f", "-c", "/run/edge-agent/bird/bird.conf", "-s", "/run/edge-agent/bird.ctl", name="bird")
    box.wait(lambda: "bgplb-g0" in box.links() and "bgplb-e0" in deployment.gateway.links(), "the tunnels")


def collect_outputs(deployment: RecordedSite) -> None:
    """The commands' output, sockets, metrics, process lists, and all that the store holds."""
    box = deployment.box
    cli = str(deployment.write({"etcd": deployment.store.section("bgplb-operator-alice")}))
    root = str(deployment.write({"etcd": deployment.store.section("root")}))
    assert deployment.run("status", "status", "-o", "json", "--config", cli) in (0, 1), deployment.outputs["status"]
    assert deployment.run("dump", "fsm", "dump", "-o", "json", "--history", "5", "--config", cli) == 0
    deployment.run("drain", "gateway", "drain", "gw-a", "--no-wait", "--reason", "a test", "--config", cli)
    assert deployment.run("socket", "fsm", "dump", "-o", "json", "--socket", "/run/orchestrator/orch-1.sock") == 0
    deployment.run("bootstrap again", "etcd", "bootstrap-auth", "--edge", "edge-3", "--config", root)
    for port in (9177, 9178, 9179):
        machine = deployment.gateway if port == 9179 else box
        output = machine.run(PYTHON, "-c", METRICS, f"http://127.0.0.1:{port}/metrics").stdout
        deployment.record(f"metrics of {port}", output)
    page = box.run(PYTHON, "-c", METRICS, "http://127.0.0.1:9177/status.json").stdout
    assert '"verdict"' in page
    deployment.record("live page", page)
    processes = 0
    networks = {box.network, deployment.gateway.network}
    for process in Path("/proc").iterdir():
        try:
            if process.name.isdigit() and (process / "ns" / "net").readlink() in networks:
                for file in ("cmdline", "environ", "comm"):
                    deployment.record(f"{process.name} {file}", (process / file).read_text(errors="replace"))
                processes += 1
        except OSError:
            continue  # it ended meanwhile
    assert processes >= 6
    stored = box.run(PYTHON, "-c", DUMP, root).stdout
    deployment.record("store", stored)
    assert "observed/edge/edge-1/base" in stored


DUMP = """
import asyncio, sys
from pathlib import Path
from orchestrator.config.cli import CliConfig
from orchestrator.config.files import load
from orchestrator.store.connect import open_store
from orchestrator.process.clock import BootClock
async def main():
    store = open_store(load(Path(sys.argv[1]), CliConfig).etcd, BootClock())
    for kv in (await store.list("/")).items:
        print(kv.key, kv.value.decode(errors="replace"))
    await store.close()
asyncio.run(main())
"""


def every_command(deployment: RecordedSite) -> None:
    """All of COMMANDS, one after the other."""
    site = deployment.box.folder / "site"
    site.mkdir()
    (site / "site.yaml").write_text(SITE)
    (site / "tsig.key").write_text(KEY_FILE)
    (site / "services.yaml").write_text("services: [{ports: 8443/tcp, to: gateway}]")
    result = {
        "services": str(site / "services.yaml"),
        "dns_name": NAME,
        "dns_key": str(site / "tsig.key"),
        "cli": f"--config {deployment.write({'etcd': deployment.store.section('bgplb-operator-alice')})}",
        "root": f"--config {deployment.write({'etcd': deployment.store.section('root')})}",
        "pki": f"--folder {deployment.box.folder}/pki",
        "manifests": str(deployment.box.folder / "manifests"),
        "site": str(site / "site.yaml"),
        "machine": str(site / "machines" / "gw-a.yaml"),
        "bundle": str(deployment.box.folder / "case.tar.gz"),
        "pool": standard.topology().pool,
        "why": "--reason test",
        **{role: str(file) for role, file in deployment.files.items()},
    }
    for name, lines in COMMANDS.items():
        for line in lines:
            code = deployment.run(f"{name} {line}", *name.split(), *line.format(**result).split())
            assert code != WRONG_USAGE, deployment.outputs[f"{name} {line}"]
    assert NAME in deployment.outputs["dns show --config {orchestrator}"]
    assert "gw-a.yaml is for gw-a" in deployment.outputs["site join {machine}"]
    with tarfile.open(result["bundle"]) as tar:
        for member in tar:
            content = tar.extractfile(member)
            assert content is not None
            deployment.record(member.name, content.read().decode())


def inject_faults(deployment: RecordedSite) -> None:
    """Kill, crash and terminate daemons; stop and restart the store, invalidating a login in between."""
    box = deployment.box
    for role, number in (
        ("node-agent", signal.SIGKILL),
        ("edge-agent", signal.SIGABRT),
        ("orchestrator", signal.SIGTERM),
    ):
        deployment.daemons[role].terminate(20.0, number)
        deployment.start(role)
    assert not [path for folder in (box.folder, REPOSITORY) for path in folder.glob("core*")]
    secret = Path(
        str(
            deployment.store.section("bgplb-edge-edge-1").get("key")
            or f"{deployment.store.folder}/passwords/bgplb-edge-edge-1"
        )
    )
    secret.chmod(0o640)
    deployment.store.cluster.kill(0)
    box.wait(lambda: "others may read" in deployment.daemons["edge-agent"].log.read_text(), "the edge's complaint", 30)
    deployment.store.cluster.start(0)
    secret.chmod(0o600)
    sequence = "heartbeats/edge/edge-1"
    root = str(deployment.write({"etcd": deployment.store.section("root")}))
    box.wait(lambda: sequence in box.run(PYTHON, "-c", DUMP, root, check=False).stdout, "the edge to be back", 30)


def clean_up(deployment: RecordedSite) -> None:
    """Run the agents' commands that change their host, including calls that are rejected."""

    def run(what: str, role: str, verb: str) -> None:
        code = deployment.run(what, role, "--config", str(deployment.files[role]), verb)
        assert code != WRONG_USAGE, deployment.outputs[what]

    run("isolation", "node-agent", "isolate")
    for role in AGENTS:
        run(f"cleanup beside a running {role}", role, "cleanup")
        deployment.daemons[role].terminate(20.0)
        run(f"cleanup of the {role}", role, "cleanup")


def provoke_secret_errors(deployment: RecordedSite) -> None:
    """Every secret where it is refused: readable by others, damaged, wrong, typed into the wrong place."""
    folder = deployment.box.folder
    user = "bgplb-edge-edge-2"
    fit = deployment.settings(
        "edge-agent", user, state_dir=str(folder / "wrong"), run_dir="/run/wrong", http={"listen": None}
    )

    def fails(what: str, code: int, **changed: Any) -> None:
        settings = {**fit, **changed}
        found = deployment.run(what, "edge-agent", "--config", str(deployment.write(settings)))
        assert found == code, deployment.outputs[what]
        assert "Traceback" not in deployment.outputs[what], deployment.outputs[what]

    def file(name: str, text: str, mode: int = 0o600) -> str:
        path = folder / name
        path.write_text(text)
        path.chmod(mode)
        return str(path)

    fails("private key readable", 3, wireguard={"private_key_file": file("open.key", WIREGUARD_KEY, 0o644)})
    fails("private key damaged", 3, wireguard={"private_key_file": file("half.key", HALF_KEY)})
    fails("private key with more", 3, wireguard={"private_key_file": file("more.key", WIREGUARD_KEY + TYPED)})
    fails("typed as a field", 3, etcd={**fit["etcd"], "password": TYPED})
    fails("typed as a path", 3, wireguard={"private_key_file": TYPED})
    certificate = deployment.store.login == "certificate"
    secret = "key" if certificate else "password_file"
    content = Path(str(fit["etcd"][secret])).read_text()
    fails("secret readable", 3, etcd={**fit["etcd"], secret: file("open.secret", content, 0o640)})
    fails("secret absent", 3, etcd={**fit["etcd"], secret: str(folder / "absent")})
    if certificate:
        fails("tls key damaged", 3, etcd={**fit["etcd"], "key": file("half.pem", content[: len(content) // 2])})
        other = (deployment.store.folder / "bgplb-node-gw-b.key").read_text()
        fails("tls key of another", 3, etcd={**fit["etcd"], "key": file("other.pem", other)})
    else:
        wrong = deployment.write({**fit, "etcd": {**fit["etcd"], "password_file": file("wrong.secret", TYPED + "\n")}})
        agent = deployment.box.start(*BGPLB, "edge-agent", "--config", str(wrong), name="wrong-password")
        # It keeps its last desired state, and reports why it gets no updates.
        deployment.box.wait(lambda: "log-in of 'bgplb-edge-edge-2'" in agent.log.read_text(), "the refusal")
        agent.terminate()
        fails("no password", 3, etcd={**fit["etcd"], "password_file": file("empty.secret", "\n")})


def assert_no_leak(deployment: RecordedSite) -> None:
    """Assert that no recorded output contains a secret."""
    for log in sorted([*deployment.box.folder.glob("*.log"), *deployment.store.cluster.folder.glob("*.log")]):
        deployment.record(log.name, log.read_text(errors="replace"))
    assert len(deployment.secrets()) >= 8
    found = {
        f"{name} in {source}"
        for source, text in deployment.outputs.items()
        for name, secret in deployment.secrets().items()
        if secret in text
    }
    assert found == set()


def test_daemons_leak_no_secret_at_work_or_on_errors(deployment: RecordedSite) -> None:
    start_site(deployment)
    collect_outputs(deployment)
    deployment.daemons["edge-agent"].terminate()  # two agents can't share a machine
    provoke_secret_errors(deployment)
    assert_no_leak(deployment)


@pytest.mark.quick
def test_secret_leak_tests_cover_every_command() -> None:
    """Add a new command to COMMANDS. `tests/e2e/secure_a_site/test_secrets.py` covers the lab's commands."""
    cleanups = ("node-agent isolate", *(f"{role} cleanup" for role in AGENTS))
    assert {*COMMANDS, *ENROLMENT, *IN_PODS, *FIREWALL, *HOST_SETUP, *SERVERS, *DAEMONS, *cleanups} == NON_LAB_COMMANDS


@pytest.mark.chaos
@pytest.mark.timeout(400)
def test_no_secret_comes_out_of_any_command_or_fault(deployment: RecordedSite) -> None:
    start_site(deployment)
    collect_outputs(deployment)
    with Knot(deployment.box.folder, pid=deployment.box._holder.pid):
        every_command(deployment)
    inject_faults(deployment)
    collect_outputs(deployment)
    clean_up(deployment)
    assert_no_leak(deployment)


@pytest.mark.parametrize("deployment", ["certificate"], indirect=True)
def test_leak_scan_finds_a_planted_secret(deployment: RecordedSite) -> None:
    """A marker that is put into a command line is found there, or the test above proves nothing."""
    deployment.box.start(PYTHON, "-c", "import time; time.sleep(60)", TYPED, name="told")
    start_site(deployment)
    collect_outputs(deployment)
    assert any(TYPED in text for text in deployment.outputs.values())
