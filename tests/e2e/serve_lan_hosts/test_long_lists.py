"""A list of 50,000 ranges, and the fail2ban recipe of docs/guides/fail2ban.md, in the home lab, in order."""

import json
import os
import random
import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from ipaddress import IPv4Address

import pytest
from bgplb_lab.addresses import CLIENT
from bgplb_lab.demo import EDGE
from bgplb_lab.etcdctl import etcdctl
from bgplb_lab.faults import catalog
from bgplb_lab.home import PUBLIC, SERVICE_HOST
from bgplb_lab.topology import Service

from tests.support import speed
from tests.support.host_step import HIDDEN
from tests.support.internals import Keys, resource_directory
from tests.support.lab.home import ECHO, SERVICE, home_lab
from tests.support.lab.routed_hosts import PORT, Connections, expose, install_routes, seen_as, with_ipv6
from tests.support.repository.pages import read_page
from tests.support.unpacked import Unpacked
from tests.support.waiting import until

pytestmark = [pytest.mark.alone, pytest.mark.lab, pytest.mark.chaos, pytest.mark.timeout(400)]

PORTS = f"{PORT}/tcp+udp"
PRIVATE = ["10.0.0.0/8", "100.64.0.0/10", "169.254.0.0/16", "192.168.0.0/16", "198.18.0.0/15", "fc00::/7"]
JAIL = "nginx-http-auth"
BANNED = [*(str(IPv4Address("198.18.0.1") + 2 * n) for n in range(499)), CLIENT]
LAST_HEARD = f"""
import contextlib, socket, time
with contextlib.suppress(TimeoutError), socket.create_connection(("{PUBLIC}", {PORT}), 3) as sock:
    while sock.recv(99):
        heard_s = time.monotonic()
print(heard_s)
"""
"""Prints when the service, which speaks every 50 ms, fell silent."""
WRONG_PASSWORD = f"""
import contextlib, http.client
with contextlib.suppress(OSError):
    connection = http.client.HTTPConnection("{PUBLIC}", timeout=2)
    connection.request("GET", "/", headers={{"Authorization": "Basic YTpi"}})
    print(connection.getresponse().status)
"""


@pytest.fixture(scope="module")
def lab():
    with home_lab("lists", with_ipv6) as lab:
        expose(lab, "range 192.168.1.240-249")
        expose(lab, f"{PORTS} --to {SERVICE} {HIDDEN}")
        expose(lab, f"443/tcp --to {ECHO} {HIDDEN}")
        yield lab


def write_list(path, count):
    """Write `count` separate ranges, among them the client and the private ranges that the tunnels use."""
    slots = random.Random(count).sample(range(1 << 17), count - len(PRIVATE) - 1)
    scattered = (f"{IPv4Address('172.16.0.0') + 8 * slot}/{30 + slot % 3} ; listed" for slot in slots)
    path.write_text("\r\n".join(["# a download", *PRIVATE, *scattered, CLIENT, ""]))
    return path


def served(lab):
    return [protocol for protocol in ("tcp", "udp") if seen_as(lab, "client", PUBLIC, protocol)]


def copies(lab):
    """Return the copies in the manifests, in etcd, on the edge's disk and in its kernel. A rewrite changes them."""
    prefix = f"{Keys().desired_prefix('edge', EDGE)}list/"
    keys = json.loads(etcdctl(lab, "get", "--prefix", prefix, "--keys-only", "-w", "json")).get("kvs", [])
    files = lab.run_on(EDGE, "find", "/var/lib/bgplb/", "-name", "list-*", "-printf", "%T@\n").split()
    objects = json.loads(lab.run_on(EDGE, "nft", "-j", "--terse", "list", "ruleset"))["nftables"]
    sets = [each for each in objects if each.get("set", {}).get("table") == "bgplb_lists"]
    return [list((lab.disk_folder / "manifests").glob("list-*")), keys, files, sets]


def edge_cpu_percent(lab, seconds=10):
    """Measure all processes of the edge, with their finished children such as nft."""

    def ticks():
        lines = lab.run(EDGE, "sh", "-c", "cat /proc/[0-9]*/stat").stdout.splitlines()
        return sum(int(field) for line in lines for field in line.rpartition(")")[2].split()[11:15])

    before = ticks()
    time.sleep(seconds)
    return 100 * (ticks() - before) / os.sysconf("SC_CLK_TCK") / seconds


@pytest.mark.timed
def test_fifty_thousand_ranges_are_stored_once_and_end_open_flows(lab, tmp_path):
    blocked = write_list(tmp_path / "blocked.txt", 50_000)
    too_long = write_list(tmp_path / "long.txt", 120_000)
    assert served(lab) == ["tcp", "udp"]
    cpu_before = edge_cpu_percent(lab)
    with closing(Connections(lab, "client", PUBLIC, patience_s=2)) as connections, ThreadPoolExecutor() as threads:
        last_heard = threads.submit(lab.run_on, "client", sys.executable, "-I", "-S", "-c", LAST_HEARD)
        began_s = time.monotonic()
        expose(lab, f"{PORTS} --deny-file {blocked}")
        print(f"seconds until expose returns: {time.monotonic() - began_s:.2f}")
        speed.target("seconds until 50,000 ranges end an open flow", float(last_heard.result()) - began_s, 5)
        assert connections.alive() == 0
    assert served(lab) == []
    stored = copies(lab)
    expose(lab, f"443/tcp --allow-file {blocked}")
    assert lab.ask()
    began_s = time.monotonic()
    assert "120,000 ranges" in expose(lab, f"{PORTS} --deny-file {too_long}", code=3)
    speed.target("seconds to refuse 120,000 ranges", time.monotonic() - began_s, 3)
    lab.wait_until_ok()
    print(f"the edge's CPU: {cpu_before:.1f} % without the list, {edge_cpu_percent(lab):.1f} % with it")
    print(lab.bgplb("history").stdout)
    assert copies(lab) == stored
    assert list(map(len, stored)) == [1, 1, 1, 1]


def test_updating_a_list_costs_permitted_clients_nothing_and_is_no_outage(lab, tmp_path):
    allowed = write_list(tmp_path / "allowed.txt", 100_000)
    verdicts = set()
    with ThreadPoolExecutor() as threads:
        update = threads.submit(expose, lab, f"443/tcp --allow-file {allowed}")
        replies = threads.submit(lambda: [lab.ask() for _ in iter(update.done, True)])
        while not update.done():
            verdicts.add(lab.status()["verdict"]["word"])
    print(f"{verdicts}; {len(replies.result())} connections")
    assert "lists and limits" not in update.result()
    assert all(replies.result())
    assert verdicts <= {"OK", "DEGRADED"}
    assert "has not applied" not in lab.bgplb("history").stdout


def test_a_failover_rewrites_no_list(lab):
    stored = copies(lab)
    catalog.inject(lab, "link-cut", owner := lab.owner())
    until(lambda: lab.owner() != owner and lab.ask(), "the failover")
    catalog.heal(lab, "link-cut", owner)
    lab.wait_until_ok()
    assert (copies(lab), served(lab)) == (stored, [])


def test_the_list_returns_without_etcd_after_a_flush_and_a_reboot(lab):
    catalog.inject(lab, "etcd-stop", "all")
    lab.run_on(EDGE, "nft", "flush ruleset")
    until(lab.ask, "the allowed port after the flush")
    assert served(lab) == []
    catalog.inject(lab, "edge-reboot", EDGE)
    until(lab.ask, "the allowed port after the reboot", 90)
    assert served(lab) == []
    catalog.heal(lab, "etcd-stop", "all")
    lab.wait_until_ok()


def test_the_list_goes_with_its_last_user(lab):
    expose(lab, f"{PORTS} --deny-file none")
    assert all(copies(lab))
    assert served(lab) == ["tcp", "udp"]
    expose(lab, "remove 443/tcp")
    until(lambda: not any(copies(lab)), "all copies to go")


def start_nginx(lab, debian, folder):
    paths = " ".join(f"{x}_temp_path {folder}/{x};" for x in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    site = f"server {{ listen 8081; auth_basic home; auth_basic_user_file {os.devnull}; }}"
    main = f"daemon off; user root; pid /run/nginx.pid; error_log {folder}/error.log; events {{}}"
    (folder / "nginx.conf").write_text(f"{main} http {{ access_log off; {paths} {site} }}")
    lab.start(SERVICE_HOST, Service("nginx", (debian.program("usr/sbin/nginx"), "-c", f"{folder}/nginx.conf")))


def start_sshd(lab, debian, folder, authorized_key):
    """Start the server's sshd, and give both hosts' root a home in `folder`."""
    users = f"root:*:0:0::{folder}:/bin/sh\nsshd:*:105:65534::/run/sshd:/usr/sbin/nologin\n"
    for host in (EDGE, SERVICE_HOST):
        lab.run_on(
            host, "sh", "-ec", "test -L /etc/passwd; rm /etc/passwd; cat >/etc/passwd; mkdir /run/sshd", stdin=users
        )
    subprocess.run([debian.program("usr/bin/ssh-keygen"), "-qN", "", "-ted25519", "-f", folder / "host"], check=True)
    (folder / "authorized").write_text(authorized_key)
    settings = {"HostKey": folder / "host", "AuthorizedKeysFile": folder / "authorized", "StrictModes": "no"}
    settings |= {f"Sshd{x.name[5:].title()}Path": x for x in debian.root.glob("usr/lib/openssh/sshd-*")}
    options = (f"-o{key}={value}" for key, value in settings.items())
    lab.start(EDGE, Service("sshd", (debian.program("usr/sbin/sshd"), "-Def", os.devnull, *options)))


class Fail2ban:
    """Debian's fail2ban on the LAN host. `shell` runs a script with its programs."""

    def __init__(self, lab, shell, received):
        self.lab, self.shell, self.received = lab, shell, received

    def start(self):
        self.lab.start(
            SERVICE_HOST, Service("fail2ban", (*self.shell, "exec fail2ban-server -xf start"), restart_after_s=None)
        )
        until(
            lambda: not self.lab.run(SERVICE_HOST, *self.shell, f"fail2ban-client status {JAIL}").returncode, "the jail"
        )

    def client(self, words):
        return self.lab.run_on(SERVICE_HOST, *self.shell, f"fail2ban-client {words}")

    def lists(self):
        """Return the addresses of each list that has reached the server."""
        return [set(each.split()) for each in self.received.read_text().split("# EOF")[:-1]]

    def is_answered(self):
        """Fail to log in."""
        return self.lab.run_on("client", sys.executable, "-I", "-S", "-c", WRONG_PASSWORD).strip() == "401"


@pytest.fixture(scope="module")
def fail2ban(lab, tmp_path_factory):
    tmp_path = tmp_path_factory.mktemp("fail2ban")
    debian = Unpacked(tmp_path / "debian", "fail2ban", "nginx", "openssh-server", "openssh-client")
    recipe = read_page("docs/guides/fail2ban.md")
    etc = debian.root / "etc/fail2ban"
    for name in ("ssh", "ssh-keygen", "fail2ban-client", "fail2ban-server"):
        debian.program(f"usr/bin/{name}")
    shell = (
        "env",
        f"PATH={debian.folder}:/usr/bin:/bin",
        f"PYTHONPATH={debian.root}/usr/lib/python3/dist-packages",
        "sh",
        "-ec",
    )
    folders = f"ln -sfT {etc} /etc/fail2ban; rm -f /var/lib/fail2ban; mkdir /run/fail2ban /var/lib/fail2ban"
    lab.run_on(SERVICE_HOST, *shell, f"{folders}\n{recipe.blocks('sh')[0]}")
    line = (
        recipe.blocks("text")[0].replace("/root", str(tmp_path)).replace("bgplb expose", f"{lab.programs.bgplb} expose")
    )
    line = line.replace("--wait", f"--manifests {lab.disk_folder}/manifests --wait")
    line = line.replace("8M >", f"8M | tee -a {tmp_path}/received >")
    (tmp_path / "received").touch()
    start_sshd(lab, debian, tmp_path, line.replace("PUBLIC_KEY", (etc / "bgplb.key.pub").read_text()))
    start_nginx(lab, debian, tmp_path)
    expose(lab, f"80/tcp --to {SERVICE}:8081 --keep-client-address --wait 0")
    install_routes(lab, SERVICE)
    fail2ban = Fail2ban(lab, shell, tmp_path / "received")
    until(fail2ban.is_answered, "the web server")
    (jail,) = recipe.blocks("ini")
    shutil.copy(resource_directory("fail2ban") / "bgplb.py", etc / "action.d")
    (etc / "jail.d/bgplb.conf").write_text(jail.replace("vps.example.net", PUBLIC))
    (etc / "jail.d/defaults-debian.conf").unlink()  # its jail needs the log of an sshd
    (etc / "paths-overrides.local").write_text(f"[DEFAULT]\nnginx_error_log = {tmp_path}/error.log\n")
    (etc / "jail.local").write_text("[DEFAULT]\nignoreself = false\n")  # it would wait for DNS, which the lab lacks
    (etc / "fail2ban.local").write_text(f"[DEFAULT]\nlogtarget = {tmp_path}/fail2ban.log\nallowipv6 = yes\n")
    fail2ban.start()
    return fail2ban


def test_fail2ban_on_the_lan_host_blocks_and_unblocks_a_client_at_the_server(lab, fail2ban):
    for _ in range(4):  # the fifth failure causes a ban
        assert fail2ban.is_answered()
    until(lambda: not lab.ask(80), "the ban")
    assert fail2ban.lists()[-1] == {CLIENT}
    fail2ban.client(f"set {JAIL} unbanip {CLIENT}")
    until(fail2ban.is_answered, "the end of the ban")
    lab.wait_until_ok()


@pytest.mark.timed
def test_five_hundred_bans_share_a_few_commands(lab, fail2ban):
    earlier = len(fail2ban.lists())
    began_s = time.monotonic()
    fail2ban.client(f"set {JAIL} banip {' '.join(BANNED)}")
    until(lambda: not lab.ask(80), "the last ban")
    speed.target("seconds until 500 bans are in force", time.monotonic() - began_s, 30)
    assert fail2ban.lists()[-1] == set(BANNED)
    assert len(fail2ban.lists()) - earlier < 10


def test_a_restart_of_fail2ban_lifts_no_ban(lab, fail2ban):
    earlier = len(fail2ban.lists())
    fail2ban.client("stop")
    until(lambda: "fail2ban-server" not in command_lines(lab), "the server to end")
    fail2ban.start()
    until(lambda: fail2ban.lists()[earlier:], "the new sender's list")
    fail2ban.client(f"restart {JAIL}")
    until(lambda: fail2ban.lists()[earlier + 1 :], "the next sender's list")
    assert all(each == set(BANNED) for each in fail2ban.lists()[earlier:])
    assert lab.ask(80) == ""


def test_one_sender_continues_after_a_reload(fail2ban):
    fail2ban.client("reload")
    earlier = len(fail2ban.lists())
    for address in ("198.19.0.1", "198.19.0.3"):
        fail2ban.client(f"set {JAIL} banip {address}")
        until(lambda address=address: address in fail2ban.lists()[-1], "the ban")
    assert len(fail2ban.lists()) == earlier + 2


def test_an_unban_outlasts_a_lost_connection_and_a_ban_expires(lab, fail2ban):
    authorized = fail2ban.received.with_name("authorized")
    away = authorized.rename(authorized.with_name("away"))
    fail2ban.client("unban --all")
    until(lambda: "Permission denied" in fail2ban.received.with_name("fail2ban.log").read_text(), "the logged failure")
    away.rename(authorized)
    until(fail2ban.is_answered, "the end of the bans")
    fail2ban.client(f"set {JAIL} bantime 15")
    fail2ban.client(f"set {JAIL} banip {CLIENT}")
    until(lambda: fail2ban.lists()[-1] == {CLIENT}, "the short ban")
    until(lambda: not fail2ban.lists()[-1] and fail2ban.is_answered(), "its end")


def test_a_ban_that_fail2ban_prolongs_stays_in_force(fail2ban):
    """fail2ban's database keeps the first end of such a ban."""
    fail2ban.client(f"set {JAIL} bantime 8")
    earlier, end_s = len(fail2ban.lists()), time.monotonic() + 20
    while time.monotonic() < end_s:
        fail2ban.client(f"set {JAIL} banip {CLIENT}")
        time.sleep(1)
    assert fail2ban.lists()[earlier:] == [{CLIENT}]
    assert not fail2ban.is_answered()
    until(fail2ban.is_answered, "the end of the ban")


def command_lines(lab):
    return lab.run(SERVICE_HOST, "sh", "-c", "cat /proc/[0-9]*/cmdline").stdout
