"""The text form of an SRv6 route is equivalent to its kernel attributes."""

import struct

import pytest

from dataplane.model import Route
from dataplane.netlink import route_writer
from dataplane.netlink.srv6 import RTA_ENCAP, RTA_ENCAP_TYPE, decode, encode


def attributes(text: str) -> dict[int, bytes]:
    """A route's attributes, as the kernel lists them."""
    kind, inner = encode(text)
    nested = b"".join(
        struct.pack("=HH", 4 + len(value), name) + value + b"\0" * (-len(value) % 4) for name, value in inner
    )
    return {RTA_ENCAP_TYPE: struct.pack("=H", kind), RTA_ENCAP: nested}


@pytest.mark.parametrize(
    "text",
    ["seg6 2001:db8:c1:1::", "seg6local End.DX4", "seg6local End.DX6", "seg6local End.DT46 1001"],
)
def test_srv6_encapsulation_round_trips(text: str) -> None:
    assert decode(attributes(text)) == text


def test_unsupported_encapsulation_decodes_as_other_and_cannot_be_encoded() -> None:
    assert decode({}) is None
    assert decode({RTA_ENCAP_TYPE: struct.pack("=H", 1)}) == "other"
    with pytest.raises(ValueError, match="not a supported encapsulation"):
        encode("mpls 100")


def test_srv6_encoding_matches_the_kernel_headers() -> None:
    """Numbers as in linux/seg6_iptunnel.h (encap.red is 3) and linux/seg6_local.h."""
    kind, ((name, tunnel),) = encode("seg6 2001:db8:c1:1::")
    assert (kind, name) == (5, 1)
    assert tunnel.hex(" ", 4) == "03000000 00020400 00000000 20010db8 00c10001 00000000 00000000"
    actions = {text: dict(encode(f"seg6local {text}")[1])[1][0] for text in ("End.DX6", "End.DX4", "End.DT46 7")}
    assert actions == {"End.DX6": 5, "End.DX4": 6, "End.DT46 7": 16}


def test_a_route_with_an_unknown_encapsulation_can_be_deleted() -> None:
    unknown, plain = (Route("2001:db8:c1:1::/128", 254, "eth1", encap=each) for each in ("other", None))
    assert route_writer.encode("del", unknown, 2, 1) == route_writer.encode("del", plain, 2, 1)
