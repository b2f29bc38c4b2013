"""The indexed source rules select the same packets as one rule per prefix would, in the real kernel."""

import re
import subprocess
from collections.abc import Callable
from ipaddress import ip_address, ip_network

import pytest

from dataplane.diff import diff
from dataplane.model import KernelState
from dataplane.netlink.netlink import Netlink
from orchestrator.gateway.source_rules import source_rules
from tests.support.kernel.namespaces import ip

TABLE = 10077
PODS = {"-4": "10.244.0.0/16", "-6": "fd10:244::/56"}


def scattered(count: int) -> list[str]:
    ipv4 = [f"{ip_address('198.18.0.0') + 2 * n}/32" for n in range(count)]
    return [*ipv4, *(f"2001:db8:18:{2 * n:x}::/64" for n in range(count)), "192.0.2.0/26", "10.200.0.0/24"]


def rules_passed(prefixes: list[str], source: str) -> int:
    """Count the rules that the kernel compares with a packet from `source`."""
    address, passed, goto = ip_address(source), 0, 0
    rules = (rule for rule in source_rules(tuple(prefixes), TABLE) if rule.family == f"ipv{address.version}")
    for rule in sorted(rules, key=lambda rule: rule.priority):
        if rule.priority >= goto:
            passed += 1
            if rule.source is None or address in ip_network(rule.source):
                if rule.table == TABLE:
                    break
                goto = rule.goto
    return passed


def test_indexed_source_rules_limit_the_rules_checked_per_packet() -> None:
    prefixes = scattered(1000)
    assert max(rules_passed(prefixes, other) for other in ("198.51.100.10", "10.10.0.11", "fd10::11")) <= 18
    assert max(rules_passed(prefixes, prefix.partition("/")[0]) for prefix in prefixes[::199]) < 300


@pytest.mark.root
async def test_source_rules_match_exactly_the_pools_while_they_change(make_namespace: Callable[[], str]) -> None:
    namespace = make_namespace()
    ip("-n", namespace, "link", "add", "main0", "up", "type", "veth", "peer", "name", "tunnel0")
    ip("-n", namespace, "link", "set", "tunnel0", "up")
    for version in ("-4", "-6"):
        ip("-n", namespace, version, "route", "add", "default", "dev", "main0")
        ip("-n", namespace, version, "route", "add", PODS[version], "dev", "main0")
        ip("-n", namespace, version, "route", "add", "default", "dev", "tunnel0", "table", str(TABLE))
    settings = ("net.ipv4.ip_forward=1", "net.ipv4.conf.all.rp_filter=0", "net.ipv4.conf.main0.rp_filter=0")
    ip("netns", "exec", namespace, "sysctl", "-qw", *settings)
    sources = [str(ip_address("198.18.0.0") + n) for n in range(250)] + ["192.0.2.63", "192.0.2.64", "10.200.0.9"]
    sources += [f"2001:db8:18:{n:x}::1" for n in range(250)]
    lookups = "".join(
        f"route get 2001:db8:51::10 from {s}\n" if ":" in s else f"route get 198.51.100.10 from {s} iif main0\n"
        for s in sources
    )

    to_pods = lookups.replace("2001:db8:51::10", "fd10:244::2").replace("198.51.100.10", "10.244.0.2")

    def tunnelled(lookups: str = lookups) -> set[str]:
        command = ["ip", "-n", namespace, "-batch", "-"]
        done = subprocess.run(command, input=lookups, capture_output=True, text=True, check=True)
        return set(re.findall(r"from (\S+) dev tunnel0", done.stdout))

    netlink, before = Netlink(namespace), set[str]()
    try:
        for prefixes in (scattered(5), scattered(40), scattered(120), scattered(120)[7::3], scattered(5), []):
            wanted = KernelState(rules=source_rules(tuple(prefixes), TABLE))
            networks = list(map(ip_network, prefixes))
            after = {str(a) for a in map(ip_address, sources) if any(a in each for each in networks)}
            ops = diff(KernelState(rules=(await netlink.read(())).rules), wanted)
            for part in (ops[start : start + len(ops) // 4 + 1] for start in range(0, len(ops), len(ops) // 4 + 1)):
                await netlink.apply(part)
                assert before & after <= tunnelled() <= before | after, "a pool that stays is never interrupted"
            assert (tunnelled(), tunnelled(to_pods)) == (after, set())
            assert {rule for rule in (await netlink.read(())).rules if rule.ours} == wanted.rules
            before = after
    finally:
        await netlink.close()
