"""Shutdowns, firewall reloads, removal and purge, from the packages. The tests share one site and run in order.

The server has a default-deny /etc/nftables.conf, gw-a has ufw, and gw-b has netfilter-persistent.
"""

from datetime import UTC, datetime, timedelta

import pytest

from orchestrator.api import ExitCode
from tests.support.internals import Authority
from tests.support.sites.home_site import GATEWAYS, SERVER, download
from tests.support.sites.quick_start import COMMANDS, QuickStart

pytestmark = [pytest.mark.alone, pytest.mark.root, pytest.mark.lab, pytest.mark.chaos]

NFTABLES = """flush ruleset
table inet filter {
  chain input { type filter hook input priority 0; policy drop; iif lo accept; ct state established,related accept; }
  chain forward { type filter hook forward priority 0; policy drop; }
}
"""
IPTABLES = """*filter
:INPUT DROP [0:0]
:FORWARD DROP [0:0]
-A INPUT -i lo -j ACCEPT
-A INPUT -p icmp -j ACCEPT
-A INPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT
COMMIT
"""
FIREWALL = """nft --stateless list ruleset | grep -v '^#' | sort
cat /etc/ufw/after.rules /etc/ufw/after6.rules; ufw status || true"""
ENABLED = "systemctl list-unit-files --no-legend --state=enabled 'bgplb*' etcd.service | cut -d' ' -f1"
OTHER_PROGRAM = """import socket
tunnel = socket.socket(type=socket.SOCK_DGRAM)
tunnel.bind(("", 51820))
server = socket.create_server(("127.0.0.1", 9178))
tunnel.recv(1)"""
BOOT_UNIT = """# Installed by bgplb
[Service]
Type=oneshot
ExecStart=-/bin/true
[Install]
WantedBy=multi-user.target
"""
"""Stands for the unit with which earlier releases restored the rules, only at boot."""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with QuickStart(tmp_path_factory.mktemp("lifecycle"), tools=["nftables"]) as site:
        site[SERVER].write("/etc/nftables.conf", NFTABLES)
        site[SERVER].type("ufw disable; systemctl enable --now nftables")
        packages = download(site.system, site.folder / "persistent", "iptables-persistent")
        site["gw-b"].receive(packages, "/var/cache/apt/archives")
        site["gw-b"].type("ufw disable; DEBIAN_FRONTEND=noninteractive apt-get install iptables-persistent")
        site["gw-b"].write("/etc/iptables/rules.v4", IPTABLES)
        site["gw-b"].type("rm -f /etc/iptables/rules.v6; nft flush ruleset; systemctl restart netfilter-persistent")
        site.firewalls = {name: host.type(FIREWALL) for name, host in site.hosts.items()}
        site.install_packages()
        yield site


def shutdown(services):
    """A command that stops services in one transaction, as shutdown.target does. `systemctl stop` takes one each."""
    units = " ".join(f"{name}.service" for name in services.split())
    return f"systemd-run --quiet -p Type=oneshot -p 'Conflicts={units}' -p 'After={units}' true"


def added_rules(host):
    return host.type("{ nft list ruleset; iptables -S; } | grep -c 'added by bgplb\\|^-A.*added-by-bgplb' || true")


def reload_heals(site, name, command):
    before = added_rules(site[name])
    assert int(before)
    site[name].type(command)
    site.wait(lambda: added_rules(site[name]) == before, f"the added rules after '{command}'", 20)


def test_setup_avoids_the_hosts_networks_and_ports(site):
    for name, address in ((SERVER, "10.77.0.1/24"), ("gw-a", "10.177.0.9/24"), ("gw-b", "10.187.3.9/24")):
        site[name].run("ip", "address", "add", address, "dev", "eth0")
    site[SERVER].run("systemd-run", "--unit=vpn", "python3", "-c", OTHER_PROGRAM)
    site.wait(lambda: site[SERVER].run("ss", "-Hltn", "sport = 9178"), "the other program")
    init, first, second, expose = COMMANDS[:-1]
    printed = site.enter(*init)
    assert all(text in printed for text in ("tunnel.ipv4 is 10.177.0.0/16", "UDP 51920-51927", "127.0.0.1:9188"))
    site.enter(*first)
    assert "10.187.0.1/31" in site["gw-a"].run("ip", "address")
    assert "overlaps 10.187.3.0/24 on eth0" in site.enter(*second, ExitCode.REFUSED)
    assert site["gw-b"].run("ls", "/etc/bgplb") == ""
    site["gw-b"].run("ip", "address", "delete", "10.187.3.9/24", "dev", "eth0")
    site.play([second, expose])
    site.wait(site.served, "service")
    site.wait_healthy()
    site[SERVER].run("systemctl", "stop", "vpn")
    site["gw-a"].run("ip", "route", "add", "10.187.0.0/24", "dev", "eth0")
    assert "hides a part of the route to 10.187.0.0/24" in site.enter("gw-a", "bgplb doctor")
    site["gw-a"].run("ip", "route", "delete", "10.187.0.0/24")


def test_the_servers_status_warns_about_a_gateways_certificate_and_renewal(site):
    old = Authority("old", datetime.now(UTC) - timedelta(days=80), 90)
    site["gw-a"].run("systemctl", "disable", "--now", "bgplb-renew.timer")
    site["gw-b"].write("/etc/bgplb/old.pem", old.pem)
    site.wait(lambda: len(site.status().get("warnings", ())) == 2, "both warnings", 90)
    printed = site.enter(SERVER, "bgplb status", ExitCode.CHECK_FAILED)
    assert printed.startswith("DEGRADED")
    assert "gw-b: the certificate /etc/bgplb/old.pem expires" in printed
    assert "systemctl enable --now bgplb-renew.timer" in printed
    assert "bgplb-renew.timer is off" in site.enter("gw-a", "bgplb doctor")
    site["gw-a"].run("systemctl", "enable", "--now", "bgplb-renew.timer")
    site["gw-b"].run("rm", "/etc/bgplb/old.pem")
    site.wait(lambda: "warnings" not in site.status(), "the end of the warnings")


def test_a_gateways_shutdown_is_a_planned_move(site):
    owner = site.owner()
    site[owner].type(shutdown("bgplb-bird bgplb-node-agent"))
    assert "left without a handover" not in site[owner].journal("bgplb-node-agent")
    assert site.owner() in set(GATEWAYS) - {owner}
    assert "session down" not in site.enter(SERVER, "bgplb history")
    site[owner].type("systemctl start bgplb-node-agent")
    site.wait_healthy()


def test_restarting_the_servers_units_keeps_the_pool_on_its_gateway(site):
    units, (before,) = "bgplb-etcd bgplb-bird bgplb-orchestrator bgplb-edge-agent", site.status()["pools"]
    site.enter(SERVER, shutdown(units))
    assert [site[SERVER].property(unit, "Result") for unit in units.split()] == ["success"] * 4
    site.enter(SERVER, f"systemctl start {units}")
    site.wait_healthy()
    assert site.owner() == before["owner"]


def test_an_etcd_that_never_gets_ready_does_not_keep_the_agent_from_starting(site):
    host = site["gw-a"]
    unit = site[SERVER].read("/usr/lib/systemd/system/bgplb-etcd.service").partition("[Service]")[0]
    never_ready = "[Service]\nType=notify\nExecStart=sleep 600\n"
    host.write("/run/systemd/system/bgplb-etcd.service", unit.replace("Sec=30", "Sec=2") + never_ready)
    host.type("systemctl daemon-reload; systemctl start --no-block bgplb-etcd")
    host.type("timeout 20 systemctl restart bgplb-node-agent")
    assert host.property("bgplb-etcd", "ActiveState") == "activating"
    host.type("systemctl stop bgplb-etcd; rm /run/systemd/system/bgplb-etcd.*; systemctl daemon-reload")


def test_added_firewall_rules_survive_reloads(site):
    for command in ("systemctl reload nftables", "systemctl restart nftables", "nft -f /etc/nftables.conf"):
        reload_heals(site, SERVER, command)
    reload_heals(site, "gw-b", "systemctl restart netfilter-persistent")
    reload_heals(site, "gw-a", "ufw reload")
    assert site["gw-a"].property("bgplb-firewall", "ActiveState") == "inactive"
    site.wait(site.served, "service")


def test_an_upgrade_replaces_the_boot_unit_of_earlier_releases(site):
    server = site[SERVER]
    server.type("systemctl disable --now bgplb-firewall")
    server.write("/etc/systemd/system/bgplb-firewall.service", BOOT_UNIT)
    server.type("systemctl enable bgplb-firewall; dpkg -i server/bgplb_*.deb")
    reload_heals(site, SERVER, "systemctl restart nftables")
    assert "bgplb-firewall.service" in server.type(ENABLED)


def test_package_removal_closes_everything_and_reinstalling_restores_it(site):
    names = SERVER, "gw-a"
    enabled = [site[name].type(ENABLED) for name in names]
    site.in_parallel(lambda host: host.type("apt-get remove 'bgplb*'"), names)
    for name in names:
        assert site[name].type(FIREWALL) == site.firewalls[name]
        assert site[name].type(ENABLED) == ""
    assert site[SERVER].run("ss", "-Hltn") == ""
    site.in_parallel(lambda host: host.type("apt-get install ./*/*.deb"), names)
    assert [site[name].type(ENABLED) for name in names] == enabled
    site.wait(site.served, "service after the installation")
    site.wait_healthy()
    site.enter("gw-a", "bgplb renew --force")


def test_package_purge_leaves_no_firewall_rule_listening_port_or_etcd_data(site):
    printed = site.enter("gw-a", "apt-get purge bgplb-gateway")
    assert "IP forwarding is off again" in printed and "DeleteRule" not in printed
    site["gw-b"].type("dpkg --purge bgplb bgplb-gateway")
    site[SERVER].type("apt-get purge 'bgplb*'")
    for name, host in site.hosts.items():
        assert host.type(FIREWALL) == site.firewalls[name]
        assert host.run("ss", "-Hltun") == ""
        assert "bgplb" not in host.type("ip link; ip rule")
    assert site[SERVER].type(f"{ENABLED}; find /etc/systemd /var/lib /usr/lib -name '*bgplb*' ! -name 'stamp-*'") == ""
    assert not site.served()


def test_the_hosts_own_etcd_and_bird_survive_a_site_and_its_purge(site):
    server, units = site[SERVER], ("etcd", "bird")
    server.type("rm -r /etc/bgplb; apt-get install etcd-server etcd-client bird2; etcdctl put mine precious")
    pids = [*map(server.main_pid, units)]
    site.enter(SERVER, "apt-get install ./server/*.deb; bgplb init; bgplb upgrade --force; bgplb reset --yes")
    server.type("apt-get purge --autoremove 'bgplb*'")
    assert all(pids) and [*map(server.main_pid, units)] == pids
    assert "precious" in server.type("etcdctl get mine")
    assert server.type(ENABLED) == "etcd.service\n"
