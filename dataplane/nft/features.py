"""The parts of nftables that bgplb's rules use and that a kernel may lack, and trials that find out which it does.

A kernel's options do not tell: a module may be in a package of its own, or be gone after an upgrade, and vendors
backport. A trial is a transaction that the kernel checks and then aborts. It loads modules, and changes no rule.
"""

import asyncio
import errno
import re
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from functools import partial

from dataplane.errors import DataplaneError, KernelRefused
from dataplane.nft import inventory, program
from dataplane.nft.syntax import quoted
from fsm.numbers import Priority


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
    """Matches the scripts that use it."""
    base: Feature | None = None
    """The feature whose absence also fails this one's trial."""


def _trial(rule: str = "", hook: str = "filter hook prerouting", *, declared: str = "", family: str = "inet") -> str:
    table = f"{family} bgplb_trial"
    chain = f"chain trial {{\ntype {hook} priority {Priority.FILTER};\n{rule}\n}}"
    # The listing keeps nft from reading other tables, which may be huge or crash it.
    return f"table {table} {{\n{declared}\n{chain}\n}}\nlist table {table}\n"


def _netdev_trial(hook: str, rule: str = "", device: str = "lo") -> str:
    return _trial(rule, f"filter hook {hook} device {quoted(device)}", family="netdev")


_ALL = "all forwarding"
_CILIUM = "large UDP replies of pods under Cilium"

TABLES = Feature(
    "inet tables", "nf_tables", "CONFIG_NF_TABLES_INET", _ALL, _trial(hook="route hook output"), r"\binet\b"
)
CT = Feature("ct", "nft_ct", "CONFIG_NFT_CT", _ALL, _trial("ct state new"), r"\bct (?!count)\w|\bnotrack\b", TABLES)
CT_MARK = Feature("ct mark", "", "CONFIG_NF_CONNTRACK_MARK", _ALL, _trial("ct mark 1"), r"\bct mark\b", CT)
CT_ZONE = Feature(
    "ct zone",
    "",
    "CONFIG_NF_CONNTRACK_ZONES",
    "session addresses, outbound traffic of pods, and tenants",
    _trial("ct zone set 1"),
    r"\bct (original )?zone\b",
    CT,
)
NAT_CHAINS = Feature(
    "nat chains",
    "nft_chain_nat",
    "CONFIG_NFT_NAT",
    _ALL,
    _trial(hook="nat hook prerouting"),
    r"\btype nat\b",
    CT,
)
NAT = Feature(
    "nat",
    "nft_nat",
    "CONFIG_NFT_NAT",
    _ALL,
    _trial("dnat ip to 192.0.2.1", "nat hook prerouting"),
    r"\b[sd]nat (ip6? )?to\b",
    NAT_CHAINS,
)
MASQUERADE = Feature(
    "masquerade",
    "nft_masq",
    "CONFIG_NFT_MASQ",
    "service checks, exposures with hidden clients",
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
    r"\bfib [sd]addr\b",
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
    "forwarding checks, --limit, connection budgets",
    _trial("counter name named", declared="counter named { }"),
    r"\bcounter name\b",
    COUNTER,
)
LIMIT = Feature(
    "limit",
    "nft_limit",
    "CONFIG_NFT_LIMIT",
    "forwarding checks, --limit with a rate, connection budgets",
    _trial("limit rate 1/second"),
    r"\blimit rate\b",
    TABLES,
)
CT_COUNT = Feature(
    "ct count",
    "nft_connlimit",
    "CONFIG_NFT_CONNLIMIT",
    "--limit with a number of connections, tenants' connection limits",
    _trial("ct count over 1"),
    r"\bct count\b",
    CT,
)
JHASH = Feature(
    "jhash", "nft_hash", "CONFIG_NFT_HASH", "--spread", _trial("jhash ip saddr mod 2 seed 1 0"), r"\bjhash\b", TABLES
)
REJECT = Feature(
    "reject",
    "nft_reject_inet",
    "CONFIG_NFT_REJECT_INET",
    "resetting lost connections to Kubernetes Services",
    _trial("reject with tcp reset", "filter hook forward"),
    r"\breject\b",
    TABLES,
)
LOG = Feature(
    "log",
    "nft_log",
    "CONFIG_NFT_LOG",
    "delivering the SYNs that a failover has lost",
    _trial("log group 1"),
    r"\blog group\b",
    TABLES,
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
    r"\bhook egress\b",
    NETDEV,
)
ABSENT_DEVICES = Feature(
    "hooks on absent interfaces",
    "",
    "Linux 6.16",
    "pinning the backends on a bridge, bond or VLAN",
    _netdev_trial("egress", device="bgplb-absent"),
)
FWD = Feature(
    "fwd",
    "nft_fwd_netdev",
    "CONFIG_NFT_FWD_NETDEV",
    _CILIUM,
    _netdev_trial("ingress", 'fwd ip to 192.0.2.1 device "lo"'),
    r"\bfwd (ip6? )?to\b",
    NETDEV,
)

FEATURES = (
    *(TABLES, CT, CT_MARK, CT_ZONE, NAT_CHAINS, NAT, MASQUERADE, FIB),
    *(COUNTER, NAMED_COUNTER, LIMIT, CT_COUNT, JHASH, REJECT, LOG, NETDEV, EGRESS_HOOK, FWD),
)


def used_by(script: str) -> tuple[Feature, ...]:
    """Return the features that an nft script uses."""
    return tuple(each for each in FEATURES if re.search(each.pattern, script))


async def missing(features: Iterable[Feature], namespace: str | None = None) -> tuple[Feature, ...]:
    """Try `features`, and return those that the kernel lacks. One whose base is missing is replaced by that.

    Raises DataplaneError if they cannot be tried, for example KernelRefused with EPERM without CAP_NET_ADMIN.
    """
    found = set((await causes(features, partial(works, namespace=namespace))).values())
    return tuple(each for each in FEATURES if each in found)


async def causes(features: Iterable[Feature], passes: Callable[[Feature], Awaitable[bool]]) -> dict[Feature, Feature]:
    """Map each feature that fails its trial to the most basic one that does. `passes` runs a trial."""
    results: dict[Feature | None, bool] = {}

    async def cause(feature: Feature | None) -> Feature | None:
        if feature is None:
            return None
        if feature not in results:
            results[feature] = results.get(feature.base, True) and await passes(feature)
        return None if results[feature] else await cause(feature.base) or feature

    return {each: found for each in features if (found := await cause(each))}


async def works(feature: Feature, namespace: str | None = None) -> bool:
    """Run a feature's trial. Raises DataplaneError if that is not possible."""
    if await program.accepts(feature.trial, namespace):
        return True
    # nft exits alike whatever the reason, so ask the kernel, and see whether nft runs at all.
    if await asyncio.to_thread(_has_nftables, namespace) and not await program.accepts("", namespace):
        raise DataplaneError("nft fails even for an empty script")
    return False


def _has_nftables(namespace: str | None) -> bool:
    try:
        inventory.tables(namespace)
    except KernelRefused as error:
        if error.errno not in (errno.EINVAL, errno.EOPNOTSUPP, errno.EPROTONOSUPPORT):
            raise KernelRefused(error.errno, "to list the nftables tables") from error
        return False
    return True


def advice(features: Iterable[Feature]) -> str:
    """Return a clause such as "the kernel lacks the module nft_hash (CONFIG_NFT_HASH)", or "" without features."""
    names = [f"the module {x.module} ({x.option})" if x.module else f"{x.name} ({x.option})" for x in features]
    return f"the kernel lacks {' and '.join(names)}" if names else ""
