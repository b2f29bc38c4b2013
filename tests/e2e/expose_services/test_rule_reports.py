"""Faults of owning nftables rules that other projects have reported, in the home lab. The tests run in order."""

import json
import re
from ipaddress import IPv4Address

import pytest
from bgplb_lab.addresses import CLIENT
from bgplb_lab.demo import EDGE

from tests.e2e.expose_services.missing_modules import EXPRESSIONS, refuse
from tests.e2e.expose_services.standing_lab import agent_of
from tests.support.host_step import HIDDEN
from tests.support.lab.home import ECHO, home_lab
from tests.support.waiting import until_equal

pytestmark = [pytest.mark.alone, pytest.mark.lab, pytest.mark.chaos, pytest.mark.timeout(400)]
GATEWAYS = ("gw-a", "gw-b")
HOSTS = (EDGE, *GATEWAYS)
OPEN, BANNED = 443, 444
OTHERS = [str(IPv4Address("172.16.0.0") + 2 * each) for each in range(3000)]


@pytest.fixture(scope="module")
def lab():
    with home_lab("reports") as lab:
        expose(lab, f"{OPEN}/tcp --to {ECHO} {HIDDEN} --allow any")
        expose(lab, f"{BANNED}/tcp --to {ECHO} {HIDDEN} --limit 50")
        ban(lab, CLIENT)
        yield lab


def expose(lab, line):
    done = lab.expose(*line.split())
    assert done.returncode == 0, done.stdout + done.stderr


def ban(lab, *clients):
    """The client is in the middle of a list that is long enough for a table of its own."""
    lab.path_in(EDGE, "/run/bans.txt").write_text("\n".join([*OTHERS, *clients, "203.0.113.200"]))
    expose(lab, f"{BANNED}/tcp --deny-file /run/bans.txt")


def served(lab):
    return [port for port in (OPEN, BANNED) if lab.ask(port)]


def listing(lab, host):
    return lab.run_on(host, "nft", "--stateless", "list", "ruleset")


def most_copies(lab, host):
    """How often the most frequent rule occurs in its chain."""
    objects = json.loads(lab.run_on(host, "nft", "--json", "--terse", "list", "ruleset"))["nftables"]
    rules = [json.dumps([x["table"], x["chain"], x["expr"]]) for each in objects if (x := each.get("rule"))]
    rules = [re.sub(r'"(packets|bytes)": \d+', "", each) for each in rules]
    return max(map(rules.count, rules), default=0)


def load(lab, host, script):
    lab.run_on(host, "sh", "-c", "cat >/run/nftables.conf && nft -f /run/nftables.conf", stdin=script)


def test_rules_and_bans_return_after_the_firewall_restarts(lab):
    """fail2ban/fail2ban#2480 and NixOS/nixpkgs#286584: the unit flushes at its stop, and again at its start."""
    for host in HOSTS:
        lab.run_on(host, "nft", "flush", "ruleset")
        load(lab, host, "flush ruleset\ntable inet filter {\n}\n")
    until_equal(lambda: served(lab), [OPEN])
    until_equal(lambda: "ct count over 50" in listing(lab, EDGE), True)
    lab.wait_until_ok()
    assert served(lab) == [OPEN]


def test_a_saved_rule_set_that_is_loaded_on_top_leaves_no_duplicates(lab):
    """zevenet/nftlb#14 and firewalld/firewalld#1006: each load, and each start of the daemon, added the rules again."""
    before = {host: most_copies(lab, host) for host in HOSTS}
    for host in HOSTS:
        load(lab, host, listing(lab, host))
    until_equal(lambda: {host: most_copies(lab, host) for host in HOSTS}, before)

    lab.command(EDGE, {"cmd": "kill", "name": agent_of(lab, EDGE), "hold": True})
    load(lab, EDGE, listing(lab, EDGE))
    assert most_copies(lab, EDGE) == 2 * before[EDGE]
    lab.command(EDGE, {"cmd": "start", "name": agent_of(lab, EDGE)})
    until_equal(lambda: most_copies(lab, EDGE), before[EDGE])
    lab.wait_until_ok()
    assert served(lab) == [OPEN]


def test_a_set_follows_its_list_after_it_is_emptied_or_restored(lab):
    """NethServer/dev#7635: lifted bans stayed in the set, and new ones did not reach it."""
    (name,) = re.findall(r"(?m)^\tset (\w+) \{", lab.run_on(EDGE, "nft", "--terse", "list table inet bgplb_lists"))
    lab.run_on(EDGE, "nft", f"flush set inet bgplb_lists {name}")
    until_equal(lambda: served(lab), [OPEN])
    until_equal(lambda: "203.0.113.200" in listing(lab, EDGE), True)
    with_ban = listing(lab, EDGE)
    ban(lab)
    assert served(lab) == [OPEN, BANNED]
    load(lab, EDGE, f"flush ruleset\n{with_ban}")
    until_equal(lambda: served(lab), [OPEN, BANNED])
    ban(lab, CLIENT)
    assert served(lab) == [OPEN]


def test_a_rule_set_from_before_a_ban_serves_nobody_until_it_is_repaired(lab):
    """The agent is stopped, so that the moment before the repair lasts."""
    ban(lab)
    until_equal(lambda: listing(lab, EDGE).count("oifgroup !="), 2)
    before_ban = listing(lab, EDGE)
    ban(lab, CLIENT)
    lab.command(EDGE, {"cmd": "kill", "name": agent_of(lab, EDGE), "hold": True})
    load(lab, EDGE, f"flush ruleset\n{before_ban}")
    assert served(lab) == []
    load(lab, EDGE, "flush ruleset\n" + re.sub(r"(?m)^.*(oifgroup !=|meta mark set).*$", "", before_ban))
    assert served(lab) == [OPEN], "a copy without the check gets no reply past the leak guard"
    lab.command(EDGE, {"cmd": "start", "name": agent_of(lab, EDGE)})
    lab.wait_until_ok()
    assert served(lab) == [OPEN]


def test_refused_statistics_stop_no_port(lab):
    """kubernetes/kubernetes#142068: one missing module for counters failed every sync, while the proxy was healthy."""
    expose(lab, f"{BANNED}/tcp --limit none")
    for host in HOSTS:
        refuse(lab, host, "counter name", "limit rate")
        lab.run_on(host, "nft", "flush", "ruleset")
    until_equal(lambda: served(lab), [OPEN])
    expose(lab, f"445/tcp --to {ECHO} {HIDDEN} --allow any")
    assert lab.ask(445)
    until_equal(lambda: "nft_objref" in lab.bgplb("status").stdout, True)
    assert re.search("kernel: .*nft_objref", lab.bgplb("doctor", on=EDGE).stdout)
    for host in HOSTS:
        refuse(lab, host)
    lab.wait_until_ok()


def test_gateways_without_fib_serve_all_that_does_not_need_it(lab):
    """siderolabs/pkgs#951: the rules of a few Services had `fib`, and no Service got any rule."""
    for host in GATEWAYS:
        refuse(lab, host, EXPRESSIONS["nft_fib_inet"])
    owner = lab.owner()
    done = lab.expose("446/tcp", "--to", "gateway:8080", "--check", "none", "--wait", "15")
    assert done.returncode != 0 and "nft_fib_inet" in done.stderr, done.stdout + done.stderr
    for host in GATEWAYS:
        lab.run_on(host, "nft", "flush", "ruleset")
    until_equal(lambda: served(lab), [OPEN])
    until_equal(lambda: "nft_fib_inet" in lab.bgplb("status").stdout, True)
    assert lab.owner() == owner
