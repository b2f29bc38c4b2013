"""Segments and inner addresses: how they are built, and that invalid input is refused with a reason."""

from ipaddress import IPv6Network, ip_address, ip_network

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fsm.egress import srv6


@st.composite
def locators(draw: st.DrawFn) -> str:
    length = draw(st.integers(srv6.MIN_LOCATOR_BITS, srv6.MAX_LOCATOR_BITS))
    number = draw(st.integers(0x2003 << 112, (0xFD00 << 112) - 1))
    return str(IPv6Network((number >> 128 - length << 128 - length, length)))


@given(locators(), st.integers(1, 0xFFFF))
def test_a_sid_is_its_locator_followed_by_the_function(locator: str, function: int) -> None:
    offset = int(ip_address(srv6.sid(locator, function))) - int(ip_network(locator)[0])
    assert divmod(offset, ip_network(locator).num_addresses >> 16) == (function, 0)


@given(locators(), st.integers(1, 0xFFFF), st.integers(1, 0xFFFF))
def test_different_srv6_functions_have_different_sids(locator: str, one: int, other: int) -> None:
    assert (srv6.sid(locator, one) == srv6.sid(locator, other)) == (one == other)


@pytest.mark.parametrize("block", ["100.64.0.0/18", "10.1.0.0/30", "fd64:0:0:1::/64"])
@given(data=st.data())
def test_srv6_inner_addresses_start_at_the_second_address_of_their_block(block: str, data: st.DataObject) -> None:
    number = data.draw(st.integers(0, srv6.capacity(block) - 1))
    address = srv6.inner_address(block, number)
    assert address == str(ip_network(block)[number + 1])
    assert address not in (str(ip_network(block)[0]), str(ip_network(block)[-1]))


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("2001:db8:1::1/48", "host bits"),
        ("::/0", "32 to 112 bits"),
        ("2001:db8::1/128", "32 to 112 bits"),
        ("::ffff:192.0.0.0/112", "can be a segment"),
        ("fe80::/64", "can be a segment"),
        ("fe80::%eth0/64", "zone ID"),
        ("192.0.2.0/24", "an IPv6 prefix"),
        ("nonsense", "does not appear"),
    ],
)
def test_invalid_locator_is_rejected_with_a_reason(text: str, why: str) -> None:
    with pytest.raises(ValueError, match=why):
        srv6.locator(text)


@pytest.mark.parametrize("function", [0, 0x10000, -1])
def test_srv6_function_out_of_range_is_rejected(function: int) -> None:
    with pytest.raises(ValueError, match="not from 1 to 65535"):
        srv6.sid("2001:db8::/32", function)


def test_srv6_inner_address_index_beyond_its_block_is_rejected() -> None:
    with pytest.raises(ValueError, match="no inner address number"):
        srv6.inner_address("10.0.0.0/30", 2)
