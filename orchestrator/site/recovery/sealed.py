"""The encrypted backup: a signature line, an `Envelope` in MessagePack, and the server's signature of both."""

import msgspec
from cryptography.exceptions import InvalidSignature, InvalidTag
from cryptography.hazmat.primitives import hpke
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PublicKey

from orchestrator.site.recovery.keys import PublicHalf, RecoveryKey

MAGIC = b"bgplb encrypted backup\n"
FORMAT = 1
_SIGNATURE_BYTES = 64
_SUITE = hpke.Suite(hpke.KEM.X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.CHACHA20_POLY1305)


class BadCopy(ValueError):
    """An encrypted backup cannot be used. The message says why."""


class Envelope(msgspec.Struct, frozen=True):
    """What a gateway can read of a backup, and needs to choose those that it keeps."""

    format: int
    key: PublicHalf
    created_ms: int
    generation: str
    """That of the server's etcd. A restore begins a new one."""
    ciphertext: bytes


class _Format(msgspec.Struct):
    format: int


def seal(archive: bytes, key: PublicHalf, signer: Ed25519PrivateKey, created_ms: int, generation: str) -> bytes:
    ciphertext = _SUITE.encrypt(archive, X25519PublicKey.from_public_bytes(key.recipient), info=MAGIC)
    signed = MAGIC + msgspec.msgpack.encode(Envelope(FORMAT, key, created_ms, generation, ciphertext))
    return signed + signer.sign(signed)


def read_envelope(data: bytes) -> Envelope:
    """Check that a copy is whole, which needs no key and does not prove who made it. Raises BadCopy."""
    signed, signature = data[:-_SIGNATURE_BYTES], data[-_SIGNATURE_BYTES:]
    body = signed.removeprefix(MAGIC)
    try:
        if (file_format := msgspec.msgpack.decode(body, type=_Format).format) == FORMAT:
            envelope = msgspec.msgpack.decode(body, type=Envelope)
            Ed25519PublicKey.from_public_bytes(envelope.key.signer).verify(signature, signed)
            return envelope
    except msgspec.DecodeError, InvalidSignature, ValueError, RecursionError:
        raise BadCopy("damaged: it is incomplete, or was changed after the server signed it") from None
    raise BadCopy(f"it has format {file_format}, and this version reads format {FORMAT}; update bgplb")


def unseal(data: bytes, key: RecoveryKey) -> bytes:
    """Return the archive in a copy that a server of this key's site has made. Raises BadCopy."""
    envelope, private = read_envelope(data), key.decryption_key()
    if envelope.key.recipient != private.public_key().public_bytes_raw():
        raise BadCopy("it needs another recovery key: this one is another site's, or was replaced")
    if not key.endorses(envelope.key):
        raise BadCopy("forged: no server of this recovery key's site has signed it")
    try:
        return _SUITE.decrypt(envelope.ciphertext, private, info=MAGIC)
    except InvalidTag, ValueError:
        raise BadCopy("damaged: it cannot be decrypted") from None
