"""The life cycle of a site made by `init` and `join`, on systemd hosts without bgplb's packages.

test_quick_start.py plays the five commands from the packages; tests/contract/auth/test_join.py covers the protocol.
"""

import json
import re
from pathlib import Path

import pytest

from orchestrator.api import ExitCode
from tests.support.daemons.box import REPOSITORY
from tests.support.pinned import bundled_etcd
from tests.support.sites.joining_hosts import NAME, PUBLIC, Host, hosts, join_line
from tests.support.sites.systemd_machine import PROGRAM

__all__ = ["hosts"]

pytestmark = [pytest.mark.chaos, pytest.mark.timeout(600)]
FIREWALL = """table inet filter {
  chain input { type filter hook input priority 0; policy drop
    iifname "lo" accept; ct state established,related accept; meta l4proto icmp accept; }
  chain forward { type filter hook forward priority 0; policy drop; }
}"""
POOL = """apiVersion: networking.example.net/v1alpha1
kind: EIPPool
metadata: {name: web}
spec: {aggregate: 192.0.2.0/24, addresses: [192.0.2.0/26], gatewayRef: default}
"""
GROUP = """apiVersion: networking.example.net/v1alpha1
kind: EdgeGateway
metadata: {name: default}
spec:
  edges: [{name: server, endpoint: 203.0.113.10, asn: 64512}]
  gateways: [gw-a]
  gatewayASN: 64513
  failover: {profile: wan}
"""
FOOTPRINT = """find /etc/bgplb /etc/systemd/system /var/lib/bgplb* /var/lib/etcd/bgplb* ! -type d 2>/dev/null |
    grep -v manifests.old | sort; nft list ruleset; ip -brief link; ip rule; pgrep -l 'bgplb|bird|wireguard' || true"""
ASK_ETCD = f"""cd /etc/bgplb; curl -sf --noproxy '*' -m 10 --cacert ca.pem --cert bgplb-node-*.pem \\
    --key bgplb-node-*.key https://{NAME}:2379/version || echo refused"""
WITHOUT_VERSION_CHECK = """from unittest.mock import AsyncMock
from orchestrator.site import preflight
preflight.check_etcd_fixes = AsyncMock()"""
"""Sets a site up as if it predated the check."""


def owner(server: Host) -> str:
    return str(json.loads(server.ask("bgplb", "status", "-o", "json").stdout)["pools"][0]["owner"])


def test_setup_refuses_a_kernel_only_for_what_the_role_always_needs(hosts: dict[str, Host]) -> None:
    server, gateway, _ = hosts.values()
    pristine = {name: host.type(FOOTPRINT) for name, host in hosts.items()}
    server.lose_modules("counter")
    assert "nft_counter" in server.bgplb(f"init --address {NAME}", ExitCode.PREREQUISITE)
    assert server.type(FOOTPRINT) == pristine["server"]
    server.lose_modules("jhash")
    output = server.bgplb(f"init --address {NAME}")
    assert output.count("note: the kernel lacks the module nft_hash") == 1 and "--spread" in output
    assert re.search(r"warn +kernel: .*nft_hash", server.ask("bgplb", "doctor").stdout)

    gateway.lose_modules("dnat")
    assert "nft_nat" in gateway.bgplb(join_line(output), ExitCode.PREREQUISITE)
    assert gateway.type(FOOTPRINT) == pristine["gw-a"]
    gateway.lose_modules("fib")
    assert re.search("note: .*nft_fib_inet.*--to gateway", gateway.bgplb(join_line(output)))


def test_site_survives_interrupted_setup_renewal_removal_and_reset(hosts: dict[str, Host]) -> None:
    server, first, second = hosts.values()
    for host in hosts.values():
        host.run("nft", FIREWALL)
    pristine = {name: host.type(FOOTPRINT) for name, host in hosts.items()}

    server.kill_at(f"init --address {NAME}", "/etc/bgplb/ca.pem")
    completed = server.bgplb(f"init --address {NAME}")
    assert "tcp dport 2379 accept" in completed
    started = [server.main_pid(unit) for unit in ("etcd", "bgplb-orchestrator", "bgplb-edge-agent")]
    join, tokens = join_line(completed) + " --open-firewall", server.bgplb("token list")
    assert "--token" not in server.bgplb("init --open-firewall") and server.bgplb("token list") == tokens
    server.type(f"nft delete table inet filter; nft '{FIREWALL}'")  # as after a reboot
    server.type("systemctl is-enabled bgplb-firewall; systemctl start bgplb-firewall")
    first.kill_at(join, "/etc/bgplb/membership.yaml")
    assert "LAN address 192.168.1.11, ping targets 192.168.1.1" in first.bgplb(join)
    second.bgplb(join)
    agent = first.main_pid("bgplb-node-agent")
    assert "all files are in place" in first.bgplb(f"join {NAME}")
    server.write("/etc/bgplb/manifests/web.yaml", POOL)
    server.wait(lambda: "OK: 1 of 1" in server.ask("bgplb", "status").stdout, "a served pool", 90)

    for host, name in ((server, "etcd-server"), (first, "bgplb-node-gw-a")):
        before = host.read(f"/etc/bgplb/{name}.pem")
        host.type("""systemctl is-active bgplb-renew.timer
            sed -i 's/ renew$/ renew --force/' /etc/systemd/system/bgplb-renew.service; systemctl daemon-reload
            systemctl restart bgplb-renew || { journalctl -u bgplb-renew; false; }""")
        assert host.read(f"/etc/bgplb/{name}.pem") != before
    served = server.type("openssl s_client -connect 10.0.0.4:2379 </dev/null || true")
    assert server.read("/etc/bgplb/etcd-server.pem") in served
    assert started == [server.main_pid(unit) for unit in ("etcd", "bgplb-orchestrator", "bgplb-edge-agent")]
    assert agent == first.main_pid("bgplb-node-agent")
    server.bgplb("site apply /etc/bgplb/site/site.yaml")
    keys = [line for host in hosts.values() for line in host.type("find /etc/bgplb -name '*.key' | xargs cat").split()]

    removed = hosts[owner(server)]
    other = second if removed is first else first
    assert "ok" in next(line for line in server.ask("bgplb", "doctor").stdout.splitlines() if "etcd revocation" in line)
    assert removed.type(ASK_ETCD).startswith('{"etcdserver"')
    server.type("sed -i /CRL/d /etc/bgplb/etcd.env; rm /etc/bgplb/etcd.crl")  # as 0.3.0 left it
    record = json.loads(server.read("/etc/bgplb/joined.json"))
    record["files"]["etcd.env"] = server.run("sha256sum", "/etc/bgplb/etcd.env").split()[0]
    server.write("/etc/bgplb/joined.json", json.dumps(record), 0o600)
    server.run("systemctl", "restart", "etcd")
    etcd = server.main_pid("etcd")
    assert "its access revoked" in server.bgplb(f"gateway remove {removed.name}")
    assert server.main_pid("etcd") != etcd, "only a restart ends open connections"
    assert (removed.type(ASK_ETCD).strip(), "etcdserver" in other.type(ASK_ETCD)) == ("refused", True)
    server.wait(lambda: f"bgplb:{removed.name}" not in server.run("ip", "link"), "the tunnel's removal")
    assert "was removed" in removed.bgplb("renew --force", ExitCode.REFUSED)
    assert "no other gateway is ready" in server.bgplb(f"gateway remove {other.name}", ExitCode.REFUSED)
    server.bgplb(f"gateway remove {other.name} --force")
    server.wait(lambda: "OUTAGE" in server.ask("bgplb", "status").stdout, "the outage in status")
    removed.bgplb("reset --yes")
    assert "is revoked" in removed.bgplb(join, ExitCode.REFUSED)
    removed.bgplb(f"{join_line(server.bgplb('token create'))} --open-firewall --name {other.name}")
    server.wait(lambda: "1 of 1 pools served" in server.ask("bgplb", "status").stdout, "a served pool", 90)
    server.wait(lambda: server.property("bgplb-join", "ActiveState") == "inactive", "the endpoint's exit", 60)

    assert "confirm with --yes" in server.type("bgplb reset </dev/null 2>&1 || true")
    for name, host in hosts.items():
        host.bgplb("reset --yes")
        assert host.type(FOOTPRINT) == pristine[name]
        journal = host.run("journalctl", "-o", "cat")
        assert not any(line in host.output + journal for line in keys if len(line) > 40)
        assert join.split()[3].split(".")[1] not in journal


def test_documented_commands_replace_debians_etcd_under_a_running_site(hosts: dict[str, Host]) -> None:
    server, first, second = hosts.values()
    server.receive([fixed := Path(bundled_etcd())], "/root")
    server.type(f"""umount /usr/bin/etcd; mv {fixed.name} etcd; mkdir -p /var/bin /var/bin-work /var/lib/dpkg/updates
        touch /var/lib/dpkg/status
        mount -t overlay -o lowerdir=/usr/bin,upperdir=/var/bin,workdir=/var/bin-work bin /usr/bin""")
    pristine = server.type(FOOTPRINT)
    assert "docs/guides/fixed-etcd.md#run-a-fixed-etcd" in server.bgplb(f"init --address {NAME}", ExitCode.PREREQUISITE)
    assert server.type(FOOTPRINT) == pristine
    server.write("/usr/local/bin/unchecked", PROGRAM.replace("\nmain()", f"\n{WITHOUT_VERSION_CHECK}\nmain()"), 0o755)
    join = join_line(server.type(f"/usr/local/bin/unchecked init --address {NAME} 2>&1"))
    for host in (first, second):
        host.bgplb(join)
    server.write("/etc/bgplb/manifests/web.yaml", POOL)
    degraded = re.compile(r"(?s)DEGRADED(?=.*1 of 1 pools served)(?=.*lacks security fixes)")
    server.wait(lambda: degraded.search(server.ask("bgplb", "status").stdout), "a served pool", 90)
    assert "lacks security fixes" in server.bgplb("doctor")
    before = owner(server)
    (commands,) = re.findall(r"(?s)```sh\n(dpkg-divert.*?)```", (REPOSITORY / "docs/guides/fixed-etcd.md").read_text())
    server.type(commands)
    server.wait(lambda: "OK: 1 of 1" in server.ask("bgplb", "status").stdout, "a served pool", 90)
    assert "etcd 3.5.37 has the security fixes" in server.bgplb("doctor")
    assert owner(server) == before
    assert "its access revoked" in server.bgplb(f"gateway remove {before}")
    assert hosts[before].type(ASK_ETCD).strip() == "refused"
    server.wait(lambda: "1 of 1 pools served" in server.ask("bgplb", "status").stdout, "a served pool", 90)


def test_init_refuses_an_etcd_with_existing_data_or_settings_and_changes_nothing(hosts: dict[str, Host]) -> None:
    server = hosts["server"]
    assert "10.0.0.4 is private" in server.bgplb("init", ExitCode.BAD_INPUT)
    server.type("systemctl start etcd; etcdctl put mine precious")
    pristine = server.type(FOOTPRINT)
    assert "clients have stored data" in server.bgplb(f"init --address {PUBLIC}", ExitCode.REFUSED)
    server.write("/etc/default/etcd", "ETCD_NAME=mine\n")
    assert "/etc/default/etcd has settings" in server.bgplb(f"init --address {PUBLIC}", ExitCode.REFUSED)
    assert "nothing to undo" in server.bgplb("reset --yes")
    assert server.type(FOOTPRINT) == pristine
    assert "precious" in server.type("etcdctl get mine")


def test_a_site_file_may_put_the_orchestrator_on_a_gateway(hosts: dict[str, Host]) -> None:
    shared, edge = hosts["gw-a"], hosts["server"]
    host = "[{name: gw-a, address: 192.168.1.11}]"
    shared.write("/root/site.yaml", f"{{orchestrators: {host}, gateways: {host}, edges: [server]}}")
    shared.write("/root/manifests/all.yaml", f"{POOL}---\n{GROUP}")
    shared.bgplb("site apply /root/site.yaml")
    for each in (shared, edge):
        each.type("cp -r /opt/bgplb/deploy/systemd/* /etc/systemd/system; systemctl daemon-reload; mkdir /etc/bgplb")
        each.run("systemd-sysusers", "--inline", "u bgplb")
        each.write("/root/own.yaml", shared.read(f"/root/machines/{each.name}.yaml"), 0o600)
        each.bgplb("site join /root/own.yaml")
    shared.wait(lambda: "1 of 1 pools served" in shared.ask("bgplb", "status").stdout, "a served pool", 90)
    shared.type("systemctl stop bgplb-orchestrator; test -S /run/bgplb/bird.ctl")
