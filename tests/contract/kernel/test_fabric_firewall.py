"""The rules of `--open-firewall` for egress are accepted by real firewalls, recognised again, and removed.

tests/e2e/send_egress/test_manual.py sends tenants' traffic through them.
"""

import shlex
import shutil

import pytest

from dataplane.firewall import host_firewall
from dataplane.firewall.host_rules import missing_rules
from dataplane.firewall.openings import EGRESS_PROBES, fabric_traffic
from orchestrator.config.egress import Egress
from orchestrator.doctor.finding import Severity
from orchestrator.doctor.host import check_fabric_firewall
from tests.support.kernel.namespaces import inside
from tests.support.pinned import unavailable

pytestmark = pytest.mark.root
EGRESS = Egress(interface="fab0", router="2001:db8:f0::1", segments="2001:db8:5000::/36", locator="2001:db8:500a::/48")
TRAFFIC = {
    "compute": fabric_traffic("fab0", EGRESS.segments, EGRESS.router, None, tenants=True),
    "gateway": fabric_traffic("fab0", EGRESS.segments, EGRESS.router, "2001:db8:f0::a", bgp=True, tenants=False),
    "edge": EGRESS_PROBES,
}
# The accept rules are for other traffic, and must not count.
FIREWALLS = {
    "nftables": """nft 'table inet own {
        chain in { type filter hook input priority 0; policy drop; tcp dport 22 accept; iifname "eth0" accept; }
        chain through { type filter hook forward priority 0; policy drop; iifname "tenant1" accept; }; }'""",
    "iptables": """for each in iptables ip6tables; do
        $each -P INPUT DROP; $each -P FORWARD DROP; $each -A FORWARD -i docker0 -j ACCEPT; done""",
}
COUNTS = {"compute": {"nftables": 3, "iptables": 4}, "gateway": {"nftables": 3, "iptables": 3}}


async def missing(namespace, role):
    ruleset = await host_firewall.list_ruleset(namespace)
    return missing_rules(ruleset, TRAFFIC[role], forwarding=False, thorough=True)


@pytest.mark.parametrize("role", TRAFFIC)
@pytest.mark.parametrize("kind", FIREWALLS)
async def test_rules_for_egress_are_added_once_restored_and_removed(namespace, tmp_path, kind, role):
    if kind == "iptables" and not shutil.which("ip6tables"):
        unavailable("needs iptables")
    assert await missing(namespace, role) == []
    inside(namespace, "sh", "-ec", FIREWALLS[kind])
    before, rules = await host_firewall.list_ruleset(namespace), await missing(namespace, role)
    assert len(rules) == (2 if role == "edge" else COUNTS[role][kind])
    await host_firewall.add(tmp_path, rules, namespace)
    assert (await missing(namespace, role), await host_firewall.restore(tmp_path, namespace)) == ([], [])
    assert await host_firewall.close(tmp_path, namespace) == []
    assert await host_firewall.list_ruleset(namespace) == before
    await host_firewall.reopen(tmp_path, namespace)
    inside(namespace, "sh", "-ec", f"nft flush ruleset; {FIREWALLS[kind]}")
    assert await host_firewall.restore(tmp_path, namespace) == rules


async def test_a_rule_for_new_connections_does_not_admit_untracked_srv6_and_a_ban_keeps_its_place(namespace, tmp_path):
    rules = 'ip6 saddr 2001:db8:bad::/48 drop; iifname "fab0" ct state new accept; counter drop'
    inside(namespace, "nft", f"table inet own {{ chain in {{ type filter hook input priority 0; {rules}; }}; }}")
    (finding,) = await check_fabric_firewall(EGRESS, compute=True, namespace=namespace)
    assert finding.word == Severity.FAIL
    inside(namespace, "sh", "-ec", finding.cure.partition("or run: ")[2])
    listing = await host_firewall.list_ruleset(namespace)
    assert listing.index("2001:db8:bad::/48") < listing.index(EGRESS.segments) < listing.index("counter drop")
    assert [each.word for each in await check_fabric_firewall(EGRESS, compute=True, namespace=namespace)] == [
        Severity.OK
    ]


@pytest.mark.slow
async def test_ufw_takes_the_rules_for_egress_and_a_later_join_keeps_them(namespace, tmp_path, monkeypatch):
    if not shutil.which("ufw"):
        unavailable("needs ufw")
    settings = shutil.copytree("/etc/ufw", tmp_path / "ufw")
    (settings / "sysctl.conf").write_text("")

    async def run(*command, **_):
        script = f"mount --bind {settings} /etc/ufw; mount -t tmpfs none /run; {shlex.join(command)}"
        done = inside(namespace, "unshare", "--mount", "sh", "-ec", script)
        assert done.returncode == 0, done.stderr

    monkeypatch.setattr(host_firewall, "run", run)
    await run("ufw", "--force", "enable")
    assert await missing(namespace, "edge") == []
    for role, count in (("compute", 2), ("gateway", 2)):
        rules = await missing(namespace, role)
        assert [rule.program for rule in rules] == ["ufw"] * count
        await host_firewall.add(tmp_path, rules, namespace)
        assert await host_firewall.move_behind_ufw_rules(tmp_path, settings, namespace) == []
        assert await missing(namespace, role) == []
    assert await host_firewall.remove_added(tmp_path, namespace) == []
    assert "fab0" not in await host_firewall.list_ruleset(namespace)
