"""The manual's commands on a fresh, minimal Debian 13."""

import re
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.notify.cloudflare_api import TOKEN
from tests.support.pinned import pinned
from tests.support.repository.pages import pages, read_page
from tests.support.repository.shell_lines import apt_packages, programs, shell_lines
from tests.support.sites.home_site import apt_get, download
from tests.support.sites.lexicon import FOREIGN, HOOK, HOOKED, Lexicon, addresses_at_powerdns, start_powerdns
from tests.support.sites.systemd_machine import SystemdMachine

pytestmark = [pytest.mark.early("packages"), pytest.mark.root, pytest.mark.timeout(900)]

PAGES = [page for page in pages() if re.fullmatch(r"README.md|docs/\w+/(?!cli.md)[^/]+", page.name)]
OURS = {"bgplb", "bgplb-etcdctl", "bgplb-etcdutl"}
WORKSTATION = {"ctr", "helm", "kubectl", "ssh"}
"""With these, readers already reach their cluster, its nodes' runtime or their server."""
FIREWALLS = {"ufw", "firewalld", "iptables", "nftables"}
"""The commands of a firewall are for hosts that already have it, so no page installs it for them."""


@pytest.fixture(scope="module")
def programs_of(tmp_path_factory) -> dict[str, set[str]]:
    """The programs of each package that a page names, and under "" those of the minimal system and its shell."""
    system, folder = pinned("debian13"), tmp_path_factory.mktemp("packages")
    found = {"": set(subprocess.check_output(["bash", "-c", "compgen -bk"], text=True).split())}
    found[""] |= {path.name for each in ("usr/bin", "usr/sbin") for path in Path(system, each).iterdir()}
    apt_get(system, folder, "download", "python3-minimal", *FIREWALLS.union(*map(apt_packages, PAGES)))
    for package in folder.glob("*.deb"):
        files = subprocess.check_output(["dpkg-deb", "--contents", package], text=True)
        found[package.name.partition("_")[0]] = set(re.findall(r" \./(?:usr/)?s?bin/(\S+)", files))
    for name, alternative in (("iptables", "iptables"), ("netcat-openbsd", "nc")):
        found[name].add(alternative)  # its installation registers it
    for name in found.keys() & {"python3", "python3-venv"}:
        found[name] |= found["python3-minimal"]
    found[""].add("python3.15")  # docs/reference/platforms.md says where to get it
    return found


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_a_page_runs_only_programs_that_debian_13_has_or_the_page_installs(page, programs_of):
    """A program with a path is bundled, or made by the page's earlier commands."""
    available = OURS.union(WORKSTATION, *(programs_of[name] for name in ("", *FIREWALLS, *apt_packages(page))))
    used = {name for line in shell_lines(page) for name in programs(line) if re.fullmatch(r"\w[^/]*", name)}
    assert used - available == set(), "name its package on the page, as `apt-get install PACKAGE`"


@pytest.mark.parametrize(
    ("program", "packages", "start"),
    [
        ("ufw", "ufw", "ufw --force enable"),
        ("nft", "nftables", "systemctl start nftables"),
        ("firewall-cmd", "firewalld dbus", "systemctl unmask dbus.socket; systemctl start dbus firewalld"),
        ("iptables", "iptables", "iptables --new-chain DOCKER-USER"),
    ],
    ids=lambda text: text.split()[0],
)
def test_each_firewall_accepts_its_rules_from_the_manual(tmp_path, program, packages, start):
    blocks = [
        each for each in read_page("docs/guides/firewall.md").section("Rules").blocks("sh") if each.startswith(program)
    ]
    with closing(SystemdMachine(tmp_path, "firewall", system := pinned("debian13"))) as host:
        host.receive(download(system, tmp_path / "debs", "nftables", *packages.split()), "/var/cache/apt/archives")
        host.type(f"DEBIAN_FRONTEND=noninteractive apt-get install --no-install-recommends nftables {packages}")
        host.type(start)
        host.type("\n".join(blocks).replace("bgplb firewall reload", "firewall-cmd --reload"))
        assert '"bgplb-*"' in host.run("nft", "list", "ruleset")


def test_the_lexicon_hook_changes_single_records_with_the_key_files_credentials(tmp_path):
    lexicon = Lexicon(tmp_path)
    with closing(SystemdMachine(tmp_path, "lexicon", lexicon.system)) as host:
        lexicon.install(host, "127.0.0.1")
        start_powerdns(host)

        def hook(action, details="", key="cat provider.key"):
            return host.ask("sh", "-c", f"cd; {key} | runuser --user=nobody {HOOK} {action} {HOOKED} {details}")

        for details in ("A 192.0.2.1 60", "A 192.0.2.2 60", "AAAA 2001:db8::1 120"):
            assert hook("add", details).returncode == 0
        assert hook("delete", "A 192.0.2.1 60").returncode == 0
        assert addresses_at_powerdns(host) == {FOREIGN, "192.0.2.2", "2001:db8::1"}
        listed = hook("list", key="sed 's/auth-token: //' provider.key")
        assert sorted(listed.stdout.splitlines()) == ["192.0.2.2 60", f"{FOREIGN} 60", "2001:db8::1 120"]
        assert not listed.stderr, "such as a failed download of the public suffixes"
        refused = hook("list", key="sed 's/token: /token: wrong/' provider.key")
        assert refused.returncode and not refused.stdout and TOKEN not in refused.stderr
