"""An agent runs nft only after the kernel's ruleset has changed, and then notices every change."""

import asyncio
from contextlib import closing
from unittest.mock import AsyncMock, Mock

from dataplane.nft import owned, program
from dataplane.nft.foreign import MarkUsage
from dataplane.nft.path_table import Handshakes
from dataplane.nft.rules import chain, joined, regular_chains, rules, ruleset_of
from dataplane.nft.table import Nft
from tests.support.kernel.namespaces import as_own_namespace, inside, need

RULESET = ruleset_of([chain("input", "filter", "input", 0)], rules("input", [[{"accept": None}]]))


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
            assert await Nft(namespace).read() == RULESET


async def test_a_dropped_chain_and_a_new_first_rule_leave_the_other_chains_in_place(namespace):
    def ruleset(*first):
        return joined(RULESET, ruleset_of(regular_chains("more"), rules("more", [*first, [{"return": None}]])))

    def handles():
        return owned.OwnedTable("inet bgplb", namespace).content().handles["input"]

    need("nft")
    jumping = [chain("output", "filter", "output", 0), *regular_chains("target")]
    dropped = ruleset_of(jumping, rules("output", [[{"jump": {"target": "target"}}]]))
    nft = Nft(namespace)
    await nft.ensure(joined(dropped, ruleset()))
    before = handles()
    for changed in ruleset(), ruleset([{"drop": None}]):
        assert await nft.ensure(changed)
        assert (await Nft(namespace).read(), handles()) == (changed, before)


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
