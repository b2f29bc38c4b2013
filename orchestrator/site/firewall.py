"""Finds the firewall rules that a new host lacks, adds them on request, and removes what it added."""

import re
import shlex
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

import msgspec

from dataplane.errors import DataplaneError, KernelRefused
from dataplane.host import atomic_file
from dataplane.host.programs import run
from dataplane.nft.advice import manager
from dataplane.nft.firewall import Firewall, Packets
from dataplane.nft.listing import Chain
from fsm.overlap import span
from orchestrator.intent.groups import TUNNEL_RANGES

ADDED = "firewall.json"
"""The file in the configuration directory that lists the added rules."""
TUNNELS = "bgplb-"
_TIMEOUT_S = 60.0
_COMMENT = 'comment "added by bgplb"'


@dataclass(frozen=True, slots=True)
class Opening:
    """`count` consecutive ports that must accept packets from the internet, or only from bgplb's tunnels."""

    protocol: str
    port: int
    count: int = 1
    in_tunnel: bool = False
    version: int = 4

    def ports(self, separator: str) -> str:
        """Format the port or range."""
        return str(self.port) if self.count == 1 else f"{self.port}{separator}{self.port + self.count - 1}"


BFD, BGP = Opening("udp", 3784, in_tunnel=True), Opening("tcp", 1179, in_tunnel=True)


@dataclass(frozen=True, slots=True)
class Rule:
    """A firewall rule, as the arguments of `program` that add and remove it. For nft, `undo` only names the chain."""

    program: Literal["ufw", "firewall-cmd", "nft", "iptables", "ip6tables"]
    add: tuple[str, ...]
    undo: tuple[str, ...] = ()

    def __str__(self) -> str:
        return shlex.join((self.program, *self.add))

    @property
    def persistent(self) -> bool:
        """Whether the rule survives a reboot."""
        return self.program in ("ufw", "firewall-cmd")


_RELOAD = Rule("firewall-cmd", ("--reload",), ("--reload",))


async def listing(namespace: str | None = None) -> str:
    """Return the host's rule set. Raises DataplaneError."""
    options = "--handle", "--stateless", "--terse"
    return await run("nft", *options, "list", "ruleset", namespace=namespace, deadline_s=_TIMEOUT_S, warnings=True)


def needed(ruleset: str, openings: Sequence[Opening], *, forwarding: bool = True) -> list[Rule]:
    """Return the commands that make each blocking chain accept `openings` and forward to and from the tunnels."""
    firewall, rules, tunnel = Firewall(ruleset), list[Rule](), (f"{TUNNELS}0",)
    for base in firewall.chains:
        firewall.chains = (base,)
        for opening in openings:
            packets = Packets(opening.version, opening.protocol, dnat=False, public=True, not_via=TUNNELS)
            if opening.in_tunnel:
                packets = replace(packets, iif=tunnel, saddr=span(TUNNEL_RANGES["ipv4"]), public=False)
            ports = range(opening.port, opening.port + opening.count)
            if any(firewall.evaluate(replace(packets, dport=port), "input").blocked for port in ports):
                rules += _allow_input(base, opening)
        ways = ((tunnel, ()), ((), tunnel), (tunnel, tunnel)) if forwarding else ()
        forwarded = (Packets(version, "tcp", i, o, not_via=TUNNELS) for version in (4, 6) for i, o in ways)
        if any(firewall.evaluate(packets, "forward").blocked for packets in forwarded):
            rules += _allow_forwarding(base)
    return _with_reload(rules)


def _with_reload(rules: Iterable[Rule]) -> list[Rule]:
    unique = [rule for rule in dict.fromkeys(rules) if rule != _RELOAD]
    return [*unique, _RELOAD] if any(rule.program == _RELOAD.program for rule in unique) else unique


def _allow_input(base: Chain, opening: Opening) -> Iterator[Rule]:
    protocol, inside = opening.protocol, opening.in_tunnel
    match manager(base):
        case "ufw":
            where = f"on {TUNNELS}+" if inside else ""
            yield _ufw("", f"allow in {where} to any port {opening.ports(':')} proto {protocol}")
        case "firewalld" if inside:
            yield from _zone()
            yield _firewalld(f"--zone=bgplb --add-port={opening.ports('-')}/{protocol}")
        case "firewalld":
            yield _firewalld(*(f"--{verb}-port={opening.ports('-')}/{protocol}" for verb in ("add", "remove")))
        case "nftables":
            yield _nft(base, (f'iifname "{TUNNELS}*" ' if inside else "") + f"{protocol} dport {opening.ports('-')}")
        case _:
            where = f"-i {TUNNELS}+" if inside else ""
            yield _iptables(base, f"{base.name} {where} -p {protocol} --dport {opening.ports(':')}")


def _allow_forwarding(base: Chain) -> Iterator[Rule]:
    for way, ingress, egress in (("in", "bgplb", "ANY"), ("out", "ANY", "bgplb")):
        match manager(base):
            case "ufw":
                yield _ufw("route", f"allow {way} on {TUNNELS}+")
            case "firewalld":
                yield from _zone()
                yield _firewalld(f"--new-policy=bgplb-{way}", f"--delete-policy=bgplb-{way}")
                for option in ("set-target=ACCEPT", f"add-ingress-zone={ingress}", f"add-egress-zone={egress}"):
                    yield _firewalld(f"--policy=bgplb-{way} --{option}")
            case "nftables":
                yield _nft(base, f'{way[0]}ifname "{TUNNELS}*"')
            case other:
                yield _iptables(base, f"{'DOCKER-USER' if other == 'Docker' else base.name} -{way[0]} {TUNNELS}+")


def _ufw(kind: str, rule: str) -> Rule:
    return Rule("ufw", *(tuple(f"{kind} {verb} {rule}".split()) for verb in ("prepend", "delete")))


def _firewalld(add: str, undo: str = "") -> Rule:
    return Rule("firewall-cmd", ("--permanent", *add.split()), ("--permanent", undo) if undo else ())


def _zone() -> Iterator[Rule]:
    yield _firewalld("--new-zone=bgplb", "--delete-zone=bgplb")
    yield _firewalld(f"--zone=bgplb --add-interface={TUNNELS}+")


def _nft(base: Chain, match: str) -> Rule:
    chain = base.family, base.table, base.name
    return Rule("nft", (f"insert rule {' '.join(chain)} {match} accept {_COMMENT}",), chain)


def _iptables(base: Chain, rule: str) -> Rule:
    add, undo = (("-t", base.table, verb, *rule.split(), "-j", "ACCEPT") for verb in ("-I", "-D"))
    return Rule("iptables" if base.family == "ip" else "ip6tables", add, undo)


def _added(etc: Path) -> list[Rule]:
    with suppress(FileNotFoundError, msgspec.DecodeError):
        return msgspec.json.decode(atomic_file.read(etc / ADDED), type=list[Rule])
    return []


async def add(etc: Path, rules: Sequence[Rule], namespace: str | None = None) -> None:
    """Add firewall rules, first saving them in `etc` for later removal. Raises DataplaneError and OSError."""
    atomic_file.write(etc / ADDED, msgspec.json.encode(list(dict.fromkeys((*_added(etc), *rules)))))
    for rule in rules:
        try:
            await run(rule.program, *rule.add, namespace=namespace, deadline_s=_TIMEOUT_S)
        except KernelRefused as error:
            if "NAME_CONFLICT" not in str(error):  # firewalld has the zone or policy already
                raise


def boot_unit(etc: Path) -> str:
    """Return a systemd unit that restores the added rules which a reboot clears, or "" if there are none."""
    commands = "".join(f"ExecStart=-{rule}\n" for rule in _added(etc) if not rule.persistent)
    if not commands:
        return ""
    return f"""[Unit]
Description=Firewall rules added by bgplb --open-firewall
After=network.target nftables.service netfilter-persistent.service docker.service

[Service]
Type=oneshot
CapabilityBoundingSet=CAP_NET_ADMIN CAP_NET_RAW
NoNewPrivileges=yes
{commands}
[Install]
WantedBy=multi-user.target
"""


async def remove_added(etc: Path, namespace: str | None = None) -> list[str]:
    """Remove the rules that `add` has added, and return the errors. Rules that a reboot has cleared are no error."""
    errors = []
    for rule in _with_reload(reversed(_added(etc))):
        try:
            if rule.program == "nft":
                chain = await run("nft", "--handle", "list", "chain", *rule.undo, namespace=namespace)
                for handle in re.findall(rf"{_COMMENT} # handle (\d+)", chain):
                    await run("nft", "delete", "rule", *rule.undo, "handle", handle, namespace=namespace)
            elif rule.undo:
                await run(rule.program, *rule.undo, namespace=namespace, deadline_s=_TIMEOUT_S)
        except DataplaneError as error:
            errors += [str(error)] if rule.persistent else []
    (etc / ADDED).unlink(missing_ok=True)
    return errors
