"""Which changes of a backend's MAC address are news."""

import pytest

from fsm.health._backend_devices import DAY_MS, MAX_FORMER, Holder, observe


def mac(letter):
    """Capitals are devices with a manufacturer's address, and the others have a random one."""
    return f"{'00' if letter.isupper() else '9a'}:00:5e:00:53:{ord(letter):02x}"


@pytest.mark.parametrize(
    ("devices", "days_apart", "noted"),
    [
        ("AAA", 1, ["", ""]),
        ("ABBA", 1, ["AB", "AB", ""]),
        ("ABCA", 1, ["AB", "AC", ""]),
        ("ABC", 8, ["AB", "BC"]),
        ("ABABAC", 1, ["AB", "", "", "", "AC"]),
        ("ABAB", 8, ["AB", "", ""]),
        ("ABA", 200, ["AB", "BA"]),
        ("abcd", 1, ["ab", "ab", "ab"]),
        ("abcdE", 8, ["ab", "", "", "dE"]),
        ("ABc", 8, ["AB", "Bc"]),
        ("abCd", 8, ["ab", "bC", "Cd"]),
    ],
)
def test_what_is_noted_after_each_change(devices, days_apart, noted):
    holder, found = Holder(mac(devices[0])), []
    for step, letter in enumerate(devices[1:]):
        now_ms = step * days_apart * DAY_MS
        holder = observe(holder, mac(letter), now_ms)
        found.append([holder.takeover.old, holder.takeover.new] if holder.takeover else [])
    assert found == [list(map(mac, pair)) for pair in noted]


def test_a_restarting_container_does_not_grow_the_record():
    holder = Holder(mac("a"))
    for letter in "bcdefghijklmnop":
        holder = observe(holder, mac(letter), 0)
    assert len(holder.former) == MAX_FORMER
