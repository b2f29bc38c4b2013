"""Adds rules to the host's firewall, restores them after a reload, and removes what it added."""

import errno
import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing, suppress
from pathlib import Path

import msgspec

from dataplane.errors import DataplaneError, KernelRefused, ProgramMissing
from dataplane.firewall import firewalld
from dataplane.firewall.advice import allow_in_legacy
from dataplane.firewall.host_rules import NFT_COMMENT, UFW_FOLDER, Rule, missing_rules, with_reload
from dataplane.firewall.openings import TUNNEL_PREFIX, Flow, Opening
from dataplane.firewall.ufw import without_tunnel_rules
from dataplane.host import atomic_file
from dataplane.host.programs import run
from dataplane.nft import program as nft
from dataplane.nft.listing import Chain, base_chains
from dataplane.nft.path_table import Handshakes

ADDED_FILE = "firewall.json"
"""The file in the configuration directory that lists the added rules."""
CLOSED_FILE = "firewall.closed.json"
"""Takes the place of ADDED_FILE while the rules are withdrawn."""
UFW = UFW_FOLDER
_TIMEOUT_S, _MAX_RULES = 60.0, 100
BFD, BGP = Opening("udp", 3784, in_tunnel=True), Opening("tcp", 1179, in_tunnel=True)


async def list_ruleset(namespace: str | None = None) -> str:
    """Return the host's rule set. Raises DataplaneError."""
    return await nft.list_ruleset(namespace, _TIMEOUT_S)


def legacy_commands(openings: Sequence[Opening | Flow], *, forwarding: bool) -> list[str]:
    """Return the commands that open each filter table of iptables-legacy, whose rules bgplb cannot read.

    They are left to the operator: each one rewrites the whole table, and a container does not share the host's lock.
    """
    with closing(Handshakes()) as tables:
        versions = list(filter(tables.has_legacy_filter, (4, 6)))
    return [command for version in versions for command in allow_in_legacy(version, openings, forwarding=forwarding)]


def added_rules(etc: Path, name: str = ADDED_FILE) -> list[Rule]:
    with suppress(FileNotFoundError, msgspec.DecodeError):
        return msgspec.json.decode(atomic_file.read(etc / name), type=list[Rule])
    return []


def _save_rules(etc: Path, rules: Iterable[Rule], name: str = ADDED_FILE) -> None:
    atomic_file.write(etc / name, msgspec.json.encode(list(dict.fromkeys(rules))))


def has_volatile_rules(etc: Path) -> bool:
    """Return whether a reboot or a reload of the firewall clears any of the added rules."""
    return not all(rule.persistent for rule in added_rules(etc))


async def add(etc: Path, rules: Sequence[Rule], namespace: str | None = None) -> None:
    """Add firewall rules, first saving them in `etc` for later removal. Raises DataplaneError and OSError."""
    _save_rules(etc, (*added_rules(etc), *rules))
    for rule in rules:
        await _add(rule, namespace)


async def open_in_kernel(
    etc: Path, openings: Sequence[Opening], namespace: str | None = None
) -> tuple[list[Rule], list[Rule]]:
    """Add rules with nft and iptables alone, as a container must. Raises as `add` does.

    Returns the rules added, and those that the operator must give to firewalld.
    """
    added = [*await reopen(etc, namespace), *await restore(etc, namespace)]
    rules = missing_rules(await list_ruleset(namespace), openings, has_ufw=False, thorough=True)
    if volatile := [rule for rule in rules if not rule.persistent]:
        await add(etc, volatile, namespace)
    return added + volatile, [rule for rule in rules if rule.persistent]


async def _add(rule: Rule, namespace: str | None) -> None:
    if rule.file:
        _edit_file(rule, present=True)
    in_kernel = rule.program in ("nft", "iptables", "ip6tables")
    if in_kernel and not await _is_missing(rule, await _read_chains(namespace), namespace):
        return
    try:
        await _insert(rule, namespace)
    except KernelRefused as error:
        if "NAME_CONFLICT" not in str(error):  # firewalld has the zone or policy already
            raise


async def _insert(rule: Rule, namespace: str | None) -> None:
    if rule.opening or rule.transit or rule.flow:  # handles and numbers change with each reload and each new rule
        rule = rule.placed_in((await _read_chains(namespace)).get(rule.chain))
    arguments = rule.placed or rule.add
    if rule.program == "nft":
        await nft.load(" ".join(rule.undo[:2]), f"{arguments[0]}\n", namespace, _TIMEOUT_S)
    elif rule.program == "firewall-cmd":
        await firewalld.change(arguments, namespace)
    else:
        await run(rule.program, *arguments, namespace=namespace, deadline_s=_TIMEOUT_S)


async def _read_chains(namespace: str | None) -> dict[tuple[str, ...], Chain]:
    """Return the chains of the host's filter tables. The listing omits the elements of sets, such as ban lists."""
    chains = (chain for base in base_chains(await list_ruleset(namespace)) for chain in base.siblings.values())
    return {(chain.family, chain.table, chain.name): chain for chain in chains}


async def _list_chain(chain: Sequence[str], option: str, namespace: str | None) -> str:
    table = " ".join(chain[:2])
    return await nft.list_object("chain", table, chain[2], option=option, namespace=namespace, deadline_s=_TIMEOUT_S)


def _edit_file(rule: Rule, *, present: bool) -> None:
    """Put the rule at the end of the filter table in its file, or take it out. Raises OSError."""
    path, line = Path(rule.file).resolve(), " ".join(rule.add).encode() + b"\n"
    before, status = path.read_bytes(), path.stat()
    if present == (line in before):
        return
    after = before.replace(line, b"")
    if present:
        if (table := re.search(rb"(?ms)^\*filter\b.*?^(?=COMMIT)", before)) is None:
            raise OSError(errno.EINVAL, "has no filter table that ends with COMMIT", rule.file)
        after = before[: table.end()] + line + before[table.end() :]
    atomic_file.write(path, after, mode=status.st_mode & 0o777, owner=(status.st_uid, status.st_gid))


async def _is_missing(rule: Rule, chains: Mapping[tuple[str, ...], Chain], namespace: str | None) -> bool:
    """Whether the chain of an nft or iptables rule exists and lacks it. A firewall that is not loaded needs no rule."""
    if rule.chain not in chains:
        return False
    ours = [line.partition(" # handle ")[0].strip() for line in chains[rule.chain].lines if "bgplb" in line]
    if len(ours) > _MAX_RULES:  # a rule that is listed in another spelling must not be added for ever
        return False
    if rule.program == "nft":
        return rule.add[0].removeprefix(f"insert rule {' '.join(rule.chain)} ") not in ours
    check = ("-C" if arg == "-D" else arg for arg in rule.undo)
    try:
        await run(rule.program, *check, namespace=namespace, deadline_s=_TIMEOUT_S)
    except KernelRefused:
        return True
    return False


async def restore(etc: Path, namespace: str | None = None) -> list[Rule]:
    """Add those of the saved rules that the firewall has lost, and return them. Raises DataplaneError and OSError."""
    restored, rules = [], [rule for rule in added_rules(etc) if not rule.persistent]
    chains = await _read_chains(namespace) if rules else {}
    for rule in rules:
        if await _is_missing(rule, chains, namespace):
            await _insert(rule, namespace)
            restored.append(rule)
    return restored


async def move_behind_ufw_rules(etc: Path, ufw_folder: Path = UFW, namespace: str | None = None) -> list[Rule]:
    """Replace the added `ufw route` rules with rules in after.rules, and return those. Raises as `add` does.

    The new rules are in place before the old ones go, so no packet is dropped.
    """
    routes = (rule for rule in added_rules(etc) if rule.program == "ufw" and rule.add[0] == "route")
    old = [rule for rule in routes if f"{TUNNEL_PREFIX}+" in rule.undo]
    ruleset = await list_ruleset(namespace) if old else ""
    new = missing_rules(without_tunnel_rules(ruleset, TUNNEL_PREFIX), (), ufw_folder=ufw_folder, thorough=True)
    if not any(rule.file for rule in new) or any(rule.program == "ufw" for rule in new):  # ufw would block everything
        return []
    await add(etc, new, namespace)
    for rule in old:
        await run(rule.program, *rule.undo, namespace=namespace, deadline_s=_TIMEOUT_S)
    _save_rules(etc, (rule for rule in added_rules(etc) if rule not in old))
    return new


async def remove_added(etc: Path, namespace: str | None = None) -> list[str]:
    """Remove the rules that `add` has added, and return the errors. Rules that a reboot has cleared are no error."""
    errors = await close(etc, namespace)
    (etc / CLOSED_FILE).unlink(missing_ok=True)
    return errors


async def close(etc: Path, namespace: str | None = None) -> list[str]:
    """Like `remove_added`, but keep a list of the rules for `reopen`."""
    errors, rules = [], added_rules(etc)
    if rules:
        _save_rules(etc, (*added_rules(etc, CLOSED_FILE), *rules), CLOSED_FILE)
    for rule in with_reload(reversed(rules)):
        try:
            await _remove(rule, namespace)
        except ProgramMissing, FileNotFoundError:
            pass  # the firewall was uninstalled
        except (DataplaneError, OSError) as error:
            errors.append(str(error))
    (etc / ADDED_FILE).unlink(missing_ok=True)
    return errors


async def _remove(rule: Rule, namespace: str | None) -> None:
    if rule.file:
        _edit_file(rule, present=False)
    try:
        if rule.program == "nft":
            chain = await _list_chain(rule.undo, "--handle", namespace)
            for handle in re.findall(rf"{NFT_COMMENT} # handle (\d+)", chain):
                await nft.load(
                    " ".join(rule.undo[:2]), f"delete rule {' '.join(rule.undo)} handle {handle}\n", namespace
                )
        elif rule.undo and rule.program == "firewall-cmd":
            await firewalld.change(rule.undo, namespace)
        elif rule.undo:
            await run(rule.program, *rule.undo, namespace=namespace, deadline_s=_TIMEOUT_S)
    except KernelRefused:
        if rule.program in ("ufw", "firewall-cmd"):
            raise


async def reopen(etc: Path, namespace: str | None = None) -> list[Rule]:
    """Add the rules that `close` has removed, and return them. Raises as `add` does."""
    if rules := with_reload(added_rules(etc, CLOSED_FILE)):
        await add(etc, rules, namespace)
    (etc / CLOSED_FILE).unlink(missing_ok=True)
    return rules
