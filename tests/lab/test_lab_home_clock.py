"""Gateways without a battery-backed clock boot with an earlier time than they had before a power cut.

WireGuard keeps the real time in the lab, so each gateway first makes a handshake that is dated ahead of it.
"""

import hashlib
import hmac
import socket
import struct
import time

import pytest
from bgplb_lab import control
from bgplb_lab.demo import EDGE
from bgplb_lab.home import PUBLIC
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from dataplane.wireguard.keys import read_private_key
from tests.lab.home import ECHO, home_lab
from tests.notify.receivers import inside

pytestmark = [pytest.mark.lab, pytest.mark.chaos, pytest.mark.timeout(300)]

PORTS = {"gw-a": 51820, "gw-b": 51821}
TAI64_EPOCH, RESPONSE = 0x400000000000000A, 2


def digest(*parts):
    return hashlib.blake2s(b"".join(parts)).digest()


def derive(chain, data):
    secret = hmac.digest(chain, data, "blake2s")
    first = hmac.digest(secret, b"\1", "blake2s")
    return first, hmac.digest(secret, first + b"\2", "blake2s")


def initiation(own, peer, unix_s):
    """Return WireGuard's first handshake message, from the private key `own` to the public key `peer`."""
    ephemeral, chain = X25519PrivateKey.generate(), digest(b"Noise_IKpsk2_25519_ChaChaPoly_BLAKE2s")
    public = ephemeral.public_key().public_bytes_raw()
    transcript = digest(digest(digest(chain, b"WireGuard v1 zx2c4 Jason@zx2c4.com"), peer.public_bytes_raw()), public)
    chain, message = derive(chain, public)[0], struct.pack("<II", 1, 1) + public
    timestamp = struct.pack(">QI", TAI64_EPOCH + int(unix_s), 0)
    for private, plain in ((ephemeral, own.public_key().public_bytes_raw()), (own, timestamp)):
        chain, key = derive(chain, private.exchange(peer))
        sealed = ChaCha20Poly1305(key).encrypt(bytes(12), plain, transcript)
        transcript, message = digest(transcript, sealed), message + sealed
    mac = hashlib.blake2s(message, key=digest(b"mac1----", peer.public_bytes_raw()), digest_size=16)
    return message + mac.digest() + bytes(16)


def private_key(lab, host):
    (file,) = (lab.disk_folder / host).rglob("wireguard.key")
    return X25519PrivateKey.from_private_bytes(bytes.fromhex(read_private_key(file).secret_hex()))


@pytest.fixture(scope="module")
def lab():
    with home_lab("clock") as running:
        assert running.expose("443/tcp", "--to", ECHO).returncode == 0
        yield running


@pytest.mark.parametrize("lost_s", [1, 3600])
def test_gateways_serve_again_after_a_reboot_that_sets_their_clocks_back(lab, lost_s):
    lab.wait_until_ok()
    edge = private_key(lab, EDGE).public_key()
    for host, port in PORTS.items():
        with inside(lab.pid(host), socket.socket, socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.settimeout(5)
            sock.sendto(initiation(private_key(lab, host), edge, time.time() + lost_s), (PUBLIC, port))
            while sock.recv(2000)[0] != RESPONSE:
                pass
        lab.power_off(host)
    assert lab.ask() == ""
    began_s = time.monotonic()
    for host in PORTS:
        lab.power_on(host)
    control.wait_for("service", lambda: lab.ask() == "hello" or None, 70)
    print(f"clocks {lost_s} s back: served {time.monotonic() - began_s:.1f} s after the boot")
    lab.wait_until_ok()
