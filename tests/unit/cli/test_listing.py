"""Messages that list names stay readable with a thousand names."""

from fsm.text import MAX_PROBLEMS, limit_problems, name_list


def test_short_name_list_is_printed_complete_and_sorted() -> None:
    assert name_list(["gw-b", "gw-a"]) == "gw-a, gw-b"
    assert name_list([]) == "none"
    assert name_list([], "none at all") == "none at all"


def test_long_name_list_is_truncated_with_a_count() -> None:
    assert name_list(f"p{n:04d}" for n in range(1000)).endswith("p0007 and 992 more")
    assert name_list(f"p{n}" for n in range(8)).endswith("p7")


def test_problem_flood_from_one_agent_hides_no_other_problems() -> None:
    flood = [f"/bgplb/v1/observed/edge/edge-2/pool/x{n}: not a record" for n in range(1000)]
    others = ["/bgplb/v1/observed/node/gw-a/pool/web: left out", "web.yaml: spec.addresses: must be a list"]
    found = limit_problems([*flood, *others])
    assert len(found) == MAX_PROBLEMS + 1
    assert found[-3:] == [*others, f"and {len(flood) + len(others) - MAX_PROBLEMS} more problems"]
