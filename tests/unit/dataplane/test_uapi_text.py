"""What is written to WireGuard's control socket, and what must be left out."""

import pytest

from dataplane.wireguard.keys import PrivateKey, public_key_bytes
from dataplane.wireguard.port import DeviceState, PeerState, PeerUpdate
from dataplane.wireguard.userspace import parse_device, reply_errno, set_device_text, set_peers_text

KEY = PrivateKey(bytes(range(32))).public
OTHER = PrivateKey(bytes(range(1, 33))).public
HEX = public_key_bytes(KEY).hex()
ANSWER = f"""private_key={bytes(range(32)).hex()}
listen_port=51820
a_field_of_tomorrow=7
public_key={HEX}
preshared_key={"0" * 64}
protocol_version=1
endpoint=203.0.113.9:40123
last_handshake_time_sec=1700000000
last_handshake_time_nsec=500000000
tx_bytes=10
rx_bytes=20
persistent_keepalive_interval=25
allowed_ip=192.0.2.0/26
allowed_ip=2001:db8:2::/64
public_key={public_key_bytes(OTHER).hex()}
last_handshake_time_sec=0
last_handshake_time_nsec=0
tx_bytes=0
rx_bytes=0
persistent_keepalive_interval=0
errno=0

"""


def test_uapi_request_to_move_a_prefix_only_adds_it() -> None:
    request = set_peers_text([PeerUpdate(KEY, frozenset({"192.0.2.0/26"}))])
    assert request == f"set=1\npublic_key={HEX}\nallowed_ip=192.0.2.0/26\n\n"


def test_uapi_request_holds_all_peer_updates() -> None:
    request = set_peers_text(
        [
            PeerUpdate(KEY, replace_allowed_ips=frozenset({"10.77.0.1/32"}), endpoint="203.0.113.1:1", keepalive_s=0),
            PeerUpdate(OTHER, remove=True),
        ]
    )
    assert request.split("\n") == [
        "set=1",
        f"public_key={HEX}",
        "endpoint=203.0.113.1:1",
        "persistent_keepalive_interval=0",
        "replace_allowed_ips=true",
        "allowed_ip=10.77.0.1/32",
        f"public_key={public_key_bytes(OTHER).hex()}",
        "remove=true",
        "",
        "",
    ]


@pytest.mark.parametrize("text", ["x\nprivate_key=0", "192.0.2.1/26"])
def test_uapi_request_rejects_an_invalid_prefix(text: str) -> None:
    with pytest.raises(ValueError):
        set_peers_text([PeerUpdate(KEY, frozenset({text}))])


def test_uapi_request_rejects_removing_and_changing_one_peer() -> None:
    with pytest.raises(ValueError, match="removed and changed"):
        set_peers_text([PeerUpdate(KEY, frozenset({"10.0.0.0/8"}), remove=True)])


def test_uapi_device_request_holds_only_the_given_fields() -> None:
    assert set_device_text(listen_port=5) == "set=1\nlisten_port=5\n\n"
    assert set_device_text(PrivateKey(bytes(range(32)))) == f"set=1\nprivate_key={bytes(range(32)).hex()}\n\n"


def test_uapi_device_reply_is_parsed_completely() -> None:
    assert parse_device(ANSWER) == DeviceState(
        listen_port=51820,
        public_key=KEY,
        peers={
            KEY: PeerState(
                frozenset({"192.0.2.0/26", "2001:db8:2::/64"}), "203.0.113.9:40123", 1700000000.5, 20, 10, 25
            ),
            OTHER: PeerState(frozenset(), None, None, 0, 0, None),
        },
    )


def test_uapi_errno_is_read_from_the_last_line() -> None:
    assert reply_errno(ANSWER) == 0
    assert reply_errno("errno=-98\n\n") == 98
    with pytest.raises(ValueError, match="no errno"):
        reply_errno("public_key=1\n\n")
