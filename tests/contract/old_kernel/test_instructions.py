"""The instrument of `bgplb lab bench instructions`, on sites whose difference is known."""

import pytest
from bgplb_lab.benchmarks import by_hand, instructions

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lab, pytest.mark.timeout(900)]

RULES = "".join(f"ip saddr 192.0.2.{number % 250} drop\n" for number in range(1000))
FILTER = f"table ip more {{\nchain forward {{\ntype filter hook forward priority 0;\n{RULES}}}\n}}\n"


def test_equal_sites_take_equal_counts_and_many_more_rules_exceed_the_limits(kernel, tmp_path):
    for name in (instructions.BASELINE, "twin", instructions.PRODUCT):
        by_hand.save_site(tmp_path / name)
    with (tmp_path / instructions.PRODUCT / "gateway-1.nft").open("a") as rules:
        rules.write(FILTER)
    result = instructions.count(tmp_path, 3)
    twin = result["sites"]["twin"]["ratios"]
    assert [twin["packet"], twin["connection"]] == pytest.approx([1, 1], abs=0.02)
    assert [check["ok"] for check in result["checks"]] == [False, False], result
