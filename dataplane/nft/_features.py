"""The parts of nftables that bgplb's rules use and that a kernel may lack, and trials that find out which it does.

A kernel's options do not tell: a module may be in a package of its own, or be gone after an upgrade, and vendors
backport. A trial is a transaction that the kernel checks and then aborts. It loads modules, and changes no rule.
"""

import asyncio
import errno
import re
from collections.abc import Iterable
from dataclasses import dataclass

from dataplane.errors import KernelRefused
from dataplane.nft import inventory, program


@dataclass(frozen=True, slots=True)
class Feature:
    """A part of the kernel that can be missing. `module` is "" if it is only an option of another part."""

    name: str
    module: str
    option: str
    needed_for: str
    """What does not work without it, in the user's terms."""
    trial: str = ""
    """The smallest nft script that uses it."""
    pattern: str = ""
    """Matches the scripts that use it, as text or JSON."""
    base: "Feature | None" = None
    """The feature whose absence also fails this one's trial."""


def _trial(rule: str = "", hook: str = "filter hook prerouting", *, declared: str = "", family: str = "inet") -> str:
    table = f"{family} bgplb_trial"
    chain = f"chain trial {{\ntype {hook} priority 0;\n{rule}\n}}"
    # The listing keeps nft from reading other tables, which may be huge or crash it.
    return f"table {table} {{\n{declared}\n{chain}\n}}\nlist table {table}\n"


def _netdev_trial(hook: str, rule: str = "") -> str:
    return _trial(rule, f'filter hook {hook} device "lo"', family="netdev")


_ALL = "all forwarding"
_CILIUM = "large UDP replies of pods under Cilium"

TABLES = Feature(
    "inet tables", "nf_tables", "CONFIG_NF_TABLES_INET", _ALL, _trial(hook="route hook output"), r"\binet\b"
)
CT = Feature(
    "ct", "nft_ct", "CONFIG_NFT_CT", _ALL, _trial("ct state new"), r'\bct (?!count)\w|"ct":|\bnotrack\b', TABLES
)
CT_MARK = Feature(
    "ct mark", "", "CONFIG_NF_CONNTRACK_MARK", _ALL, _trial("ct mark 1"), r'\bct mark\b|"ct": \{"key": "mark"', CT
)
CT_ZONE = Feature(
    "ct zone",
    "",
    "CONFIG_NF_CONNTRACK_ZONES",
    "session addresses, outbound traffic of pods, and tenants",
    _trial("ct zone set 1"),
    r'\bct (original )?zone\b|"key": "zone"',
    CT,
)
NAT_CHAINS = Feature(
    "nat chains",
    "nft_chain_nat",
    "CONFIG_NFT_NAT",
    _ALL,
    _trial(hook="nat hook prerouting"),
    r'\btype nat\b|"type": "nat"',
    CT,
)
NAT = Feature(
    "nat",
    "nft_nat",
    "CONFIG_NFT_NAT",
    _ALL,
    _trial("dnat ip to 192.0.2.1", "nat hook prerouting"),
    r'\b[sd]nat (ip6? )?to\b|"[sd]nat":',
    NAT_CHAINS,
)
MASQUERADE = Feature(
    "masquerade",
    "nft_masq",
    "CONFIG_NFT_MASQ",
    "service checks, and exposures without --keep-client-address",
    _trial("masquerade", "nat hook postrouting"),
    r"\bmasquerade\b",
    NAT_CHAINS,
)
FIB = Feature(
    "fib",
    "nft_fib_inet",
    "CONFIG_NFT_FIB_INET",
    "exposures on a server; on a gateway, session addresses, --to gateway and --keep-client-address",
    _trial("fib daddr type local"),
    r'\bfib [sd]addr\b|"fib":',
    TABLES,
)
COUNTER = Feature(
    "counter",
    "nft_counter",
    "CONFIG_NFT_COUNTER",
    "the tunnels' filters and traffic figures",
    _trial("counter"),
    r"\bcounter\b",
    TABLES,
)
NAMED_COUNTER = Feature(
    "named counter",
    "nft_objref",
    "CONFIG_NFT_OBJREF",
    "forwarding checks, --limit and --rate",
    _trial("counter name named", declared="counter named { }"),
    r'\bcounter name\b|"counter": "',
    COUNTER,
)
LIMIT = Feature(
    "limit",
    "nft_limit",
    "CONFIG_NFT_LIMIT",
    "forwarding checks, --rate and connection budgets",
    _trial("limit rate 1/second"),
    r'\blimit rate\b|"limit":',
    TABLES,
)
CT_COUNT = Feature(
    "ct count",
    "nft_connlimit",
    "CONFIG_NFT_CONNLIMIT",
    "--limit, and tenants' connection limits",
    _trial("ct count over 1"),
    r"\bct count\b",
    CT,
)
JHASH = Feature(
    "jhash", "nft_hash", "CONFIG_NFT_HASH", "--spread", _trial("jhash ip saddr mod 2 seed 1 0"), r"\bjhash\b", TABLES
)
NETDEV = Feature(
    "netdev tables", "", "CONFIG_NF_TABLES_NETDEV", _CILIUM, _netdev_trial("ingress"), r"\bnetdev\b", TABLES
)
EGRESS_HOOK = Feature(
    "egress hook",
    "",
    "CONFIG_NETFILTER_EGRESS",
    _CILIUM,
    _netdev_trial("egress"),
    r'\bhook egress\b|"hook": "egress"',
    NETDEV,
)
FWD = Feature(
    "fwd",
    "nft_fwd_netdev",
    "CONFIG_NFT_FWD_NETDEV",
    _CILIUM,
    _netdev_trial("ingress", 'fwd ip to 192.0.2.1 device "lo"'),
    r'\bfwd (ip6? )?to\b|"fwd":',
    NETDEV,
)

FEATURES = (
    *(TABLES, CT, CT_MARK, CT_ZONE, NAT_CHAINS, NAT, MASQUERADE, FIB),
    *(COUNTER, NAMED_COUNTER, LIMIT, CT_COUNT, JHASH, NETDEV, EGRESS_HOOK, FWD),
)


def used_by(script: str) -> tuple[Feature, ...]:
    """Return the features that an nft script, as text or JSON, uses."""
    return tuple(each for each in FEATURES if re.search(each.pattern, script))


async def missing_in(script: str, namespace: str | None = None) -> tuple[Feature, ...]:
    """Return the features that a refused script uses and the kernel lacks. Empty if it was refused for another reason.

    Raises DataplaneError if they cannot be tried.
    """
    return await missing(used_by(script), namespace)


async def missing(features: Iterable[Feature], namespace: str | None = None) -> tuple[Feature, ...]:
    """Try `features`, and return those that the kernel lacks. One whose base is missing is replaced by that.

    Raises DataplaneError if they cannot be tried, for example KernelRefused with EPERM without CAP_NET_ADMIN.
    """
    works: dict[Feature, bool] = {}

    async def cause(feature: Feature | None) -> Feature | None:
        if feature is None:
            return None
        if feature not in works:
            works[feature] = await program.accepts(feature.trial, namespace)
        return None if works[feature] else await cause(feature.base) or feature

    causes = {await cause(each) for each in features}
    if TABLES in causes:
        await asyncio.to_thread(_require_privilege, namespace)
    return tuple(each for each in FEATURES if each in causes)


def _require_privilege(namespace: str | None) -> None:
    """nft exits alike whether nftables is missing or forbidden. The kernel's own answer tells them apart."""
    try:
        inventory.tables(namespace)
    except KernelRefused as error:
        if error.errno not in (errno.EINVAL, errno.EOPNOTSUPP, errno.EPROTONOSUPPORT):
            raise


def advice(features: Iterable[Feature]) -> str:
    """Return a clause such as "the kernel lacks the module nft_hash (CONFIG_NFT_HASH)", or "" without features."""
    names = [f"the module {x.module} ({x.option})" if x.module else f"{x.name} ({x.option})" for x in features]
    return f"the kernel lacks {' and '.join(names)}" if names else ""
