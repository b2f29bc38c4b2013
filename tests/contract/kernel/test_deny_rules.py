"""Added and printed firewall rules serve a public client at a private pool address, and a denied client stays out."""

import shlex
import shutil
import sys
from dataclasses import replace

import pytest

from dataplane.firewall import host_firewall
from dataplane.firewall.advice import one_line
from dataplane.firewall.host_rules import missing_rules
from fsm.records.forwarding import Forward, PortMapping
from orchestrator.doctor.conflicts import check_docker_order
from orchestrator.site.setup.firewall_rules import commands_to_open
from tests.contract.kernel.forward_path import SERVICES, forward_path
from tests.support.pinned import unavailable
from tests.support.repository.pages import read_page

pytestmark = [pytest.mark.root, pytest.mark.slow]
ALLOWED, DENIED, POOL = "198.51.100.2", "198.51.100.3", "10.79.0.1"
PRIVATE = "10.0.0.0/8,172.16.0.0/12,192.168.0.0/16"
DOCKER = """iptables -N DOCKER-USER; iptables -I FORWARD -i docker0 ! -o docker0 -j ACCEPT
    iptables -I FORWARD -j DOCKER-USER"""
UFW = f"ufw --force enable; ufw route deny from {DENIED}"


def no_public_to_private(opening, first="iptables -A DOCKER-USER -j ufw-user-forward"):
    """Rules that keep the internet away from containers, in the manner of ufw-docker."""
    return f"""{DOCKER}; {first}; iptables -N refuse; iptables -A refuse -j DROP
        iptables -A DOCKER-USER -s {PRIVATE} -j RETURN; iptables -A DOCKER-USER -d {PRIVATE} {opening} -j refuse
        iptables -A DOCKER-USER -j RETURN"""


FIREWALLS = {
    "ufw": UFW,
    "ufw-docker": f"{UFW}; {no_public_to_private('-m conntrack --ctstate NEW')}",
    "ufw-docker by flags": f"{UFW}; {no_public_to_private('-p tcp --syn')}",
    "Docker before ufw": f"{UFW}; {no_public_to_private('-p tcp --syn', 'true')}",
    "Docker": f"""{DOCKER}; iptables -P FORWARD DROP; iptables -A DOCKER-USER
        iptables -A DOCKER-USER -s {DENIED} -j DROP; iptables -A DOCKER-USER -j RETURN""",
    "iptables": f"""iptables -N bans; iptables -A bans -s {DENIED} -j DROP
        iptables -A FORWARD -j bans; iptables -A FORWARD -j REJECT""",
    "nftables": f"""nft 'table ip own {{ set bans {{ type ipv4_addr; elements = {{ {DENIED} }}; }}
        chain through {{ type filter hook forward priority 0; policy drop; ip saddr @bans drop
            limit rate 5/second reject; tcp dport 25 drop; }}; }}'""",
}


@pytest.fixture
async def site(make_namespace, tmp_path):
    """An edge that maps the service's address to a private pool address, as for an exposure."""
    if not shutil.which("ufw"):
        unavailable("needs ufw")
    async with forward_path(make_namespace) as made:
        made.ufw = shutil.copytree("/etc/ufw", tmp_path / "ufw")
        (made.ufw / "sysctl.conf").write_text("")
        for host, old, new in (("edge", SERVICES[0], POOL), ("gateway", POOL, "10.10.0.2")):
            chain = f"type nat hook prerouting priority dstnat; ip daddr {old} dnat to {new};"
            made.run(host, f"nft 'table ip mapping {{ chain c {{ {chain} }}; }}'")
        made.run("edge", f"ip route add {POOL} via 10.77.0.2")
        made.run("client", f"ip addr add {DENIED}/32 dev lo")
        mappings = (PortMapping(SERVICES[0], "tcp", 443, 443, POOL),)
        made.layouts["edge"] = replace(made.layouts["edge"], prefixes={f"{POOL}/32": "bgplb-g0"}, mappings=mappings)
        assert served(made) == (10, 10)
        yield made


def configure(site, host, script):
    mounts = f"mount --bind {site.ufw} /etc/ufw; mount -t tmpfs none /run"
    site.run(host, f"unshare --mount sh -ec {shlex.quote(f'{mounts}; {script}')}")


def served(site):
    """How many of ten connections succeed, for the allowed and the denied client."""
    counts = []
    for source in (ALLOWED, DENIED):
        site.run("client", f"ip route change default via 203.0.113.2 src {source}")
        counts.append(site.connect(SERVICES[:1], [443] * 10))
    return tuple(counts)


async def open_firewall(site, host):
    ruleset = await host_firewall.list_ruleset(site.hosts[host])
    rules = missing_rules(ruleset, (), ufw_folder=site.ufw, thorough=True)
    await host_firewall.add(site.ufw.parent, rules, site.hosts[host])
    return rules


@pytest.mark.parametrize("host", ["edge", "gateway"])
@pytest.mark.parametrize("kind", FIREWALLS)
async def test_added_rules_follow_the_operators_deny_rules(site, tmp_path, kind, host):
    configure(site, host, FIREWALLS[kind])
    before = await host_firewall.list_ruleset(site.hosts[host])
    assert served(site) == (0, 0)
    await open_firewall(site, host)
    assert served(site) == (10, 0)
    assert await open_firewall(site, host) == []
    assert await host_firewall.remove_added(tmp_path, site.hosts[host]) == []
    assert await host_firewall.list_ruleset(site.hosts[host]) == before


@pytest.mark.parametrize("kind", FIREWALLS)
async def test_dropping_all_public_clients_is_certain_and_the_fix_follows_deny_rules(site, kind):
    configure(site, "edge", FIREWALLS[kind])
    (fault,) = await site.faults("edge")
    assert fault.certain
    configure(site, "edge", fault.fix)
    assert served(site) == (10, 0)
    assert await site.faults("edge") == ()


def manual_rules():
    return next(
        x for x in read_page("docs/guides/firewall.md").section("Rules").blocks("sh") if x.startswith("ufw")
    ).strip()


@pytest.mark.parametrize("host", ["edge", "gateway"])
@pytest.mark.parametrize("source", ["added", "printed", "manual"])
@pytest.mark.parametrize("deny_first", [True, False])
async def test_ufw_route_deny_works_in_either_order_and_only_denying_everyone_is_a_fault(
    site, host, source, deny_first
):
    if host == "gateway":
        site.layouts[host] = replace(site.layouts[host], forwards=(Forward(POOL, "tcp", 443, 443, "10.10.0.2", 443),))
    deny = f"ufw route deny from {DENIED}; ufw route deny to any port 25"
    configure(site, host, f"ufw --force enable; {deny if deny_first else 'true'}")
    if source == "added":
        await open_firewall(site, host)
    else:
        printed = one_line(missing_rules(await host_firewall.list_ruleset(site.hosts[host]), ()))
        configure(site, host, printed if source == "printed" else manual_rules())
    configure(site, host, "true" if deny_first else deny)
    assert served(site) == (10, 0)
    assert await site.faults(host, lambda: site.connect(SERVICES[:1], [443] * 10), rounds=6) == (), "only DENIED asks"

    configure(site, host, "ufw route deny to any port 443 proto tcp")
    assert served(site) == (0, 0)
    (fault,) = (each for each in await site.faults(host) if each.certain)
    assert "443/tcp" in fault.detail
    assert "ufw delete" in fault.fix and "allow" not in fault.fix


@pytest.mark.parametrize("host", ["edge", "gateway"])
@pytest.mark.parametrize("kind", ["ufw", "ufw-docker"])
async def test_a_deny_behind_route_allow_rules_is_one_fault_whose_fix_spares_the_other_clients(site, host, kind):
    configure(site, host, f"ufw route allow in on bgplb-+; ufw route allow out on bgplb-+; {FIREWALLS[kind]}")
    assert served(site) == (10, 10)
    (fault,) = await site.faults(host)
    assert (fault.kind, fault.certain, DENIED in fault.detail) == ("deny-shadowed", False, True)
    configure(site, host, fault.fix)
    assert served(site) == (10, 0)
    assert await site.faults(host) == ()


async def test_rules_in_after_rules_alone_are_an_outage_that_a_repeat_repairs(site):
    configure(site, "edge", "ufw --force enable")
    await open_firewall(site, "edge")
    configure(site, "edge", no_public_to_private("-p tcp --syn") + "; ufw route allow proto tcp to any port 8080")
    assert served(site) == (0, 0)
    assert [fault.certain for fault in await site.faults("edge")] == [True]
    await open_firewall(site, "edge")
    assert served(site) == (10, 10)
    configure(site, "edge", f"ufw route deny from {DENIED}")
    assert served(site) == (10, 0)


async def test_restored_rules_follow_the_deny_rules_of_the_reloaded_firewall(site, tmp_path):
    configure(site, "edge", "iptables -A FORWARD -j REJECT")
    rules = await open_firewall(site, "edge")
    configure(site, "edge", "iptables -F; " + FIREWALLS["iptables"])
    assert await host_firewall.restore(tmp_path, site.hosts["edge"]) == rules
    assert served(site) == (10, 0)


async def test_rules_are_added_before_docker_sets_its_drop_policy(site):
    configure(site, "edge", DOCKER)
    assert missing_rules(await host_firewall.list_ruleset(site.hosts["edge"]), ()) == []
    assert len(await check_docker_order(site.hosts["edge"])) == 1
    await open_firewall(site, "edge")
    assert await check_docker_order(site.hosts["edge"]) == []
    configure(site, "edge", "iptables -P FORWARD DROP")
    assert served(site) == (10, 10)


async def test_the_operators_narrower_rules_for_the_tunnels_are_not_widened(site):
    rules = f"iptables -A FORWARD -i bgplb-+ -j ACCEPT; iptables -A FORWARD -o bgplb-+ -s {ALLOWED} -j ACCEPT"
    configure(site, "edge", f"iptables -P FORWARD DROP; {rules}")
    assert await open_firewall(site, "edge") == []
    assert served(site) == (10, 0)


async def test_firewall_that_forwards_only_tcp_is_opened(site):
    configure(site, "edge", "iptables -P FORWARD DROP; iptables -A FORWARD -p tcp -j ACCEPT")
    assert await open_firewall(site, "edge") != []
    assert await open_firewall(site, "edge") == []


async def test_advice_for_the_live_page_opens_only_the_interface_of_its_address(site):
    configure(site, "edge", "ufw --force enable")
    site.listen("edge", 8080)
    script = f"from {commands_to_open.__module__} import *; print(*commands_to_open('203.0.113.2', 8080))"
    advise = shlex.join([sys.executable, "-c", script])
    assert site.connect(["203.0.113.2"], [8080]) == 0
    configure(site, "edge", site.run("edge", advise))
    assert (site.connect(["203.0.113.2"], [8080]), site.connect(["10.77.0.1"], [8080], host="gateway")) == (1, 0)
    assert site.run("edge", advise).strip() == ""


@pytest.mark.parametrize(("ports", "blocked"), [("0:443", True), ("0:442", False), ("443:", True), ("444:", False)])
async def test_open_ended_port_ranges_are_evaluated(site, ports, blocked):
    configure(site, "edge", f"iptables -A FORWARD -d {POOL} -p tcp --dport {ports} -j DROP")
    assert served(site)[0] == (0 if blocked else 10)
    assert any(fault.certain for fault in await site.faults("edge")) == blocked
