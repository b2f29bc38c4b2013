"""Faults that users have reported for other self-contained packages, played on one site. The tests run in order."""

import pytest

from tests.support.host_step import HIDDEN
from tests.support.pinned import pinned
from tests.support.releases import PREVIOUS
from tests.support.sites.built import packages
from tests.support.sites.home_site import SERVER, download
from tests.support.sites.quick_start import COMMANDS, QuickStart, join_command
from tests.support.sites.upgrading import released_packages

pytestmark = [pytest.mark.root, pytest.mark.chaos, pytest.mark.timeout(900)]

DEBIAN_11, OUTDATED = (SERVER, "gw-a"), "gw-b"
AGENT = "bgplb-node-agent"
OPENSSL_CONFIG = "config_diagnostics = 1\nopenssl_conf = main\n[main]\nalg_section = algorithms\n[algorithms]\n{}\n"


class OldHosts(QuickStart):
    firewall = ()

    def system_of(self, name):
        return pinned("debian11") if name in DEBIAN_11 else self.system


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """Two hosts with Debian 11 and its ufw, and a gateway with the previous release. Root's umask is 077."""
    released = released_packages(PREVIOUS, tmp_path_factory.getbasetemp())
    folder = tmp_path_factory.mktemp("faults")
    tools = download(pinned("debian11"), folder / "tools", "ufw", "nftables")

    def install(host):
        if host.name == OUTDATED:
            site.install_packages(released, [OUTDATED])
            return
        host.receive(tools, "/var/cache/apt/archives")
        host.type("DEBIAN_FRONTEND=noninteractive apt-get install --no-install-recommends ufw nftables")
        host.receive((packages()[0].parent / ("server" if host.name == SERVER else "gateway")).iterdir(), "/root")
        host.type("ufw --force enable; umask 077; apt-get install ./*.deb")

    with OldHosts(folder) as site:
        site.in_parallel(install)
        for name, command in COMMANDS[:-1]:
            printed = site.enter(name, f"umask 077; {command} {HIDDEN * ('expose' in command)}")  # for OUTDATED
            site.join = site.join or join_command(printed)
        site.wait_healthy()
        yield site


def test_a_site_that_was_set_up_under_a_strict_umask_serves(site):
    """https://github.com/rancher/system-agent/issues/244"""
    assert site.served()
    for name in DEBIAN_11:
        site.enter(name, "cd /; setpriv --reuid=nobody --regid=nogroup --clear-groups bgplb version")
        assert site.enter(name, "find /usr/lib/bgplb /etc/systemd ! -perm -o=r") == ""


@pytest.mark.parametrize("name", DEBIAN_11)
def test_the_older_firewall_tools_of_a_host_work_beside_our_rules(site, name):
    """https://github.com/k0sproject/k0s/issues/7293"""
    assert "v0.9" in site.enter(name, "nft --version")
    site.enter(name, "ufw allow 8022/tcp; ufw reload; iptables-save | grep 8022")
    site.enter(name, "nft 'add table inet own; add chain inet own own; add rule inet own own counter'")
    assert "bgplb" in site[name].type("nft --json list ruleset")
    # Administrators save this listing, and load it at boot.
    site.enter(name, "nft list ruleset >saved.nft; grep '^table.*bgplb' saved.nft")
    site.enter(name, "sed -n '/^table.*bgplb/,/^}/p' saved.nft >ours.nft; unshare --net nft --file ours.nft")
    site.wait(site.served, "the service")


@pytest.mark.parametrize(
    ("folders", "setting"),
    [
        pytest.param(("/etc/ssl", "/etc/pki/tls"), "rh-allow-sha1-signatures = yes", id="red-hat"),
        pytest.param(("/etc/ssl", "/usr/lib/ssl"), "default_properties = fips=yes", id="debian-fips"),
    ],
)
def test_settings_for_the_openssl_of_the_host_do_not_break_ours(site, folders, setting):
    """https://github.com/openssl/openssl/issues/27845"""
    files, commands = [f"{each}/openssl.cnf" for each in folders], "bgplb status --wait 60; bgplb upgrade --dry-run"
    for file in files:
        site[SERVER].write(file, OPENSSL_CONFIG.format(setting))
    try:
        site.enter(SERVER, f"export OPENSSL_CONF=/dev/null; {commands}; bgplb doctor")  # rules out other causes
        site.enter(SERVER, f"{commands}; bgplb doctor")
    finally:
        site[SERVER].run("rm", *files)


def test_an_upgrade_finishes_after_its_terminal_hangs_up(site):
    """https://github.com/tailscale/tailscale/issues/5095"""
    host = site["gw-a"]
    host.type("cd /usr/local/bin; cp /usr/lib/bgplb/libexec/wireguard-go .; echo >>wireguard-go")
    agent = host.main_pid(AGENT)
    host.type("systemd-run --unit=login -p KillMode=process script -fc 'exec bgplb upgrade' /root/screen")
    site.wait(lambda: "hand any pools over" in host.ask("cat", "/root/screen").stdout, "the first step", 120)
    host.run("kill", "-KILL", str(host.main_pid("login")))
    site.wait(lambda: host.ask("pgrep", "-f", "bgplb upgrade").returncode, "the command to end", 120)
    assert host.main_pid(AGENT) not in (0, agent)
    assert site.enter(host.name, "bgplb upgrade --dry-run") == "nothing to restart\n"
    site.wait_healthy()


def test_a_gateway_returns_from_a_power_cut_between_unpacking_and_configuring(site):
    """https://github.com/tailscale/tailscale/issues/2625"""
    site[OUTDATED].receive((packages()[0].parent / "gateway").iterdir(), "/root/new")
    site.enter(OUTDATED, "dpkg --unpack new/*.deb")
    site.power_off(OUTDATED)
    site.power_on(OUTDATED)
    try:
        site.enter(OUTDATED, f"systemctl start bgplb-bird {AGENT}; bgplb version")
        site.wait_healthy()
    finally:
        site.enter(OUTDATED, "dpkg --configure --pending; bgplb upgrade --timeout 60")
