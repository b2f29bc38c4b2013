"""The syntax of a gateway's allowed targets, and which forwards they cover."""

import pytest

from fsm.records.forwarding import Forward
from fsm.targets import Target, permits


@pytest.mark.parametrize(
    ("text", "target"),
    [
        ("gateway", Target("")),
        ("gateway:443/tcp", Target("", "tcp", range(443, 444))),
        ("192.168.1.20/udp", Target("192.168.1.20/32", "udp")),
        ("192.168.1.0/24:80-90", Target("192.168.1.0/24", "", range(80, 91))),
        ("fd00::20:53", Target("fd00::20:53/128")),
        ("fd00::/64/tcp", Target("fd00::/64", "tcp")),
        ("[fd00::/64]:53/udp", Target("fd00::/64", "udp", range(53, 54))),
    ],
)
def test_targets_are_parsed(text, target):
    assert Target.parse(text) == target


@pytest.mark.parametrize(
    "text",
    ["", "nas", "10.0.0.1/8", "10.0.0.1:0", "10.0.0.1:65536", "10.0.0.1:9-8", "10.0.0.1/sctp", "fe80::1%eth0", "[::1"],
)
def test_bad_targets_are_refused(text):
    with pytest.raises(ValueError, match=r"gateway|ports"):
        Target.parse(text)


@pytest.mark.parametrize(
    ("texts", "local", "permitted"),
    [
        (["192.168.1.0/24"], False, True),
        (["192.168.1.20:81-82", "192.168.1.20:80/tcp"], False, True),
        (["192.168.1.20:80", "192.168.1.20:82"], False, False),
        (["192.168.1.20/udp", "192.168.1.21", "::/0", "gateway"], False, False),
        (["gateway:80-82"], True, True),
    ],
)
def test_a_forward_is_permitted_if_all_its_ports_are(texts, local, permitted):
    forward = Forward("192.0.2.1", "tcp", 8080, 8082, "192.168.1.20", 80)
    assert permits(map(Target.parse, texts), forward, local) is permitted
