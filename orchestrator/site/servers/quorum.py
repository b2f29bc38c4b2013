"""Decides the next change of etcd's members. Pure.

An even number of voters fails more often than one voter fewer, so a spare server is a learner: it keeps a copy of the
data without voting. etcd allows one learner, and every voter begins as one.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

State = Literal["up", "waiting", "starting", "down"]
"""`waiting`: without data, and ready to be added. `starting`: silent, but not for long."""


@dataclass(frozen=True, slots=True)
class Seat:
    """A server's place in the etcd cluster."""

    name: str
    role: Literal["leader", "voter", "learner", "none"]
    state: State = "up"
    leaving: bool = False
    version: tuple[int, ...] = ()
    """The major and minor version of its etcd, if that answers."""


class Step(NamedTuple):
    action: Literal["add", "promote", "remove", "lead"]
    name: str


def voter_count(servers: int) -> int:
    return servers - 1 + servers % 2


def next_step(seats: Sequence[Seat]) -> Step | None:
    """Return the change that etcd's leader should make now, if any."""
    followers = sorted((each for each in reversed(seats) if each.role == "voter"), key=lambda each: each.state == "up")
    learner = next((each for each in seats if each.role == "learner"), None)
    waiting = next(
        (each for each in seats if (each.role, each.state, each.leaving) == ("none", "waiting", False)), None
    )
    leader_leaves = any(each.leaving for each in seats if each.role == "leader")
    is_even, all_up = len(followers) % 2 == 1, all(each.state == "up" for each in followers)

    if gone := next((each for each in (learner, *followers) if each and each.leaving), None):
        return Step("remove", gone.name)
    if emptied := next((each for each in (*followers, learner) if each and each.state == "waiting"), None):
        return Step("remove", emptied.name)  # it has lost its data
    if leader_leaves and followers:
        return Step("lead", followers[-1].name)
    if learner is None and waiting and all_up:  # etcd adds no member while a voter is down
        return Step("add", waiting.name)
    if learner and learner.state == "up" and (is_even or leader_leaves or (waiting and all_up)):
        return Step("promote", learner.name)
    if learner and learner.state == "starting":
        return None
    if is_even:
        return _demotion(seats, followers) if all_up else Step("remove", followers[0].name)
    return Step("remove", learner.name) if learner and waiting and all_up else None


def _demotion(seats: Sequence[Seat], followers: Sequence[Seat]) -> Step:
    """etcd cannot demote a voter, so its member is removed, and its server comes back as a learner.

    The only one with the oldest version must stay. Without it etcd would raise the cluster's version, and refuse it.
    """
    newest = max(followers, key=lambda each: each.version)
    is_oldest = any(() < newest.version < each.version for each in seats if each.role == "leader")
    return Step("lead" if is_oldest and len(followers) == 1 else "remove", newest.name)
