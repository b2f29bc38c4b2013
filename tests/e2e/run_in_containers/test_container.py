"""docs/guides/container.md with Debian's Podman. The tests share one site and run in order.

gw-a has ufw and runs the page's `podman run`. gw-b has Docker's firewall rules and runs the Compose file.
"""

import shlex
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta

import pytest
from bgplb_lab.guest import echo
from bgplb_lab.pods import images
from cryptography.x509 import load_pem_x509_certificate

from orchestrator.api import ExitCode
from tests.support.host_step import HIDDEN
from tests.support.internals import RELEASE, Authority
from tests.support.kernel.docker_gateway import DOCKER
from tests.support.lab.container_guide import AT_BOOT, CHECK, LOAD, REMOVE, RUN, UP, USE_PODMAN
from tests.support.pinned import outside_time_limit
from tests.support.repository.sources import REPOSITORY
from tests.support.sites import built
from tests.support.sites.home_site import CLIENT, GATEWAYS, GREET, PUBLIC, SERVER, SERVICE, download, fetch_from
from tests.support.sites.quick_start import QuickStart, join_command
from tests.support.sites.several_servers import ADDRESSES, SECOND

pytestmark = [pytest.mark.alone, pytest.mark.root, pytest.mark.lab]

COMPOSE = f"{USE_PODMAN}\n{UP}"
IMAGE, VOLUME = f"bgplb:{RELEASE}", "/var/lib/containers/storage/volumes/bgplb/_data"
TOOLS = "podman", "docker-compose", "crun", "netavark", "nftables"
NESTED = """[containers]
cgroups = "disabled"
default_ulimits = []
log_driver = "k8s-file"
[engine]
cgroup_manager = "cgroupfs"
[network]
network_backend = "netavark"
"""
"""The hosts are containers themselves, without cgroup controllers or D-Bus."""
STORAGE = '[storage]\ndriver = "vfs"\nrunroot = "/run/containers/storage"\ngraphroot = "/var/lib/containers/storage"\n'
"""Their root is an overlay, which cannot hold another."""
FOOTPRINT = """ip -brief link | cut -d' ' -f1 | cut -d@ -f1; ss -Hlntu; nft --stateless list ruleset | sort
for v in 4 6; do ip -$v rule; ip -$v route show table all proto 77; done
sysctl -a -r 'forward|rp_filter|accept_ra$|arp_announce'; cat /etc/ufw/*.rules
find /etc /run /var/lib -name containers -prune -o -name '*bgplb*' -print; pgrep -l 'bird|wireguard|bgplb' || true"""
COUNT_LOSS = """
import contextlib, datetime, select, socket, sys
sock, sent, answered = socket.socket(type=socket.SOCK_DGRAM), [], set()
sock.connect((sys.argv[1], 7))
def receive(timeout):
    while len(answered) < len(sent) and select.select([sock], [], [], timeout)[0]:
        with contextlib.suppress(OSError):
            answered.add(sock.recv(99))
print(flush=True)
while not select.select([sys.stdin], [], [], 0.01)[0]:
    sent.append(datetime.datetime.now().isoformat().encode())
    with contextlib.suppress(OSError):
        sock.send(sent[-1])
    receive(0)
receive(3)
print(len(sent), *(each.decode() for each in sent if each not in answered))
"""


class PodmanSite(QuickStart):
    def install(self, image):
        archives = download(self.system, self.folder / "podman", *TOOLS)
        self[SERVER].receive((built.packages()[0].parent / "server").glob("*.deb"), "/root/server")

        def prepare(host):
            if host.name == SERVER:
                host.type("apt-get install ./server/*.deb")
                self.enter(SERVER, "bgplb init --open-firewall")
                return
            host.receive(archives, "/var/cache/apt/archives")
            host.receive([image, REPOSITORY / "deploy/container/compose.yaml"], "/root")
            host.write("/etc/containers/containers.conf", NESTED)
            host.write("/etc/containers/storage.conf", STORAGE)
            host.type(f"DEBIAN_FRONTEND=noninteractive apt-get install --no-install-recommends {' '.join(TOOLS)}")
            self.enter(host.name, f"{LOAD}\n{AT_BOOT}")

        self.in_parallel(prepare)
        self["gw-b"].type(f"ufw disable; nft flush ruleset; {DOCKER}")
        self["gw-b"].type("sysctl -w net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1")
        self.footprints = {name: self[name].type(FOOTPRINT) for name in GATEWAYS}
        self.token = self.enter(SERVER, "bgplb token create --uses 2").partition("--token ")[2].split()[0]

    def fill_placeholders(self, command):
        return f"export BGPLB_TOKEN={self.token}\n" + command.replace(" SERVER", f" {PUBLIC}")

    def refusal(self, code, *changes, host="gw-a"):
        """Run the page's command in the foreground, with (old, new) `changes`, and return its output."""
        command = self.fill_placeholders(RUN).replace("--detach --name bgplb-gateway --restart always", "--rm")
        for old, new in changes:
            assert old in command
            command = command.replace(old, new)
        return self.enter(host, command, code)

    def log(self, name):
        return self[name].ask("sh", "-c", "podman logs bgplb-gateway 2>&1").stdout

    def identity(self, name):
        return self[name].type(f"cd {VOLUME}; sha256sum *.key state/*.key state/instance")

    def owners(self):
        return {pool["owner"] for pool in self.status()["pools"]}

    def diagnosis(self):
        return "\n".join([super().diagnosis(), *(self.log(name)[-5000:] for name in GATEWAYS if self[name].pid)])

    @contextmanager
    def no_packet_lost(self):
        command = ["nsenter", f"--target={self.client.pid}", "--net", sys.executable, "-ISc", COUNT_LOSS, PUBLIC]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as prober:
            prober.stdout.readline()
            yield
            sent, *lost_at = prober.communicate(timeout=20)[0].decode().split()
        assert int(sent) > 100
        assert not lost_at, f"{len(lost_at)} of {sent} probes were lost, at {lost_at[:20]}"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("container")
    with outside_time_limit():
        images.build(folder / "image.tar")
    with PodmanSite(folder) as site:
        site.install(folder / "image.tar")
        site._start(site.service, echo.__file__, "udp", "7", SERVICE)
        yield site


def test_a_missing_option_is_named_and_changes_nothing(site):
    sysctls, volume = "--volume /proc/sys/net:/host/proc/sys/net", "--volume bgplb:/etc/bgplb"
    assert "add --user 0" in site.refusal(ExitCode.PREREQUISITE, ("--user 0", "")), "this run creates the volume"
    cases = (
        {volume: "", sysctls: ""},
        {"--network host": "--network none", "--cap-add SYS_ADMIN": ""},
    )
    with ThreadPoolExecutor() as pool:
        outputs = pool.map(lambda case: site.refusal(ExitCode.PREREQUISITE, *case.items()), cases)
    for case, output in zip(cases, outputs, strict=True):
        assert all(f"add {option}" in output for option in case)
    assert "token" in site.refusal(ExitCode.REFUSED, (site.token[:9], "00000000."))
    assert site["gw-a"].type(FOOTPRINT) == site.footprints["gw-a"]


def test_the_documented_command_and_the_compose_file_serve_a_client(site):
    site.enter("gw-a", site.fill_placeholders(RUN))
    site.enter("gw-b", site.fill_placeholders(COMPOSE))
    site.wait(lambda: [each["agent"] for each in site.status()["gateways"]] == ["fresh"] * 2, "both gateways")
    site.enter(SERVER, f"bgplb expose 443/tcp --to {SERVICE}:443")
    site.enter(SERVER, f"bgplb expose 7/udp --to {SERVICE}:7 {HIDDEN}")
    site.wait_healthy()
    assert site.served()
    secret = site.token.split(".")[1]
    for name in GATEWAYS:
        printed = site.enter(name, CHECK)
        assert not any(word in printed for word in (secret, "PRIVATE KEY", "systemctl", "journalctl", "Traceback"))
        assert site[name].ask("grep", "-rqe", secret, VOLUME).returncode == 1
    site.enter(SERVER, "bgplb doctor --all")


def test_a_second_agent_and_host_commands_are_refused(site):
    with site.no_packet_lost():
        assert "only one" in site.refusal(ExitCode.REFUSED, ("bgplb:/etc", "/etc"))
        assert "its volume" in site.enter("gw-a", "podman exec bgplb-gateway bgplb reset --yes", ExitCode.REFUSED)
        assert "restart it" in site.enter("gw-a", f"podman exec bgplb-gateway bgplb join {PUBLIC}", ExitCode.REFUSED)


def test_replacing_each_container_loses_no_packet_and_keeps_its_identity(site):
    """The token is spent by now."""
    steps = {
        "gw-a": ("podman stop bgplb-gateway; podman rm bgplb-gateway", RUN),
        "gw-b": (f"{USE_PODMAN}\ndocker-compose down", COMPOSE),
    }
    with site.no_packet_lost():
        for name, (stop, start) in steps.items():
            before = site.identity(name)
            site.enter(name, stop)
            assert site.owners() == set(GATEWAYS) - {name}
            assert site[name].type(FOOTPRINT) == site.footprints[name]
            site.enter(name, site.fill_placeholders(start))
            site.wait_healthy()
            assert site.identity(name) == before
            assert "saved settings" not in site.log(name)


def test_the_container_recovers_from_crashes_and_a_firewall_reload(site):
    host, rules = site["gw-a"], "iptables -S | grep added-by-bgplb | sort"
    before = host.type(rules)
    host.type("ufw disable; ufw --force enable")
    site.wait(lambda: host.type(rules) == before != "", "the added rules")
    for selector in (("-x", "bird"), ("-f", "node-agent --config")):
        pid = host.run("pgrep", "-o", *selector)
        host.run("kill", "-KILL", pid.strip())
        site.wait(lambda: host.ask("pgrep", "-o", *selector).stdout not in ("", pid), "a restart")  # noqa: B023
    site.wait(lambda: "registered" in site.log("gw-a").partition("restarting it")[2], "the new agent")
    site.wait_healthy()
    assert host.type("podman inspect --format '{{.RestartCount}}' bgplb-gateway") == "0\n"


def test_frozen_processes_work_again_without_a_restart_of_the_container(site):
    def freeze(*processes):
        def running(name, pattern):
            return site[name].ask("pgrep", "--runstates", "R,S,D", "-f", pattern).stdout.split()

        began = time.monotonic()
        for name, pattern in processes:
            site[name].run("kill", "-STOP", *running(name, pattern))
            site.wait(lambda: not running(name, pattern), "the freeze")  # noqa: B023
        site.wait(lambda: all(running(*each) for each in processes), "the restarts", 60)
        site.wait_healthy()
        print(f"recovered from the freeze of {processes} in {time.monotonic() - began:.0f} s")

    owner = site.owner()
    (standby,) = set(GATEWAYS) - {owner}
    with site.no_packet_lost():
        freeze((owner, "node-agent --config"), (standby, "bin/bgplb container"))
        freeze((standby, "^bird "), (standby, "wireguard-go"), ("gw-b", "firewall watch"))
    assert site.owner() == owner
    assert sum(site.log(name).count("killed a hung process") for name in GATEWAYS) == 4
    for name in GATEWAYS:
        assert site[name].type("podman inspect --format '{{.RestartCount}}' bgplb-gateway") == "0\n"


def test_a_killed_container_fails_over_and_its_next_stop_cleans_up(site):
    owner = site.owner()
    site.enter(owner, "podman stop --time 0 bgplb-gateway")
    site.wait(lambda: owner not in site.owners() and site.served(), "the failover")
    assert "bgplb" in site[owner].run("nft", "list", "tables")
    site.enter(owner, "podman start bgplb-gateway")
    site.wait_healthy()
    site.enter(owner, "podman stop bgplb-gateway")
    assert site[owner].type(FOOTPRINT) == site.footprints[owner]
    other_server = f"container {PUBLIC}", f"container {SERVICE}"
    assert "saved settings" not in site.refusal(ExitCode.UNREACHABLE, other_server, host=owner)
    site.enter(owner, "podman start bgplb-gateway")
    site.wait_healthy()


def test_a_reboot_needs_no_server_and_an_expired_certificate_is_renewed_later(site):
    host, path = site["gw-a"], f"{VOLUME}/bgplb-node-gw-a.pem"
    key = load_pem_x509_certificate(host.read(path).encode()).public_key()
    host.write(path, expired := Authority("old", datetime.now(UTC) - timedelta(days=100), 90).certify("gw-a", key))
    ca, ca_key = (site[SERVER].read(f"/etc/bgplb/site/pki/ca.{kind}") for kind in ("pem", "key"))
    ended = Authority("bgplb-ca", datetime.now(UTC) - timedelta(days=100), 90, (None, ca_key.encode()))
    host.write(f"{VOLUME}/ca.pem", ended.pem)
    site.power_off("gw-a")
    rule = f"ip saddr {site.addresses['gw-a']} meta l4proto tcp drop"
    site.router.run("nft", f"table ip cut {{ chain c {{ type filter hook forward priority 0; {rule}; }}; }}")
    site.power_on("gw-a")
    host.run("systemctl", "start", "--no-block", "default.target")
    site.wait(lambda: "saved settings" in site.log("gw-a"), "the warning")
    sessions = "podman", "exec", "bgplb-gateway", "birdc", "-s", "/run/bgplb/bird.ctl", "show protocols"
    site.wait(lambda: "Established" in host.ask(*sessions).stdout, "BGP from the saved state")
    assert host.read(path) == expired
    site.router.run("nft", "delete table ip cut")
    site.wait(lambda: host.read(path) != expired, "the renewal", 120)
    site.wait_healthy()
    assert host.read(f"{VOLUME}/ca.pem") == ca


def test_services_of_the_host_and_of_another_container_are_served(site):
    site.enter(SERVER, "bgplb gateway remove gw-b")
    site.listen(site["gw-a"], 8080)
    site["gw-a"].type("ufw allow 8080/tcp")
    python = site["gw-a"].type("readlink /proc/$(podman inspect --format '{{.State.Pid}}' bgplb-gateway)/exe").strip()
    site.enter("gw-a", f"podman run -d -p 8090:8000 --entrypoint {python} {IMAGE} -c {shlex.quote(GREET)} web 8000")
    site.enter(SERVER, "bgplb expose 80,81/tcp --to gateway:8080,8090")
    assert [site.fetch(80), site.fetch(81)] == [["gw-a", CLIENT], ["web", CLIENT]]


def test_a_container_starts_through_another_server_while_its_own_is_gone(site):
    site.add_hosts({SECOND: ADDRESSES[SECOND]})
    site[SECOND].receive((built.packages()[0].parent / "server").glob("*.deb"), "/root/server")
    site[SECOND].type("apt-get install ./server/*.deb")
    invitation = join_command(site.enter(SERVER, "bgplb token create --role server"))
    site.enter(SECOND, f"{invitation} --role server --open-firewall")
    site.wait(lambda: ADDRESSES[SECOND] in site["gw-a"].ask("cat", f"{VOLUME}/state/etcd-members").stdout, "discovery")
    site.power_off(SERVER)
    site.enter(SECOND, f"bgplb server remove {SERVER}")
    warnings = site.log("gw-a").count("saved settings")
    site.enter("gw-a", "podman restart bgplb-gateway")
    site.wait(lambda: PUBLIC not in site["gw-a"].read(f"{VOLUME}/node-agent.yaml"), "the new settings")
    site.enter(SECOND, "bgplb status --wait 100")
    assert "service" in fetch_from(site.client, ADDRESSES[SECOND], 443)
    assert site.log("gw-a").count("saved settings") == warnings


def test_removal_leaves_nothing_but_the_forwarding_that_another_container_needs(site):
    for name in GATEWAYS:
        site.enter(name, REMOVE)
        assert site[name].type("podman volume ls --quiet") == ""
        assert "bgplb" not in site[name].type(FOOTPRINT)
    assert site["gw-b"].type(FOOTPRINT) == site.footprints["gw-b"]
    assert site["gw-a"].type("sysctl -n net.ipv4.ip_forward") == "1\n"
