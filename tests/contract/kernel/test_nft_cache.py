"""An agent runs nft only after the kernel's ruleset has changed, and then notices every change."""

import asyncio
from contextlib import closing
from unittest.mock import AsyncMock, Mock

from dataplane.nft import owned, program
from dataplane.nft.foreign import MarkUsage
from dataplane.nft.path_table import Handshakes
from dataplane.nft.rules import Chain, base_chain, joined, ruleset_of
from dataplane.nft.table import UNKNOWN, Nft
from tests.support.kernel.namespaces import as_own_namespace, inside, need

RULESET = ruleset_of(base_chain("input", "filter", "input", 0, ["accept"]))


def listed_rules(namespace):
    """Return the lines of the listing that have a rule or a chain's name."""
    lines = map(str.strip, inside(namespace, "nft", "list table inet bgplb").stdout.splitlines()[1:])
    return [line for line in lines if line not in ("", "}") and not line.startswith("type ")]


async def test_an_unchanged_table_is_not_listed_and_a_changed_one_is_repaired(namespace, monkeypatch):
    need("nft")
    with closing(Handshakes(namespace)) as kernel:
        nft = Nft(namespace, generation=kernel.generation)
        assert await nft.ensure(RULESET)
        for change in ("flush chain inet bgplb input", "insert rule inet bgplb input drop", "flush ruleset"):
            with monkeypatch.context() as patch:
                patch.setattr(program, "list_object", None)
                assert not await nft.ensure(RULESET)
            assert inside(namespace, "nft", change).returncode == 0
            assert await nft.ensure(RULESET), change
            assert listed_rules(namespace) == ["chain input {", "accept"]


async def test_the_table_of_an_earlier_process_is_replaced_once_in_one_transaction(namespace):
    need("nft")
    nft, generation = Nft(namespace), owned.OwnedTable("inet bgplb", namespace).generation
    assert await nft.read() is None
    await Nft(namespace).ensure(RULESET)
    before = int.from_bytes(generation())
    assert await nft.read() == UNKNOWN
    assert [await nft.ensure(RULESET), await nft.ensure(RULESET)] == [True, False]
    assert (await nft.read(), int.from_bytes(generation())) == (RULESET, before + 1)


async def test_a_dropped_chain_and_a_new_first_rule_leave_the_other_chains_in_place(namespace):
    def ruleset(*first):
        return joined(RULESET, ruleset_of(Chain("more", [*first, "return"])))

    def handles():
        return owned.OwnedTable("inet bgplb", namespace).content().handles["input"]

    need("nft")
    dropped = ruleset_of(base_chain("output", "filter", "output", 0, ["jump target"]), Chain("target", []))
    nft = Nft(namespace)
    await nft.ensure(joined(dropped, ruleset()))
    before = handles()
    for first in [], ["drop"]:
        assert await nft.ensure(ruleset(*first))
        assert listed_rules(namespace) == ["chain input {", "accept", "chain more {", *first, "return"]
        assert handles() == before


def test_own_loads_cause_no_reading_of_other_tables_and_hide_no_foreign_change(namespace, monkeypatch):
    async def play():
        with closing(Handshakes()) as kernel:
            nft, other = Nft(generation=kernel.generation), owned.OwnedTable("inet bgplb_other")

            async def load_other_and_look():
                await other.load(program.removal(other.name) + f"add table {other.name}\n")
                read.reset_mock(), listed.reset_mock()
                await nft.conflicts(MarkUsage(frozenset(), 0xF000, frozenset()))
                return await nft.ensure(RULESET), read.called, listed.called

            await load_other_and_look()
            assert await load_other_and_look() == (False, False, False)
            assert inside(namespace, "nft", "flush chain inet bgplb input").returncode == 0
            assert await load_other_and_look() == (True, True, True)
            assert await load_other_and_look() == (False, False, False)

    need("nft")
    monkeypatch.setattr(owned, "_read", read := Mock(wraps=owned._read))
    monkeypatch.setattr(program, "list_ruleset", listed := AsyncMock(wraps=program.list_ruleset))
    with as_own_namespace(namespace):
        asyncio.run(play())
