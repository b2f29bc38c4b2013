"""Which owners, groups and modes are accepted for files that contain secrets."""

import os
from pathlib import Path

import pytest

from orchestrator.store.secret_files import SecretFileError, read_secret

OURS, OTHERS = 10077, 10078
"""Groups; ours is also the daemon's user."""


@pytest.mark.root
@pytest.mark.parametrize(
    ("user", "owner", "group", "mode", "fit"),
    [
        (OURS, 0, OURS, 0o440, True),  # what a pod that is not root gets
        (OURS, 0, OURS, 0o640, True),
        (OURS, 0, OTHERS, 0o440, False),
        (OURS, OURS, OURS, 0o440, False),
        (OURS, 0, OURS, 0o460, False),
        (OURS, 0, OURS, 0o444, False),
        (OURS, OURS, OURS, 0o600, True),
        (OURS, OTHERS, OURS, 0o600, False),
        (0, 0, 0, 0o440, False),
        (0, 0, 0, 0o400, True),
    ],
)
def test_secret_file_is_accepted_only_with_safe_owner_and_mode(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, user: int, owner: int, group: int, mode: int, fit: bool
) -> None:
    path = tmp_path / "etcd.key"
    path.write_text("secret")
    os.chown(path, owner, group)
    path.chmod(mode)
    monkeypatch.setattr(os, "geteuid", lambda: user)
    monkeypatch.setattr(os, "getegid", lambda: user)
    monkeypatch.setattr(os, "getgroups", lambda: [user])
    if fit:
        assert read_secret(path) == b"secret"
    else:
        with pytest.raises(SecretFileError):
            read_secret(path)
