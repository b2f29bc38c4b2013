"""Private keys are generated once, stored with strict permissions, and never printed."""

import base64
import stat
from pathlib import Path

import pytest

from dataplane.errors import KeyFileError
from dataplane.wireguard.keys import PrivateKey, ensure_private_key, parking_key, public_key_bytes, read_private_key


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "wireguard" / "private.key"


def test_public_key_matches_wg_pubkey() -> None:
    assert PrivateKey(bytes(range(32))).public == "j0DFrbaPJWJK5bIU6nZ6bslNgp09e14a0bpvPiE4KF8="


def test_private_key_is_created_once_with_mode_0600(path: Path) -> None:
    first = ensure_private_key(path)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert ensure_private_key(path).public == first.public == read_private_key(path).public
    assert sorted(path.parent.iterdir()) == [path]


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o660, 0o620])
def test_key_file_accessible_to_others_is_rejected(path: Path, mode: int) -> None:
    ensure_private_key(path)
    path.chmod(mode)
    with pytest.raises(KeyFileError) as caught:
        ensure_private_key(path)
    assert str(path) in str(caught.value) and f"{mode:04o}" in str(caught.value) and "0600" in str(caught.value)


def test_private_key_never_appears_in_errors_or_repr(path: Path) -> None:
    key = ensure_private_key(path)
    secret = path.read_text().strip()
    path.write_text(secret + "x")
    with pytest.raises(KeyFileError) as caught:
        read_private_key(path)
    error: BaseException | None = caught.value
    shown = repr(key) + str(key)
    while error is not None:
        shown += repr(error)
        error = error.__cause__
    assert secret[:10] not in shown
    assert base64.b64decode(secret).hex()[:10] not in shown


def test_key_path_that_is_not_a_regular_file_is_rejected(path: Path) -> None:
    path.mkdir(parents=True)
    with pytest.raises(KeyFileError, match="not a plain file"):
        ensure_private_key(path)


def test_symlinked_key_file_is_rejected(path: Path, tmp_path: Path) -> None:
    ensure_private_key(tmp_path / "other")
    path.parent.mkdir()
    path.symlink_to(tmp_path / "other")
    with pytest.raises(KeyFileError, match=str(path)):
        ensure_private_key(path)


def test_missing_key_file_is_reported(path: Path) -> None:
    with pytest.raises(KeyFileError, match="No such file"):
        read_private_key(path)


def test_uncreatable_key_folder_is_reported(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(KeyFileError, match="can't be written"):
        ensure_private_key(tmp_path / "file" / "private.key")


def test_placeholder_wireguard_peer_key_differs_on_each_call() -> None:
    assert parking_key() != parking_key()


@pytest.mark.parametrize("text", ["", "abc", "A" * 44, base64.b64encode(bytes(range(31))).decode()])
def test_invalid_public_key_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="is not a WireGuard public key"):
        public_key_bytes(text)
