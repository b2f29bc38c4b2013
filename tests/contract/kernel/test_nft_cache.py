"""An agent runs nft only after the kernel's ruleset has changed, and then notices every change."""

from contextlib import closing

from dataplane.nft import program
from dataplane.nft.handshakes import Handshakes
from dataplane.nft.rules import chain, rules, ruleset_of
from dataplane.nft.table import Nft
from tests.contract.kernel.conftest import inside, need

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
