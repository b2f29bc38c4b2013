"""What a reload deletes from one of our nftables tables, in the transaction that fills it again."""

from types import SimpleNamespace

import pytest

from dataplane.nft.owned import _cleared

CONTENT = SimpleNamespace(sets={"clients": 0, "targets": 0}, chains=["input"], counters=["bytes", "unused"])
STEPS = {
    (): ["add table", "delete table", "add table"],
    # The rules go before the sets that they use, and a verdict map before the chains that it names.
    ("clients", "bytes"): [
        "add table",
        "flush table",
        "delete set targets",
        "delete chain input",
        "delete counter unused",
    ],
}


@pytest.mark.parametrize("keep", STEPS)
def test_only_the_kept_sets_and_counters_survive_a_script(keep):
    *lines, last = _cleared("inet ours", CONTENT, keep, "new rules").splitlines()
    expected = [[verb, kind, "inet", "ours", *name] for verb, kind, *name in map(str.split, STEPS[keep])]
    assert ([line.split() for line in lines], last) == (expected, "new rules")
