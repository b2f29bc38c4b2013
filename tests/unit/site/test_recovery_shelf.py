"""A gateway keeps a few copies, and no server can make it forget a good one or a revocation."""

import pytest

from orchestrator.site.recovery import sealed
from orchestrator.site.recovery.keeper import Shelf
from orchestrator.site.recovery.keys import RecoveryKey
from tests.unit.site.sample import DAY_MS, KEY, SIGNER, revoking


@pytest.fixture
def shelf(tmp_path):
    return Shelf(tmp_path / "backups")


def add(shelf, *times_ms, generation="first", key=KEY):
    for each in times_ms:
        shelf.add_copy(sealed.seal(b"archive", key.public_half(SIGNER), SIGNER, each, generation))


def kept(shelf):
    return [sealed.read_envelope(path.read_bytes()).created_ms for path in shelf.copies()]


def test_a_burst_of_changes_leaves_the_earlier_days(shelf):
    add(shelf, *(day * DAY_MS for day in range(1, 10)), *range(10 * DAY_MS, 10 * DAY_MS + 20))
    assert kept(shelf) == [10 * DAY_MS + 19, 10 * DAY_MS + 18, 9 * DAY_MS, 8 * DAY_MS]
    assert {path.stat().st_mode & 0o777 for path in shelf.copies()} == {0o600}


def test_a_server_that_was_restored_from_an_old_file_never_displaces_its_predecessors_last_copy(shelf):
    add(shelf, 1, 2)
    add(shelf, *(day * DAY_MS for day in range(1, 30)), generation="restored", key=RecoveryKey.generate())
    assert kept(shelf) == [29 * DAY_MS, 28 * DAY_MS, 27 * DAY_MS, 2]


def test_the_number_of_copies_is_bounded_under_restores(shelf):
    for number in range(20):
        add(shelf, number * DAY_MS, generation=str(number))
    assert len(shelf.copies()) == 3


def test_a_copy_from_a_clock_that_was_set_back_is_the_latest(shelf):
    add(shelf, 900 * DAY_MS, 901 * DAY_MS, 902 * DAY_MS, 5)
    assert kept(shelf)[0] == 5


def test_a_new_key_ends_the_copies_for_the_old_one(shelf):
    add(shelf, 1, DAY_MS)
    add(shelf, DAY_MS + 1, key=RecoveryKey.generate())
    assert kept(shelf) == [DAY_MS + 1]


def test_a_damaged_copy_is_not_stored_and_one_that_has_decayed_takes_no_place(shelf):
    add(shelf, 1, 2)
    with pytest.raises(sealed.BadCopy):
        shelf.add_copy(shelf.copies()[0].read_bytes()[:-1])
    assert kept(shelf) == [2, 1]
    shelf.copies()[0].write_bytes(b"")
    add(shelf, 3)
    assert kept(shelf) == [3, 1]


def test_a_list_stays_until_the_server_revokes_as_much(shelf):
    first, restored, later = revoking("a"), revoking("b"), revoking("a", "b")
    assert shelf.add_list(first) == []
    for _ in range(10):
        assert shelf.add_list(restored) == [first]
    assert shelf.lists() == [restored, first]
    assert shelf.add_list(later) == []
    assert shelf.lists() == [later]
