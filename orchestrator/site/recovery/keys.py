"""The recovery key, which only the operator keeps, and its public half, with which a server encrypts its backups."""

import hmac
import re
import secrets
from base64 import b32decode, b32encode
from dataclasses import dataclass, field
from hashlib import sha256

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

PREFIX = "BGPLB1"
_SECRET_BYTES, _CHECK_BYTES, _GROUP = 20, 5, 5
_LOOKALIKES = str.maketrans("018", "OIB")
"""Base32 has none of these digits, so they were misread from paper."""


class PublicHalf(msgspec.Struct, frozen=True):
    """Nothing here is secret."""

    recipient: bytes
    """The X25519 key to which backups are encrypted."""
    signer: bytes
    """The Ed25519 key with which the site's servers sign them."""
    endorsement: bytes
    """A MAC of `signer` under the recovery key. Anybody can encrypt to `recipient`, but nobody else can make this."""
    schema: int = 1


@dataclass(frozen=True, slots=True)
class RecoveryKey:
    secret: bytes = field(repr=False)

    @classmethod
    def generate(cls) -> RecoveryKey:
        return cls(secrets.token_bytes(_SECRET_BYTES))

    @classmethod
    def parse(cls, text: str) -> RecoveryKey:
        """Raises ValueError, without quoting the text."""
        letters = re.sub(r"[-\s]", "", text).upper()
        body = letters.removeprefix(PREFIX).translate(_LOOKALIKES)
        if not letters.startswith(PREFIX) or not re.fullmatch(r"[A-Z2-7]{40}", body):
            raise ValueError(
                f"must be {PREFIX} and eight groups of five letters and digits, as 'bgplb init' printed it"
            )
        data = b32decode(body)
        if _check_of(secret := data[:_SECRET_BYTES]) != data[_SECRET_BYTES:]:
            raise ValueError("has a typing error, because its checksum is wrong")
        return cls(secret)

    def text(self) -> str:
        """Return the key as the operator copies it."""
        body = b32encode(self.secret + _check_of(self.secret)).decode()
        return "-".join([PREFIX, *(body[start : start + _GROUP] for start in range(0, len(body), _GROUP))])

    def decryption_key(self) -> X25519PrivateKey:
        return X25519PrivateKey.from_private_bytes(self._derive(b"bgplb backup encryption"))

    def public_half(self, signer: Ed25519PrivateKey) -> PublicHalf:
        """Return what a server keeps. Only backups that `signer` has signed will open with this key."""
        public = signer.public_key().public_bytes_raw()
        return PublicHalf(self.decryption_key().public_key().public_bytes_raw(), public, self._endorse(public))

    def endorses(self, public: PublicHalf) -> bool:
        return hmac.compare_digest(public.endorsement, self._endorse(public.signer))

    def _endorse(self, signer: bytes) -> bytes:
        return hmac.digest(self._derive(b"bgplb backup signer"), signer, "sha256")

    def _derive(self, purpose: bytes) -> bytes:
        return HKDF(SHA256(), 32, None, purpose).derive(self.secret)


def _check_of(secret: bytes) -> bytes:
    return sha256(secret).digest()[:_CHECK_BYTES]
