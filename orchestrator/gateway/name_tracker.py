"""Turns the lookups of one host name into the address that a gateway forwards to. No I/O."""

from collections.abc import Callable, Collection
from dataclasses import replace
from ipaddress import ip_address
from math import inf

from fsm.hold_down import HoldDown
from fsm.records.backends import MAX_ALTERNATIVES, NameAnswer, NameKey, NameProblem

REPORT_AFTER_S = 8.0
"""While there is an address, lookups must fail for this long to be reported. A DNS server's restart takes less."""
NEW_FOR_S = 6.0
"""By then, every gateway whose DNS has the same answer has changed too."""


class NameTracker:
    """Keeps an address for as long as the name has it, and through failed lookups. `saved` is from an earlier run."""

    def __init__(self, key: NameKey, saved: str) -> None:
        self.answer = NameAnswer(*key, saved)
        self.is_in_doubt = False
        """The last answer lacked the address in use, and the next one decides."""
        self._has_answered = False
        self._failing = HoldDown[None]()
        self._changed_s = -inf

    @property
    def is_awaited(self) -> bool:
        """Whether there is no address, and no lookup has failed yet."""
        return not (self.answer.address or self.answer.problem)

    def on_addresses(self, addresses: Collection[str], refusal: Callable[[str], str], now_s: float) -> None:
        """Take a lookup's result. `refusal` returns why an address must not be used, or "".

        An address is left after two answers without it, since a server may hand out only some of a name's addresses.
        """
        refused = {each: reason for each in addresses if (reason := refusal(each))}
        if not (usable := sorted(set(addresses) - set(refused), key=_preference)):
            self.on_failure(NameProblem.REFUSED, _refusal_text(*min(refused.items())), now_s)
            return
        address = self.answer.address
        self.is_in_doubt = bool(address) and address not in usable and self._has_answered and not self.is_in_doubt
        self._has_answered = True
        self._failing.clear()
        if not self.is_in_doubt:
            if address not in usable:
                address, self._changed_s = usable[0], now_s if address else -inf
            alternatives = tuple(each for each in usable if each != address)[:MAX_ALTERNATIVES]
            self.answer = NameAnswer(*self.answer.key, address, alternatives)
        self._age(now_s)

    def on_failure(self, problem: NameProblem, detail: str, now_s: float) -> None:
        """Take a lookup that gave no usable address. A DNS outage does not hide what the last answer said."""
        self.is_in_doubt = False
        is_reported = self._failing.observe(None, True, now_s, REPORT_AFTER_S) or not self.answer.address
        if is_reported and (problem != NameProblem.NO_ANSWER or self.answer.problem in ("", problem)):
            self.answer = replace(self.answer, problem=str(problem), detail=detail)
        self._age(now_s)

    def _age(self, now_s: float) -> None:
        self.answer = replace(self.answer, is_new=bool(self.answer.address) and now_s - self._changed_s < NEW_FOR_S)

    def give_up(self, reason: str) -> None:
        """Stop using the address, which has become one that no backend can have."""
        detail = _refusal_text(self.answer.address, reason)
        self.answer = NameAnswer(*self.answer.key, problem=str(NameProblem.REFUSED), detail=detail)


def _refusal_text(address: str, reason: str) -> str:
    return f"the answer {address} is refused, as it is {reason}"


def _preference(address: str) -> tuple[bool, int]:
    """All gateways choose alike. A private address comes first, because a provider may change the public prefix."""
    parsed = ip_address(address)
    return (not address.startswith("fd") if parsed.version == 6 else parsed.is_global), int(parsed)
