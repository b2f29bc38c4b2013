"""Builds the shell commands suggested to an operator whose host firewall blocks traffic. bgplb never runs them."""

from shlex import quote

from dataplane.nft.firewall import Drop
from dataplane.nft.listing import STRICT_RPF, Chain

_FIREWALLD = "firewall-cmd --permanent"
_RELOAD = "firewall-cmd --reload"


def manager(base: Chain) -> str:
    """Return the program that manages a base chain: firewalld, ufw, Docker, iptables or nftables."""
    if base.table == "firewalld":
        return "firewalld"
    if base.family == "inet" or base.name != base.hook.upper():
        return "nftables"
    if {"ufw-user-input", "ufw6-user-input"} & base.siblings.keys():
        return "ufw"
    return "Docker" if base.hook == "forward" and "DOCKER-USER" in base.siblings else "iptables"


def allow_forwarding(drop: Drop, prefix: str) -> str:
    """Return a shell command that makes the firewall forward traffic to and from interfaces named `prefix`*."""
    base, program = drop.base, manager(drop.base)
    if drop.chain.name == "DOCKER-USER":  # it comes before ufw's chains
        program = "Docker"
    if program == "firewalld" and drop.rule and STRICT_RPF.search(drop.rule.text):
        return f"sed -i 's/^IPv6_rpfilter=.*/IPv6_rpfilter=no/' /etc/firewalld/firewalld.conf; {_RELOAD}"
    if base.hook != "forward":
        return _remove(drop)
    if program == "ufw":
        commands = [f"ufw route prepend allow {direction} on {prefix}+" for direction in ("in", "out")]
    elif program == "firewalld":
        commands = [
            _zone(f"{prefix}+"),
            "p() { f --new-policy=$1; for o in set-target=ACCEPT add-ingress-zone=$2 add-egress-zone=$3",
            "do f --policy=$1 --$o; done; }; p bgplb-in bgplb ANY; p bgplb-out ANY bgplb",
            _RELOAD,
        ]
    elif program == "nftables":
        commands = [_insert(base, f'{direction}ifname "{prefix}*"') for direction in "io"]
    else:
        chain = "DOCKER-USER" if program == "Docker" else base.name
        commands = [f"{_iptables(base)} -I {chain} -{direction} {prefix}+ -j ACCEPT" for direction in "io"]
    return "; ".join(commands)


def allow_input(drop: Drop, protocol: str, port: int, interface: str = "", *, last: int = 0) -> str:
    """Return a shell command that opens a port in the host firewall, only on `interface` (may end in `*`) if given.

    With `last`, it opens the range from `port` to `last`.
    """
    dashed, with_colon = (f"{port}{separator}{last}" if last > port else str(port) for separator in "-:")
    base, program, plus = drop.base, manager(drop.base), quote(interface.replace("*", "+"))
    if program == "ufw":
        return f"ufw prepend allow in {f'on {plus} ' if interface else ''}to any port {with_colon} proto {protocol}"
    if program == "firewalld":
        start = f"{_zone(plus)}; f --zone=bgplb" if interface.endswith("*") else _FIREWALLD
        return f"{start} --add-port={dashed}/{protocol}; {_RELOAD}"
    if program == "nftables":
        return _insert(base, (f'iifname "{interface}" ' if interface else "") + f"{protocol} dport {dashed}")
    where = f"-i {plus} " if interface else ""
    return f"{_iptables(base)} -I {base.name} {where}-p {protocol} --dport {with_colon} -j ACCEPT"


def _zone(interfaces: str) -> str:
    """Return shell commands that create the firewalld zone `bgplb` and add `interfaces` to it.

    The built-in `trusted` zone would open every port of the host to the tunnels.
    """
    return f'f() {{ {_FIREWALLD} "$@"; }}; f --new-zone=bgplb; f --zone=bgplb --add-interface={interfaces}'


def _insert(base: Chain, match: str) -> str:
    return "nft " + quote(f"insert rule {base.family} {base.table} {base.name} {match} accept")


def _remove(drop: Drop) -> str:
    chain = f"{drop.chain.family} {drop.chain.table} {drop.chain.name}"
    change = f"delete rule {chain} handle {drop.rule.handle}" if drop.rule else f"chain {chain} {{ policy accept; }}"
    return f"nft {quote(change)}"


def _iptables(base: Chain) -> str:
    program = "iptables" if base.family == "ip" else "ip6tables"
    return program if base.table == "filter" else f"{program} -t {quote(base.table)}"
