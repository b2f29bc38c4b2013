"""Checks recorded `bgplb status` samples for whether they reported the clients' traffic loss. Does no I/O."""

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import groupby, pairwise
from typing import Any

from bgplb_lab.checks import Check

LIMIT_S = 10
LIMIT_NS = LIMIT_S * 10**9


@dataclass(frozen=True)
class Sample:
    """The overall health that `bgplb status` reported at one time: its severity (`level`) and the reasons for it.

    `reasons` omit the forecast ("If gw-a fails ..."), which names healthy hosts.
    """

    t_ns: int
    level: str
    reasons: tuple[str, ...] = ()

    def blames(self, hosts: Sequence[str]) -> bool:
        """Return whether this status sample is not OK and its reasons name one of `hosts`, if any are given."""
        words = set(re.findall(r"[\w-]+", " ".join(self.reasons)))
        return self.level != "OK" and (not hosts or not words.isdisjoint(hosts))


@dataclass(frozen=True)
class Injection:
    """An injected data path fault: the hosts that `bgplb status` may blame, and when it could affect sent traffic."""

    hosts: tuple[str, ...]
    begin_ns: int
    end_ns: int | None = None


def long_losses(attempts: Iterable[tuple[int, bool]]) -> list[tuple[int, int]]:
    """Return (begin, end) in ns of each traffic loss longer than LIMIT_S. `attempts` are (send time, succeeded)."""
    runs = ([t_ns for t_ns, _ in run] for ok, run in groupby(sorted(attempts), lambda attempt: attempt[1]) if not ok)
    return [(run[0], run[-1]) for run in runs if run[-1] - run[0] > LIMIT_NS]


def suspect_hosts(injections: Sequence[Injection], begin_ns: int, now_ns: int) -> tuple[str, ...]:
    """Return the hosts to blame for a traffic loss: those of the last fault before `begin_ns` and of faults since."""
    earlier = [each for each in injections if each.begin_ns <= begin_ns]
    active = [each for each in earlier if each.end_ns is None or each.end_ns >= begin_ns]
    later = [each for each in injections if begin_ns < each.begin_ns <= now_ns]
    return tuple(host for each in (*(active or earlier)[-1:], *later) for host in each.hosts)


def check(losses: Sequence[tuple[int, int]], samples: Sequence[Sample], injections: Sequence[Injection]) -> Check:
    """Check that in every 10 s of a traffic loss, `bgplb status` was not OK at least once and named a faulty host."""
    name, delays = "status reports loss", []
    for begin, end in losses:
        during = [sample for sample in samples if begin <= sample.t_ns <= end]
        alarms = [sample.t_ns for sample in during if sample.blames(suspect_hosts(injections, begin, sample.t_ns))]
        for previous, following in pairwise((begin, *alarms, end)):
            if following - previous > LIMIT_NS:
                seen = [sample for sample in during if previous < sample.t_ns <= previous + LIMIT_NS]
                shown = f"{seen[-1].level}: {'; '.join(seen[-1].reasons)}" if seen else "no answer"
                hosts = " or ".join(suspect_hosts(injections, begin, begin)) or "a fault"
                seconds = (following - previous) / 1e9
                return Check(name, False, f"traffic lost and {hosts} not reported for {seconds:.1f} s; status: {shown}")
        delays.append((alarms[0] - begin) / 1e9)
    detail = f"after {max(delays):.1f} s, at most {LIMIT_S} s" if delays else f"no loss of over {LIMIT_S} s"
    return Check(name, True, detail)


def summary(samples: Sequence[Sample]) -> dict[str, Any]:
    """Count all `bgplb status` samples, those that are OK, and how often each reason occurs in the others."""
    bad = [sample for sample in samples if sample.level != "OK"]
    reasons = Counter(f"{sample.level}: {reason}" for sample in bad for reason in sample.reasons)
    return {"samples": len(samples), "ok": len(samples) - len(bad), "reasons": dict(reasons.most_common())}
