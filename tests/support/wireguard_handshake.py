"""Plays a WireGuard peer whose clock the test sets, as far as the first message of a handshake."""

import hashlib
import hmac
import struct

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from dataplane.wireguard.keys import read_private_key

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


def is_answered(sock, endpoint, own_file, peer_file, unix_s, timeout_s=10):
    """Start a handshake that is dated `unix_s`, between the owners of two private key files."""
    own, peer = (
        X25519PrivateKey.from_private_bytes(bytes.fromhex(read_private_key(file).secret_hex()))
        for file in (own_file, peer_file)
    )
    sock.settimeout(timeout_s)
    sock.sendto(initiation(own, peer.public_key(), unix_s), endpoint)
    try:
        while sock.recv(2000)[0] != RESPONSE:
            pass
    except TimeoutError:
        return False
    return True
