"""A site from the source tree under the real firewalld, systemd-networkd and NetworkManager. The tests run in order."""

import json
import subprocess

import pytest

from tests.support.daemons.box import REPOSITORY
from tests.support.host_step import HIDDEN
from tests.support.sites.home_site import (
    CLIENT,
    FETCH,
    GREET,
    PUBLIC,
    SERVER,
    SERVICE,
    HomeSite,
    fetch_from,
    first_hop,
    ip,
)
from tests.support.sites.systemd_machine import IMPORT_PATHS, PACKAGES, PROGRAM, SITE_PACKAGES

pytestmark = [pytest.mark.early("packages"), pytest.mark.root, pytest.mark.timeout(600)]

GATEWAY = "gw-a"
TOOLS = "firewalld network-manager nftables iptables ipset iproute2 bird2 wireguard-go etcd-server etcd-client"
RUNTIME = """f() { firewall-cmd -q "$@"; }
f --add-port=8080/tcp; f --zone=home --remove-service=mdns; f --zone=trusted --add-interface=docker0
f --ipset=bans --add-entry=192.0.2.7; f --zone=drop --add-source=ipset:bans; f --zone=dmz --add-masquerade
f --add-rich-rule='rule family=ipv4 source address=192.0.2.8 reject'; f --add-forward-port=port=81:proto=tcp:toport=82
f --direct --add-rule ipv4 filter INPUT 0 -s 192.0.2.9 -m comment --comment 'a ban' -j DROP
iptables -N f2b-sshd; iptables -A f2b-sshd -s 192.0.2.10 -j DROP; iptables -A f2b-sshd -j RETURN
iptables -I INPUT -p tcp --dport 22 -j f2b-sshd"""
FOREIGN = "firewall-cmd --ipset=bans --get-entries; firewall-cmd --direct --get-all-rules; iptables -S"
FIREWALL = f"""{FOREIGN}
for mode in '' --permanent; do firewall-cmd $mode --list-all-zones; firewall-cmd $mode --list-all-policies; done"""
ROUTING = "for v in 4 6; do ip -$v rule; ip -$v route show table all proto 77; done; ip nexthop"
DROP_INS = "find /etc/systemd /etc/NetworkManager -name 10-bgplb.conf"


class NetworkdSite(HomeSite):
    """A server with its uplink in the zone `external`, and a gateway in the default zone. Both run networkd."""

    def add_hosts(self, addresses):
        self.before = {}
        super().add_hosts({name: addresses[name] for name in (SERVER, GATEWAY)})

    def _prepare(self, host):
        host.receive(self._archives, "/var/cache/apt/archives")
        host.write("/usr/sbin/policy-rc.d", "#!/bin/sh\nexit 101\n", 0o755)
        host.type(f"DEBIAN_FRONTEND=noninteractive apt-get install --no-install-recommends {TOOLS}")
        self._copy_source(host)
        address = self.addresses[host.name]
        network = (
            f"[Match]\nName=eth0\n[Network]\nIPv6AcceptRA=no\nAddress={address}/24\nGateway={first_hop(address)}\n"
        )
        host.write("/etc/systemd/network/eth0.network", network)
        host.type("systemctl disable NetworkManager bird; firewall-offline-cmd --new-ipset=bans --type=hash:ip")
        if host.name == SERVER:
            host.use_fixed_etcd()
            host.type("firewall-offline-cmd --zone=external --add-interface=eth0")
            host.type("firewall-offline-cmd --zone=internal --add-source=10.0.0.0/8")  # includes the tunnels
        host.type("systemctl unmask dbus.socket; systemctl start dbus firewalld systemd-networkd")
        host.type(RUNTIME)
        self.before[host.name] = host.type(FIREWALL)

    def _copy_source(self, host):
        opt = f"/proc/{host.pid}/root/opt"
        host.type("mkdir /opt/bgplb")
        sources = (REPOSITORY / name for name in ("birdctl", "dataplane", "deploy", "fsm", "orchestrator"))
        subprocess.run(["cp", "-a", *sources, f"{opt}/bgplb"], check=True)
        subprocess.run(["cp", "-a", PACKAGES, f"{opt}/packages"], check=True)
        host.install_python()
        host.write(f"{SITE_PACKAGES}/bgplb.pth", IMPORT_PATHS)
        host.write("/usr/local/bin/bgplb", PROGRAM, 0o755)

    def served(self):
        self.wait(self.fetch, "a client is served", 30)
        self[SERVER].type("bgplb status --wait 60")


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with NetworkdSite(tmp_path_factory.mktemp("defaults"), tools=TOOLS.split()) as site:
        printed = site[SERVER].type("bgplb init --open-firewall")
        join = next(line for line in printed.splitlines() if "bgplb join" in line and "--token" in line)
        site.join = join[join.index("bgplb join") :].replace("--open-firewall", "")
        print(printed, site[GATEWAY].type(f"{site.join} --open-firewall"))
        site[SERVER].type(f"bgplb expose 443/tcp --to {SERVICE}:443 {HIDDEN}")
        yield site


def test_open_firewall_serves_clients_and_keeps_runtime_rules(site):
    site.served()
    for name, host in site.hosts.items():
        assert site.before[name].startswith(host.type(FOREIGN))
        host.type("firewall-cmd --query-port=8080/tcp")
    for zone in ("public", "drop", "internal"):
        assert "7443" not in site[SERVER].type(f"firewall-cmd --permanent --zone={zone} --list-all")
    assert "firewall" not in site[GATEWAY].type(f"{site.join} --open-firewall")


def test_packets_that_are_not_translated_are_forwarded_both_ways(site):
    """firewalld accepts an exposure's packets by itself. Routed pools and outbound hosts need the policies."""
    server = site[SERVER]
    server.type("systemctl stop bgplb-edge-agent")
    server.type("""ip netns add far; ip link add bgplb-t up type veth peer eth0 netns far
        ip address add 198.18.0.1/24 dev bgplb-t; ip -n far address add 198.18.0.2/24 dev eth0
        ip -n far link set eth0 up; ip -n far route add default via 198.18.0.1
        for t in $(nft list tables | grep -o 'bgplb.*'); do nft delete table inet $t; done""")
    ip(site.internet, f"route add 198.18.0.0/24 via {PUBLIC}")
    site.listen(site.client, 80)
    far = "ip", "netns", "exec", "far", "python3", "-c"
    server.run("systemd-run", *far, GREET, "far", "80")
    try:
        assert server.run(*far, FETCH, CLIENT, "80")
        site.wait(lambda: fetch_from(site.client, "198.18.0.2", 80), "a routed address answers", 10)
    finally:
        server.type("ip link delete bgplb-t; systemctl start bgplb-edge-agent")


def test_close_restores_the_firewall_and_doctor_names_the_zone(site):
    for name, host in site.hosts.items():
        host.type("bgplb firewall close")
        assert host.type(FIREWALL) == site.before[name]
    fixes = "--zone=external --add-port=2379/tcp", "--zone=external --add-port=51820/udp"
    site.wait(lambda: all(map(site[SERVER].ask("bgplb", "doctor", "--all").stdout.count, fixes)), "the advice", 30)
    site[SERVER].type("bgplb firewall open")


def test_printed_commands_work_and_rules_recorded_without_a_zone_are_removed(site):
    host = site[GATEWAY]
    printed = host.ask("sh", "-c", site.join).stdout
    host.type("\n".join(line for line in printed.splitlines() if line.startswith("    ")))
    assert "firewall" not in host.type(site.join)
    site.served()
    host.type("firewall-cmd --add-port=7443/tcp; firewall-cmd --permanent --add-port=7443/tcp")
    pairs = [("--add-port=7443/tcp", "--remove-port=7443/tcp")]
    pairs += ((f"--new-{each}", f"--delete-{each}") for each in ("zone=bgplb", "policy=bgplb-in", "policy=bgplb-out"))
    rules = [{"program": "firewall-cmd", "add": ["--permanent", a], "undo": ["--permanent", b]} for a, b in pairs]
    rules.append({"program": "firewall-cmd", "add": ["--reload"], "undo": ["--reload"]})
    host.write("/etc/bgplb/firewall.json", json.dumps(rules))
    host.type("bgplb firewall close; rm /etc/bgplb/firewall.closed.json")
    assert host.type(FIREWALL) == site.before[GATEWAY]


def test_the_site_outlasts_a_reload_and_a_restart_of_firewalld(site):
    site[GATEWAY].type(f"firewall-cmd --zone=home --change-interface=eth0; {site.join} --open-firewall")
    for command in ("firewall-cmd --reload", "systemctl restart firewalld"):
        site.in_parallel(lambda host, command=command: host.type(command))
        site.served()
        assert "3780" in site[GATEWAY].type("firewall-cmd --list-rich-rules")  # eth0 is back in the default zone
        assert "firewall" not in site[GATEWAY].type(site.join)


def routing_changes(host, script):
    """The rules and routes that `script` adds or deletes while the agent is paused. It must then restore them.

    Routes over eth0 do not count: the kernel deletes them when a manager replaces that link's address.
    """
    signal = f"systemctl kill --kill-who=main bgplb-{'edge' if host.name == SERVER else 'node'}-agent -s"
    before = set(host.type(f"{signal} STOP; {ROUTING}").splitlines())
    try:
        assert any("proto 77" in line or "bgplb-" in line for line in before)
        host.type(script)
        changed = set(host.type(ROUTING).splitlines()) ^ before
    finally:
        host.type(f"{signal} CONT")
    host.wait(lambda: before <= set(host.type(ROUTING).splitlines()), "the agent restores its routing", 30)
    return {line for line in changed if " dev eth0 " not in line}


def test_networkd_leaves_rules_and_routes_only_with_the_drop_in(site):
    # networkd has acted once it has deleted a foreign address.
    script = """ip address add 198.18.1.1/32 dev eth0; networkctl reconfigure eth0
        while ip address | grep -q 198.18.1.1; do sleep 0.1; done
        systemctl restart systemd-networkd; until networkctl list eth0 | grep -q configured; do sleep 0.1; done"""
    for host in site.hosts.values():
        assert "networkd" not in host.ask("bgplb", "doctor").stdout
        assert routing_changes(host, script) == set()
        site.served()
    assert routing_changes(site[GATEWAY], f"{DROP_INS} -delete; systemctl restart systemd-networkd; {script}")
    site.served()


def test_networkd_is_not_restarted_if_that_would_delete_an_address(site):
    host = site[GATEWAY]
    assert "may delete 192.168.1.99" in host.type(f"ip address add 192.168.1.99/32 dev eth0; {site.join}")
    assert "systemctl restart systemd-networkd" in host.ask("bgplb", "doctor").stdout
    host.type("ip address delete 192.168.1.99/32 dev eth0")


def test_network_manager_leaves_interfaces_rules_and_routes(site):
    host, address = site[GATEWAY], site.addresses[GATEWAY]
    host.type(f"""systemctl mask --now systemd-networkd.socket systemd-networkd; systemctl start NetworkManager
        nmcli connection add type ethernet con-name lan ifname eth0 ip4 {address}/24 gw4 {first_hop(address)} \
            connection.zone work
        nmcli connection up lan; {site.join} --open-firewall""")
    site.served()
    assert "3780" in host.type("bgplb firewall reload; firewall-cmd --zone=work --list-rich-rules")
    assert host.type("firewall-cmd --get-zone-of-interface=eth0") == "work\n"
    for script in ("nmcli general reload; nmcli device reapply eth0", "systemctl restart NetworkManager; nm-online -s"):
        assert routing_changes(host, script) == set()
        site.served()
    devices = host.type("nmcli -t -f DEVICE,STATE device | grep bgplb-").splitlines()
    assert {line.partition(":")[2] for line in devices} == {"unmanaged"}


def test_reset_and_cleanup_remove_the_drop_ins(site):
    commands = {GATEWAY: "bgplb reset --yes", SERVER: "systemctl stop bgplb-edge-agent; bgplb edge-agent cleanup"}
    for name, command in commands.items():
        assert site[name].type(DROP_INS)
        site[name].type(command)
        assert not site[name].type(DROP_INS)
    assert [line for line in site[GATEWAY].type(FIREWALL).splitlines() if "bgplb" in line or "3780" in line] == []
