"""The rules of `--open-firewall` let clients through a real firewall, and `reset` removes exactly those."""

import asyncio
import shlex
import shutil
from dataclasses import replace
from functools import partial

import msgspec
import pytest

from dataplane.firewall import host_firewall
from dataplane.firewall.evaluation import redirected_port
from dataplane.firewall.host_firewall import BFD, BGP
from dataplane.firewall.host_rules import Rule, missing_rules
from dataplane.firewall.openings import Opening
from orchestrator.process.clock import BootClock
from orchestrator.site import firewall_service
from tests.contract.kernel.forward_path import SERVICES, forward_path
from tests.support.kernel.docker_gateway import DOCKER
from tests.support.kernel.namespaces import inside
from tests.support.pinned import unavailable
from tests.support.waiting import eventually

pytestmark = [pytest.mark.root, pytest.mark.slow]
FIREWALLS = {
    "nftables": """nft 'table ip own { chain in { type filter hook input priority 0; policy drop; tcp dport 22 accept; }
        chain through { type filter hook forward priority 0; policy drop; }; }'""",
    "iptables": "iptables -P INPUT DROP; iptables -P FORWARD DROP; iptables -A INPUT -p udp --dport 51820 -j ACCEPT",
    "Docker": DOCKER,
}


@pytest.mark.parametrize("kind", FIREWALLS)
async def test_firewall_openings_are_added_once_and_removed(make_namespace, tmp_path, kind):
    if not shutil.which("iptables"):
        unavailable("needs iptables")
    openings = Opening("tcp", 7443), Opening("udp", 51820, 8), BGP, BFD
    async with forward_path(make_namespace) as site:
        edge = site.hosts["edge"]
        assert missing_rules(await host_firewall.list_ruleset(edge), openings) == []
        site.run("edge", FIREWALLS[kind])
        assert site.connect(SERVICES[:1]) == 0
        before = await host_firewall.list_ruleset(edge)
        rules = missing_rules(before, openings)
        assert len(rules) == (2 if kind == "Docker" else 6)
        await host_firewall.add(tmp_path, rules, edge)
        await site.served()
        assert missing_rules(await host_firewall.list_ruleset(edge), openings) == []
        assert await host_firewall.remove_added(tmp_path, edge) == []
        assert await host_firewall.list_ruleset(edge) == before


@pytest.mark.parametrize("kind", FIREWALLS)
async def test_firewall_openings_are_restored_once_after_a_reload(make_namespace, tmp_path, kind):
    if not shutil.which("iptables"):
        unavailable("needs iptables")
    openings, logged = (Opening("tcp", 7443), Opening("udp", 51820, 8), BGP, BFD), []
    async with forward_path(make_namespace) as site:
        edge = site.hosts["edge"]
        site.run("edge", FIREWALLS[kind])
        rules = missing_rules(await host_firewall.list_ruleset(edge), openings)
        await host_firewall.add(tmp_path, rules, edge)
        assert await host_firewall.restore(tmp_path, edge) == []
        site.run("edge", "nft flush ruleset; ip link delete docker0 2>/dev/null || true")
        assert await host_firewall.restore(tmp_path, edge) == []
        assert await host_firewall.list_ruleset(edge) == ""
        watch = asyncio.create_task(firewall_service.watch(tmp_path, BootClock(), logged.append, edge))
        try:
            await asyncio.sleep(0.3)
            site.run("edge", FIREWALLS[kind])
            await eventually(lambda: len(logged) >= len(rules), "the rules are restored", 30)
        finally:
            watch.cancel()
        # A firewall that is loaded by several commands may get its rules back in several passes.
        assert sorted(logged) == sorted(f"restored: {rule}" for rule in rules)
        assert missing_rules(await host_firewall.list_ruleset(edge), openings) == []
        assert await host_firewall.close(tmp_path, edge) == []
        assert await host_firewall.restore(tmp_path, edge) == []
        assert missing_rules(await host_firewall.list_ruleset(edge), openings) == rules
        assert await host_firewall.reopen(tmp_path, edge) == rules
        assert missing_rules(await host_firewall.list_ruleset(edge), openings) == []


async def test_firewall_rule_accepting_one_private_range_does_not_cover_a_tunnel_range_outside_it(namespace):
    chain = "type filter hook input priority 0; policy drop; ip saddr 10.0.0.0/8 accept;"
    inside(namespace, "nft", f"table inet own {{ chain in {{ {chain} }}; }}")
    ruleset = await host_firewall.list_ruleset(namespace)
    assert missing_rules(ruleset, [BFD]) == []
    assert len(missing_rules(ruleset, [replace(BFD, tunnel_range="172.29.0.0/16")])) == 1


async def test_firewall_cleanup_keeps_an_operators_rule_for_the_same_port(namespace, tmp_path):
    if not shutil.which("iptables"):
        unavailable("needs iptables")
    inside(namespace, "iptables", "-P", "INPUT", "DROP")
    await host_firewall.add(
        tmp_path, missing_rules(await host_firewall.list_ruleset(namespace), [Opening("tcp", 7443)]), namespace
    )
    inside(namespace, "sh", "-c", "iptables -F; iptables -A INPUT -p tcp --dport 7443 -j ACCEPT")
    assert await host_firewall.remove_added(tmp_path, namespace) == []
    assert "--dport 7443" in inside(namespace, "iptables", "-S").stdout


async def test_a_later_ufw_route_deny_takes_effect(make_namespace, tmp_path, monkeypatch):
    if not shutil.which("ufw"):
        unavailable("needs ufw")
    settings = shutil.copytree("/etc/ufw", tmp_path / "ufw")
    (settings / "sysctl.conf").write_text("")
    async with forward_path(make_namespace) as site:
        edge, stock = site.hosts["edge"], (settings / "after.rules").read_text()

        def confined(script):
            mounts = f"mount --bind {settings} /etc/ufw; mount -t tmpfs none /run"
            site.run("edge", f"unshare --mount sh -ec {shlex.quote(f'{mounts}; {script}')}")

        confined("ufw --force enable")
        await host_firewall.add(
            tmp_path, missing_rules(await host_firewall.list_ruleset(edge), (), ufw_folder=settings), edge
        )
        await site.served()
        confined(f"ufw route deny to {SERVICES[0]}; ufw reload")
        assert (site.connect(SERVICES[:1]), site.connect(SERVICES[1:2])) == (0, 1)
        assert await host_firewall.remove_added(tmp_path, edge) == []
        assert (settings / "after.rules").read_text() == stock
        assert "bgplb-" not in inside(edge, "iptables", "-S").stdout
        confined("ufw route prepend allow out on bgplb-+")
        assert any(SERVICES[0] in each.detail for each in await site.faults("edge") if each.kind == "deny-shadowed")

        old = Rule("ufw", ("route", "prepend", "allow", "out"), ("route", "delete", "allow", "out", "on", "bgplb-+"))
        (tmp_path / host_firewall.ADDED_FILE).write_bytes(msgspec.json.encode([old]))
        real_run = host_firewall.run

        async def run(program, *arguments, **options):
            return (
                confined(shlex.join((program, *arguments)))
                if program == "ufw"
                else await real_run(program, *arguments, **options)
            )

        monkeypatch.setattr(host_firewall, "run", run)
        assert await host_firewall.move_behind_ufw_rules(tmp_path, settings, edge)
        assert "deny-shadowed" not in [each.kind for each in await site.faults("edge")]
        assert (site.connect(SERVICES[:1]), site.connect(SERVICES[1:2])) == (0, 1)


REDIRECTS = """iptables -t nat -N DOCKER
iptables -t nat -A PREROUTING -m addrtype --dst-type LOCAL -j DOCKER
iptables -t nat -A DOCKER ! -i docker0 -p tcp --dport 443 -j DNAT --to 172.17.0.2:8443
iptables -t nat -A DOCKER -d 127.0.0.1 -p tcp --dport 80 -j DNAT --to 172.17.0.2:80
iptables -t nat -A PREROUTING -p tcp --dport 2222 -j REDIRECT --to-ports 22
iptables -t nat -A PREROUTING -d 10.96.0.1 -p tcp --dport 81 -j DNAT --to 10.1.0.2
iptables -t nat -A OUTPUT -p tcp --dport 82 -j REDIRECT --to-ports 3128
ip6tables -t nat -A PREROUTING -p tcp --dport 83 -j REDIRECT --to-ports 22
nft 'table inet own { chain c { type nat hook prerouting priority dstnat
    fib daddr type local udp dport 5000-5010 dnat ip to 10.1.0.2; tcp dport 84 ct status dnat accept; }; }'
nft 'table inet bgplb { chain mapped { tcp dport 85 dnat ip to 10.79.0.1; }; }'"""


async def test_ports_of_foreign_nat_rules_count_as_in_use(make_namespace):
    if not shutil.which("iptables"):
        unavailable("needs iptables")
    async with forward_path(make_namespace) as site:
        site.run("edge", REDIRECTS)
        find = partial(
            redirected_port, await host_firewall.list_ruleset(site.hosts["edge"]), ["127.0.0.1", "203.0.113.1"]
        )
    port, rule = find("tcp", range(400, 500))
    assert port == 443
    assert "chain DOCKER of table ip nat" in rule
    assert find("tcp", range(444, 65536))[0] == 2222
    assert find("udp", range(5005, 5006))[0] == 5005
    assert find("udp", range(1, 5000)) is None
    assert find("udp", range(5011, 65536)) is None
    assert find("tcp", range(1, 443)) is None


async def test_firewall_setup_proposes_ip6tables_rules_for_an_ipv6_forward_drop_policy(make_namespace):
    if not shutil.which("ip6tables"):
        unavailable("needs iptables")
    async with forward_path(make_namespace) as site:
        site.run("edge", "ip6tables -P FORWARD DROP")
        rules = missing_rules(await host_firewall.list_ruleset(site.hosts["edge"]), ())
    assert [rule.program for rule in rules] == ["ip6tables"] * 2
