"""The recorded backup's site, with a recovery key and with gateways whose private keys the tests have."""

import asyncio
from collections.abc import Iterable
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from orchestrator.pki.authority import CA, Authority, serial_of
from orchestrator.process.backup_state import KeeperJob
from orchestrator.site.backup import archive
from orchestrator.site.recovery import sealed
from orchestrator.site.recovery.keeper import Keeper, Shelf
from orchestrator.site.recovery.keys import RecoveryKey
from tests.support.backup_samples import CURRENT

BACKUP = archive.unpack(CURRENT.read_bytes())
NOW = datetime.now(UTC)
CA_PEM, CA_KEY = BACKUP.read("site/pki/ca.pem"), BACKUP.read("site/pki/ca.key")
AUTHORITY, STRANGER = Authority(CA, NOW, 1, (CA_PEM, CA_KEY)), Authority(CA, NOW, 1)
USERS = {role.removeprefix("bgplb-node-"): user for user, role in BACKUP.etcd.users.items() if "-node-" in role}
KEY, SIGNER = RecoveryKey(bytes(range(20))), Ed25519PrivateKey.from_private_bytes(bytes(32))
DAY_MS = 86_400_000


def revoking(*users: str, authority: Authority = AUTHORITY, at: datetime = NOW) -> str:
    return authority.sign_crl(dict.fromkeys(map(serial_of, users), at), 1)


def copy_of(minute: int = 0, key: RecoveryKey = KEY, signer: Ed25519PrivateKey = SIGNER) -> bytes:
    """The sample as an encrypted backup that was made `minute` minutes later."""
    created = BACKUP.header.created + timedelta(minutes=minute)
    later = replace(BACKUP, header=msgspec.structs.replace(BACKUP.header, created=created))
    return sealed.seal(archive.pack(later), key.public_half(signer), signer, int(created.timestamp() * 1000), "first")


class FastClock:
    """Real time, twenty times as fast."""

    RATE = 20

    def now(self) -> float:
        return asyncio.get_running_loop().time() * self.RATE

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds / self.RATE)


def gateway(
    folder: Path, name: str, copies: Iterable[bytes] = (), lists: Iterable[str] = (), authority: Authority = AUTHORITY
) -> Keeper:
    """Return the keeper of a gateway that has these on its shelf, the oldest first."""
    (home := folder / name).mkdir()
    login = authority.issue(USERS.get(name, f"bgplb-node-{name}"), "login") | {"ca.pem": CA_PEM.decode()}
    for file, text in login.items():
        (home / file).write_text(text)
    shelf = Shelf(home / "backups")
    for each in copies:
        shelf.add_copy(each)
    for text in lists:
        shelf.add_list(text)
    paths = (str(home / each) for each in ("backups", "ca.pem", "login.pem", "login.key"))
    return Keeper(KeeperJob(*paths, hosts=["127.0.0.1"]), FastClock())
