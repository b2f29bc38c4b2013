"""What users ask for that adds nftables rules, the search for the requests that are refused, and their faults."""

from collections.abc import Awaitable, Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from ipaddress import ip_network

from dataplane.model import KernelState
from dataplane.nft._owned import RulesRefused
from fsm._problems import FaultKind
from fsm.records import PathFault
from fsm.text import name_list, printable

MAX_TRIALS = 40
"""After so many runs of nft, a search divides no group further."""
_MAX_DETAILED, _MAX_PREFIXES, _MAX_REASON = 3, 64, 200


@dataclass(frozen=True, slots=True)
class Request:
    """One use of an option, such as `--spread` for one pool. Its rules can be left out without any other's."""

    option: str
    effect: str
    """What happens without the rules, as in "all clients use one gateway"."""
    addresses: tuple[str, ...] = ()
    """The pool addresses or prefixes that it concerns."""
    subject: str = ""
    """The port, policy or host that it is for, if it is not for whole pools."""
    is_essential: bool = False
    """Whether its clients get no service without the rules."""
    is_mapping: bool = False
    """Whether `subject` is the label of an edge's port mapping, which is declined without the rules."""
    settings: Hashable = None
    """What the rules are built from, so that a changed request is a new one."""


@dataclass(frozen=True, slots=True)
class RuleSource:
    """A controller's requests. `without` returns its kernel state with some of them left out, and fails closed."""

    requests: Sequence[Request]
    without: Callable[[Collection[Request]], KernelState]


def all_or_nothing(kernel: KernelState, option: str, effect: str, addresses: Iterable[str]) -> RuleSource | None:
    """Return the source of rules that need the same of the kernel for every pool, and are safe to leave out."""
    if kernel.nft is None:
        return None
    return RuleSource([Request(option, effect, tuple(sorted(set(addresses))))], lambda _: replace(kernel, nft=None))


Trial = Callable[[Collection[Request]], Awaitable[RulesRefused | None]]
"""Returns why the rules would be refused with these requests left out, if they would."""


async def find_refused(requests: Sequence[Request], in_force: Collection[Request], trial: Trial) -> dict[Request, str]:
    """Return the requests to leave out, each with its reason. Raises RulesRefused if no choice is accepted.

    Requests are admitted in groups, and a group that is refused is halved. Those `in_force` come first, so a new
    request never displaces one that works.
    """
    if await trial(()) is None:
        return {}
    left_out = set(requests)
    if refusal := await trial(left_out):
        raise refusal
    groups: dict[tuple[bool, str], list[Request]] = {}
    for request in sorted(dict.fromkeys(requests), key=lambda each: each not in in_force):
        groups.setdefault((request in in_force, request.option), []).append(request)
    pending, refused, trials = list(groups.values()), dict[Request, str](), 0
    while pending:
        group = pending.pop(0)
        trials += 1
        if (refusal := await trial(left_out.difference(group))) is None:
            left_out.difference_update(group)
        elif len(group) == 1 or trials + len(pending) >= MAX_TRIALS:
            refused |= dict.fromkeys(group, refusal.reason)
        else:
            pending += group[: len(group) // 2], group[len(group) // 2 :]
    return {request: refused[request] for request in requests if request in refused}


def faults_of(refused: Mapping[Request, str]) -> Iterator[PathFault]:
    """Yield a fault for each of the first few requests of one option and reason, and one for all the others."""
    alike: dict[tuple[str, str, str], list[Request]] = {}
    for request, reason in refused.items():
        alike.setdefault((request.option, request.effect, reason), []).append(request)
    for (_, _, reason), requests in alike.items():
        yield from (_fault([each], reason) for each in requests[:_MAX_DETAILED])
        if further := requests[_MAX_DETAILED:]:
            yield _fault(further, reason)


def _fault(requests: Sequence[Request], reason: str) -> PathFault:
    first = requests[0]
    prefixes = {str(ip_network(address)) for each in requests for address in each.addresses}
    if len(prefixes) > _MAX_PREFIXES:
        prefixes = {"::/0" if ":" in prefix else "0.0.0.0/0" for prefix in prefixes}
    subject = name_list(dict.fromkeys(each.subject for each in requests)) if first.subject else ""
    what = f"{first.option} for {subject}" if subject else first.option
    return FaultKind.RULES_REFUSED.report(
        printable(f"{what} is not in force, so {first.effect}: {reason[:_MAX_REASON]}"),
        tuple(sorted(prefixes)),
        certain=first.is_essential and bool(prefixes),
        mapping=subject if first.is_mapping and len(requests) == 1 else "",
        subject=what,
    )
