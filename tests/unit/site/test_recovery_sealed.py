"""Only the recovery key opens an encrypted backup, and only one that the site's server has made."""

import io
from pathlib import Path

import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.site.recovery import sealed
from orchestrator.site.recovery.keys import RecoveryKey
from orchestrator.site.setup.restore import read_backup
from tests.support.backup_samples import FOLDER
from tests.unit.site.sample import BACKUP, KEY, SIGNER, copy_of

PUBLIC = KEY.public_half(SIGNER)
COPY = copy_of()
FORGER = Ed25519PrivateKey.generate()


def test_a_key_is_read_as_a_person_may_copy_it():
    key = RecoveryKey.generate()
    prefix, body = key.text().split("-", 1)
    misread = f"{prefix} {body.replace('O', '0').replace('I', '1').replace('B', '8')}"
    assert {RecoveryKey.parse(text) for text in (key.text(), f" {key.text().lower()}\n", misread)} == {key}
    assert key != RecoveryKey.generate()
    assert repr(key) == "RecoveryKey()"


@pytest.mark.parametrize("text", ["", KEY.text()[:-1], KEY.text() + "A", KEY.text().replace("-A", "-C", 1), "é" * 46])
def test_a_mistyped_key_is_refused_without_being_shown(text):
    with pytest.raises(ValueError, match=r"must be BGPLB1|typing error") as raised:
        RecoveryKey.parse(text)
    assert KEY.text()[13:18] not in str(raised.value)


def test_neither_the_server_nor_a_gateway_has_anything_that_opens_a_copy():
    plain = b"a receiver's password" * 10
    stored = msgspec.msgpack.encode(PUBLIC) + (copy := sealed.seal(plain, PUBLIC, SIGNER, 0, "first"))
    assert sealed.unseal(copy, KEY) == plain
    assert not any(secret in stored for secret in (plain[:10], KEY.secret, KEY.decryption_key().private_bytes_raw()))


def test_a_recorded_copy_opens():
    backup, _ = read_backup(str(FOLDER / "encrypted-1.backup"), None, lambda: KEY)
    assert backup.etcd == BACKUP.etcd


def test_a_copy_of_more_than_a_megabyte_is_not_taken_for_another_kind_of_file():
    large = sealed.seal(bytes(2 << 20), PUBLIC, SIGNER, 0, "first")
    with pytest.raises(BgplbError, match="it is no gzip file"):  # said of its content
        read_backup("f", io.BytesIO(large), lambda: KEY)
    with pytest.raises(BgplbError, match="it is encrypted; give it as a file"):
        read_backup("-", io.BytesIO(large))


OWN_SIGNER = msgspec.structs.replace(PUBLIC, signer=FORGER.public_key().public_bytes_raw())
BAD = {
    "truncated": (COPY[:-1], "damaged"),
    "only its first line": (sealed.MAGIC, "damaged"),
    "one byte changed": (COPY[:500] + bytes([COPY[500] ^ 1]) + COPY[501:], "damaged"),
    "for another key": (copy_of(key=RecoveryKey.generate()), "needs another recovery key"),
    "signed by a gateway": (sealed.seal(b"", PUBLIC, FORGER, 0, "first"), "damaged"),
    "naming a gateway as its signer": (sealed.seal(b"", OWN_SIGNER, FORGER, 0, "first"), "forged"),
    "of a later format": (sealed.MAGIC + msgspec.msgpack.encode({"format": 2}) + bytes(64), "update bgplb"),
}


@pytest.mark.parametrize(("data", "reason"), BAD.values(), ids=BAD)
def test_a_bad_copy_gets_one_error(tmp_path: Path, data, reason):
    (file := tmp_path / "copy").write_bytes(data)
    with pytest.raises(BgplbError, match=rf"\A{file}: .*{reason}.*; nothing was changed\Z") as raised:
        read_backup(str(file), None, lambda: KEY)
    assert raised.value.code == ExitCode.BAD_INPUT
