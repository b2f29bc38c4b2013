"""Derived results equal those computed from scratch, and only replaced objects cause work."""

from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fsm.derived import Derived

MAPPINGS = st.dictionaries(st.sampled_from("abc"), st.integers(0, 2))


@given(st.lists(st.tuples(MAPPINGS, MAPPINGS)))
def test_every_snapshot_equals_a_computation_from_scratch(steps):
    derived = Derived(lambda one, other: (one, other) if one != other else None)
    expected = [{key: (a.get(key), b.get(key)) for key in a | b if a.get(key) != b.get(key)} for a, b in steps]
    assert [derived.of(*step) for step in steps] == expected


def test_only_replaced_values_are_computed_and_an_equal_result_keeps_its_identity():
    derived = Derived(compute := Mock(side_effect=abs))
    assert derived.of({"a": 1, "b": 2}) is derived.of({"a": 1, "b": -2})
    assert compute.call_count == 3


def test_an_exception_loses_no_change():
    derived = Derived(lambda value: 6 // value)
    with pytest.raises(ZeroDivisionError):
        derived.of({"a": 2, "b": 0})
    assert derived.of({"a": 2, "b": 3}) == {"a": 3, "b": 2}
