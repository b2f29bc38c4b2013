"""The support bundle names no home and no client, however a program has written the address."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from orchestrator.doctor.bundle import Pseudonyms

SURROUNDINGS = [
    "{}",
    '"endpoint": "[{}]:51820"',
    "peer:{}: refused",
    "source:{}.",
    r"first line\n{}\t",
    "ipv6:%5B{}%5D:2379",
    "{{ {}/24 . 443, 10.0.0.1 }}",
    "from 10.0.0.1-{} on",
]


@pytest.mark.parametrize("text", SURROUNDINGS)
@given(st.ip_addresses(network="2000::/3") | st.ip_addresses(network="100.64.0.0/10"), st.booleans())
def test_a_public_address_is_replaced_whole_and_nothing_around_it_changes(text, address, exploded):
    written = address.exploded.upper() if exploded else str(address)
    assert Pseudonyms().hide(text.format(written)) == text.format(f"public-ipv{address.version}-1")


@pytest.mark.parametrize(
    ("text", "hidden"),
    [
        ("::ffff:198.51.100.7", "::ffff:public-ipv4-1"),
        ("::ffff:c633:6407 64:ff9b::c633:6407", "public-ipv6-1 public-ipv6-2"),
        ("2001:db8:1:2:3:4::5:4500", "public-ipv6-1"),
        ('"mac": ["02:42:AC:11:00:02"], router 02:42:ac:11:00:02', '"mac": ["mac-1"], router mac-1'),
        ('00:00:5e:00:53:01 "enx00005e005301" wlx00005e005302.7', 'mac-1 "enx-mac-1" wlx-mac-2.7'),
        ("via fe80::42:acff:fe11:2%eth0", "via local-ipv6-1%eth0"),
    ],
)
def test_other_spellings_and_hardware_addresses_are_replaced(text, hidden):
    assert Pseudonyms().hide(text) == hidden


@pytest.mark.parametrize(
    "text",
    [
        "192.168.1.20:443 10.0.0.0/8 172.31.0.1 127.0.0.1 169.254.1.1 0.0.0.0/0 224.0.0.18 255.255.255.0",
        "::/0 ::1 fe80::1 fd00:2001:db8::1 ff02::1 00:00:00:00:00:00 ff:ff:ff:ff:ff:ff",
        "2030-01-01T12:00:00.123456+01:00 grpc_core::Status 5.15.300.1 0.8.0.dev0",
        "SHA-256 20:01:0d:b8:aa:bb:cc:dd:ee:ff",
    ],
)
def test_private_addresses_times_versions_and_fingerprints_stay(text):
    assert Pseudonyms().hide(text) == text


def test_an_address_has_one_name_in_all_files():
    pseudonyms = Pseudonyms()
    assert pseudonyms.hide("203.0.113.9 2001:db8::1 198.51.100.1") == "public-ipv4-1 public-ipv6-1 public-ipv4-2"
    assert pseudonyms.hide("198.51.100.1 2001:0db8:0:0:0:0:0:1") == "public-ipv4-2 public-ipv6-1"
