"""Runs bgplb's own code on the kernel: first without three of its modules, then with them."""

import os
import subprocess
from pathlib import Path

from dataplane import kernel_needs as needs
from dataplane.host import programs
from dataplane.nft.owned import OwnedTable, RulesRefused
from tests.contract.old_kernel.checks import expect, loaded_modules, run_all
from tests.support.kernel.feature_oracle import missing_features
from tests.support.kernel.nft_samples import write_each

REMOVED = {"nft_hash": "--spread", "nft_connlimit": "--limit with a number", "nft_fib_inet": "'bgplb expose'"}
RULES = {
    "nft_hash": "meta mark set jhash ip saddr mod 2 seed 1",
    "nft_connlimit": "ct count over 5 drop",
    "nft_fib_inet": "fib daddr type local accept",
}
TABLE = "inet sample"
EDITS = (
    "flush ruleset",
    f"flush chain {TABLE} input",
    f"insert rule {TABLE} input drop",
    f"delete element {TABLE} ports {{ 80 }}",
    f"add chain {TABLE} input {{ policy drop; }}",
    f"add table {TABLE} {{ flags dormant; }}",
)


def script(rule=""):
    ports = "set ports { type inet_service; elements = { 80, 443 }; }"
    chain = f"chain input {{\ntype filter hook input priority 0;\ntcp dport @ports counter accept\n{rule}\n}}"
    return f"table {TABLE}\ndelete table {TABLE}\ntable {TABLE} {{\n{ports}\n{chain}\n}}\n"


def rename_modules(old, new):
    """Only the guest's copy changes: it cannot write to the host's files."""
    for module in REMOVED:
        path = Path("/lib/modules", os.uname().release, "kernel/net/netfilter", module)
        path.with_suffix(old).rename(path.with_suffix(new))


async def check_the_trials_name_each_removed_module_and_what_it_stops():
    rename_modules(".ko", ".removed")
    found = await needs.assess([needs.EDGE, needs.GATEWAY])
    expect(({lack.feature.module for lack in found.lacks}, found.not_checked), (set(REMOVED), ""))
    for lack in found.lacks:
        assert not lack.stops and REMOVED[lack.feature.module] in lack.text, lack
        assert f"modprobe {lack.feature.module}" in lack.fix, lack


async def check_a_refusal_names_the_removed_module_and_leaves_the_table():
    await (table := OwnedTable(TABLE)).load(script())
    for module, rule in RULES.items():
        try:
            await table.load(script(rule))
        except RulesRefused as refused:
            expect([each for each in REMOVED if each in refused.reason], [module])
        else:
            raise AssertionError(f"{rule} was loaded")
        assert await table.is_applied()


async def check_nothing_is_missing_once_the_modules_are_back():
    expect(loaded_modules() & set(REMOVED), set())
    rename_modules(".removed", ".ko")
    expect(await needs.assess([needs.EDGE, needs.GATEWAY]), needs.Assessment((), ""))


async def check_the_owner_sees_and_repairs_each_edit():
    table, wanted = OwnedTable(TABLE), script("\n".join(RULES.values()))
    await table.load(wanted)
    for edit in EDITS:
        await programs.run("nft", "add table inet foreign")
        expect((edit, await table.ensure(wanted)), (edit, False))
        await programs.run("nft", edit)
        expect((edit, await table.has_drifted(), await table.ensure(wanted)), (edit, True, True))


async def check_egress_is_refused():
    found = await needs.assess([needs.EGRESS])
    expect([(lack.fix, lack.stops) for lack in found.lacks], [("boot Linux 6.0 or later", (needs.EGRESS,))])


def check_the_trials_agree_with_iproute2():
    # vrf's sysctl would otherwise appear, and count as a change. Without udev, only tun itself creates its device.
    subprocess.run(["modprobe", "--all", "vrf", "tun"], check=True)
    expect(missing_features(), ["SRv6's encap.red", "egress hook"])


async def check_every_generated_table_loads():
    await programs.run("ip", "netns", "add", "samples")
    assert [table async for table in write_each("samples")]


if __name__ == "__main__":
    run_all(globals())
