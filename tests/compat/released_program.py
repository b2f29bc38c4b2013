"""A program written against 0.3.0. It uses that release's names in many ways, and prints the results.

It must not be edited to follow renames. Where it has to call a controller as the agent does, `hook` picks the name.
"""

# ruff: noqa: I001
import asyncio
import dataclasses
import inspect
import pickle
from unittest import mock

import pytest

import fsm.listing
from fsm import core, desired, pool
from fsm.effects import Write
from fsm.places import CounterPlace, MachineId
from fsm.records import AgentBase
from fsm.table import Row
from fsm.types import Instant
from fsm.wording import shown
from orchestrator.agents.controller import Duty, Wanted, together
from orchestrator.leader import backoff, housekeeping


def hook(controller, released, current):
    return getattr(controller, current if hasattr(Duty, current) else released)


def functions_and_keywords():
    record = core.new_record(machine=MachineId("pool", "web"), instant=Instant(0.0, 0), leader="orch-1", term=1)
    return record.state, shown(text="abcdefgh", most=5), fsm.listing.few(names=[], empty="-"), pool.POOL.initial


def fields():
    wanted = Wanted(whole=False, awaited=frozenset({"192.0.2.0/28"}))
    merged, _ = together(wanted={"a": wanted, "b": dataclasses.replace(wanted, whole=True)})
    row = Row(event="E", sources=("A",), dest="B", why="because")
    match Write(place=CounterPlace(), value=1):
        case Write(place=CounterPlace()):
            return (
                merged.whole,
                sorted(merged.awaited),
                row.why,
                row.acts,
                dataclasses.replace(wanted, whole=True).whole,
            )


def dataclass_subclass():
    @dataclasses.dataclass(frozen=True)
    class Tagged(Wanted):
        tag: str = ""

    return Tagged(whole=False, tag="x").whole


def overrides():
    calls = []

    class Mixin:
        def lacking(self):
            return ("no disk",)

    class Parent(Duty):
        beats = 3

        @property
        def turns(self):
            return super().turns + 1

        def heard(self, base):
            calls.append(("parent", base))
            super().heard(base=base)

        async def begin(self):
            await super().begin()
            self.beats = 4

    class Child(Mixin, Parent):
        def heard(self, base):
            calls.append(("child", base))
            Parent.heard(self, base)

    child = Child()
    before = hook(child, "beats", "resync_interval_s"), Parent.beats, Duty.beats
    hook(child, "heard", "on_batch_end")(None)
    child.heard(base=None)
    asyncio.run(hook(child, "begin", "setup")())
    after = hook(child, "beats", "resync_interval_s"), hook(child, "turns", "progress")
    return calls, before, after, hook(child, "lacking", "impairments")()


def patched_constant():
    setbacks = backoff.Setbacks(log=lambda *_, **__: None)
    with mock.patch("orchestrator.leader.backoff.ASIDE_S", 60.0):
        setbacks.note("web", "failed", now=0.0)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(backoff, "ASIDE_S", 30.0)
        setbacks.note("shop", "failed", now=0.0)
    return setbacks.waits("web", now=59.0), setbacks.waits("shop", now=29.0), backoff.ASIDE_S


def imported_name():
    return inspect.unwrap(housekeeping.agent_bases) is inspect.unwrap(desired.agent_bases)


def patched_instance():
    duty = Duty()
    with mock.patch.object(duty, "lacking", return_value=["patched"]):
        during = hook(duty, "lacking", "impairments")()
    return during, duty.lacking()


def star_import():
    names = {}
    exec("from orchestrator.agents.controller import *; from fsm.pool import *", names)
    return names["Duty"] is Duty, names["POOL"] is pool.POOL


def pickled_class():
    return pickle.loads(b"cfsm.records.orders\nAgentBase\n.") is AgentBase


for case in (
    functions_and_keywords,
    fields,
    dataclass_subclass,
    overrides,
    patched_constant,
    imported_name,
    patched_instance,
    star_import,
    pickled_class,
):
    print(case.__name__, case())
